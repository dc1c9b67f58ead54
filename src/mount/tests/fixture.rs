//! A mount for one test, which is always unmounted afterwards, and the programs that use it.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Output, Stdio};
use std::sync::Arc;

use super::spy::{Probes, Spy};
use crate::MountConfig;
use crate::testing::MountedNode;
use litefs_py_commit::file_api::Databases;
use litefs_py_commit::testing::TestNode;
pub use litefs_py_commit::testing::until;

pub struct Fixture {
    pub node: MountedNode,
    pub probes: Arc<Probes>,
}

impl Fixture {
    pub fn start() -> Self {
        Self::with(|_| ())
    }

    pub fn with(change: impl FnOnce(&mut MountConfig)) -> Self {
        let node = TestNode::serving();
        let probes = Arc::<Probes>::default();
        let spy = Spy::<dyn Databases>(node.databases.clone(), Arc::clone(&probes));
        Self { node: MountedNode::start(node, Arc::new(spy), change), probes }
    }

    pub fn without_passthrough() -> Self {
        Self::with(|config| config.passthrough = false)
    }

    /// One mount with passthrough, and then one without.
    pub fn both() -> impl Iterator<Item = Self> {
        [Self::start, Self::without_passthrough].into_iter().map(|start: fn() -> Self| start())
    }

    pub fn file(&self, name: &str) -> String {
        self.node.path.join(name).to_str().unwrap().to_owned()
    }

    /// Runs the shell on a database; it waits for locks.
    pub fn sql(&self, database: &str, sql: &str) -> String {
        let output = self.try_sql(database, sql);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{sql}: {error}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    pub fn try_sql(&self, database: &str, sql: &str) -> Output {
        Command::new("sqlite3")
            .args(["-bail", "-cmd", ".timeout 10000", &self.file(database), sql])
            .output()
            .unwrap()
    }
}

/// A Python process that runs the lines it is given, and returns their output.
pub struct Python {
    child: Child,
    to: ChildStdin,
    from: BufReader<ChildStdout>,
}

impl Python {
    pub fn start() -> Self {
        let code = "import sqlite3, fcntl, os, struct, sys\n\
                    for line in sys.stdin:\n\
                    \x20try: exec(line)\n\
                    \x20except Exception as e: print('ERROR', type(e).__name__, e)\n\
                    \x20print('.', flush=True)\n";
        let mut child = Command::new("python3")
            .args(["-uc", code])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let to = child.stdin.take().unwrap();
        let from = BufReader::new(child.stdout.take().unwrap());
        Self { child, to, from }
    }

    pub fn send(&mut self, line: &str) {
        writeln!(self.to, "{line}").unwrap();
    }

    pub fn answer(&mut self) -> String {
        let mut answer = String::new();
        loop {
            let mut line = String::new();
            assert_ne!(self.from.read_line(&mut line).unwrap(), 0, "it ended: {answer}");
            if line == ".\n" {
                return answer.trim().to_owned();
            }
            answer += &line;
        }
    }

    pub fn run(&mut self, line: &str) -> String {
        self.send(line);
        self.answer()
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// SIGKILL.
    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for Python {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
