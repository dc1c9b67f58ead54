//! Runs the guards of the added applications for one node, as litefs-py-apps.service does on a real machine.
//!
//! This process never looks into a mount. Each guard installs its definitions itself.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::io::{self, BufReader};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use super::layout::{Layout, Node};
use super::messages::say;
use crate::supervision::NOT_INHERITED;
use litefs_py_applications::definition::{Installation, UndoCopy};
use litefs_py_base::applications::is_valid_name;
use litefs_py_base::approvals::{self, Approvals};
use litefs_py_base::procfs::own_program;
use litefs_py_node::LogFile;

/// The shortest time between two starts of a guard.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);

/// The newest approvals that any node has. A node that was down lacks some until it has caught up.
pub fn newest_approvals(layout: &Layout) -> Approvals {
    // `litefs-py app` reports a file that cannot be read.
    let stored = layout.nodes().iter().filter_map(|node| approvals::read(&node.data()).ok());
    let mut all: Vec<_> = stored.flatten().filter(|(name, _)| is_valid_name(name)).collect();
    all.sort();
    all.into_iter().collect()
}

struct Guard {
    process: Child,
    /// It ends when the guard and all processes of its instance have closed their output.
    recorder: JoinHandle<()>,
    is_stopping: bool,
}

impl Guard {
    /// This must be the main thread, because the guard dies with the thread that has started it.
    fn start(node: &Node, application: &str) -> io::Result<Self> {
        let directory = node.applications().join(application);
        DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        let program = own_program()?;
        let (output, input) = io::pipe()?;
        let recorder = std::thread::Builder::new()
            .spawn(move || LogFile::in_directory(&directory).record(BufReader::new(output)))?;
        let mut command = Command::new(&program);
        command.args(["dev-child", "--parent", &std::process::id().to_string(), "--"]);
        command.arg(program).args(["app", "guard", application, "--config"]).arg(node.config());
        command.stdin(Stdio::null()).stdout(input.try_clone()?).stderr(input);
        command.current_dir("/").process_group(0);
        for variable in NOT_INHERITED {
            command.env_remove(variable);
        }
        let process = command.spawn()?;
        Ok(Self { process, recorder, is_stopping: false })
    }

    fn runs(&mut self) -> bool {
        matches!(self.process.try_wait(), Ok(None))
    }

    fn stop(&mut self) {
        if !self.is_stopping && self.runs() {
            self.is_stopping = true;
            // The process has not been reaped, so this cannot fail.
            let _ = kill_process(Pid::from_child(&self.process), Signal::TERM);
        }
    }
}

#[derive(Default)]
pub struct Guards {
    by_name: BTreeMap<String, Guard>,
    started: BTreeMap<String, Instant>,
}

impl Guards {
    /// Stops the guards of removed applications, and starts those that are missing if the node is up. It never waits.
    pub fn follow(&mut self, node: &Node, is_up: bool, approvals: &Approvals) {
        for (name, approval) in approvals {
            if let Some(guard) = self.by_name.get_mut(name) {
                if approval.definition.is_none() {
                    guard.stop();
                }
                if guard.runs() {
                    continue;
                }
            }
            let is_due = self.started.get(name).is_none_or(|at| at.elapsed() >= RESTART_INTERVAL);
            if approval.definition.is_none() {
                self.by_name.remove(name);
                // It fails if the directory is gone already. `app remove` reports one that stays.
                let _ = std::fs::remove_dir_all(node.applications().join(name));
                UndoCopy::remove(
                    &Installation::without_service(&node.applications(), name).undo_directory(),
                );
            } else if is_up && is_due {
                self.started.insert(name.clone(), Instant::now());
                match Guard::start(node, name) {
                    Ok(guard) => drop(self.by_name.insert(name.clone(), guard)),
                    Err(error) => {
                        say(&format!("cannot start the guard of {name} on {}: {error}", node.name));
                    }
                }
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Asks each guard to stop its instance and to exit.
    pub fn stop(&mut self) {
        self.by_name.values_mut().for_each(Guard::stop);
    }

    /// The watchdogs then kill the instances.
    pub fn kill(&mut self) {
        for guard in self.by_name.values_mut() {
            // It does nothing if the guard has ended.
            let _ = guard.process.kill();
        }
    }

    /// Whether all guards and their instances have ended.
    pub fn have_ended(&mut self) -> bool {
        self.by_name.values_mut().all(|guard| !guard.runs() && guard.recorder.is_finished())
    }
}
