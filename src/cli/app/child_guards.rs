//! Runs guards as child processes of the agent (`litefs-py app serve`), in a local test cluster of `litefs-py dev`.
//!
//! A guard is the process that supervises one application on one machine. On a real machine, systemd starts it, restarts
//! it and records its output. A `dev` cluster has no systemd, so [`ChildGuards`] does these three things, and stops all
//! guards when the agent gets a signal.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::io::{self, BufReader};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::Signal;
use tokio::runtime::Handle;
use tokio::signal::unix::{self, SignalKind};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use crate::runtime::listen_for;
use crate::supervision::own_subcommand;
use crate::{Failure, file_failure};
use litefs_py_node::LogFile;
use litefs_py_supervision::{Order, Program, Service, StartError};

/// How messages name the process.
const NAME: &str = "the guard";

/// The delay before a guard is started again, which is the same as in its systemd unit.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// One guard, which is started again whenever it ends.
struct Guard {
    /// Sends the order to stop to `service`.
    orders: mpsc::UnboundedSender<Order>,
    /// The task that runs and restarts the process.
    service: JoinHandle<()>,
    /// Completes when the guard and all processes of its application have closed their output, and so have ended.
    output_closed: oneshot::Receiver<()>,
}

/// The guards of one agent.
pub struct ChildGuards {
    /// The directory with a subdirectory for each application, into which its log is written.
    installations: PathBuf,
    /// The node's configuration file.
    config: PathBuf,
    /// The runtime of the main thread. It starts all guards, because a child is killed when the thread that started it
    /// ends.
    runtime: Handle,
    /// The guards by the names of their applications. It is `None` once the agent is stopping.
    guards: Mutex<Option<BTreeMap<String, Guard>>>,
    /// The streams of SIGTERM and SIGUSR1, in that order.
    signals: tokio::sync::Mutex<(unix::Signal, unix::Signal)>,
}

impl ChildGuards {
    /// Starts to listen for the signals. It must be called on the main thread's runtime.
    pub fn new(installations: PathBuf, config: PathBuf) -> Result<Self, Failure> {
        let signals =
            (listen_for(SignalKind::terminate())?, listen_for(SignalKind::user_defined1())?);
        let guards = Mutex::new(Some(BTreeMap::new()));
        Ok(Self {
            installations,
            config,
            runtime: Handle::current(),
            guards,
            signals: signals.into(),
        })
    }

    /// Starts the guard of an application, unless that is running already or the agent is stopping.
    pub fn start(&self, name: &str) -> Result<(), Failure> {
        let mut guards = self.guards.lock();
        if let Some(guards) = &mut *guards
            && !guards.contains_key(name)
        {
            let guard = self
                .spawn(name)
                .map_err(|error| file_failure("start a guard in", &self.installations, &error))?;
            guards.insert(name.to_owned(), guard);
        }
        Ok(())
    }

    /// Starts a guard, and a thread that copies its output from a pipe into the application's log file.
    fn spawn(&self, name: &str) -> io::Result<Guard> {
        let directory = self.installations.join(name);
        DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        let (reader, writer) = io::pipe()?;
        // The thread reads until all processes have closed the pipe. Dropping the sender then completes the receiver.
        let (closed_sender, output_closed) = oneshot::channel();
        std::thread::Builder::new().spawn(move || {
            LogFile::in_directory(&directory).record(BufReader::new(reader));
            drop(closed_sender);
        })?;

        // `service` calls `program` for each start. The command is this executable, as `app guard NAME`.
        let (name, config) = (name.to_owned(), self.config.clone());
        let command = move || {
            let arguments = [
                "app".as_ref(),
                "guard".as_ref(),
                name.as_ref(),
                "--config".as_ref(),
                config.as_os_str(),
            ];
            let mut command = own_subcommand(&arguments)?;
            command.current_dir("/").stdout(writer.try_clone()?).stderr(writer.try_clone()?);
            Ok(command)
        };
        let program =
            move || Ok(Program::new(NAME, command().map_err(StartError::for_program(NAME))?));
        let (sender, orders) = mpsc::unbounded_channel();
        // Without a `final_code`, the guard is started again after every exit code.
        let service = Service { program, final_code: None, restart_delay: RESTART_DELAY, orders };
        let service = self.runtime.spawn(async {
            if let Err(error) = service.run().await {
                tracing::error!("{error}");
            }
        });
        Ok(Guard { orders: sender, service, output_closed })
    }

    /// Stops the guard of an application, if it has one, and blocks until that has ended.
    pub fn stop(&self, name: &str) {
        let guard = self.guards.lock().as_mut().and_then(|guards| guards.remove(name));
        if let Some(Guard { orders, service, .. }) = guard {
            // Both fail only if the guard has ended already.
            let _ = orders.send(Order::Stop(Signal::TERM));
            let _ = self.runtime.block_on(service);
        }
    }

    /// Waits for a signal, passes it on, and returns when all guards and their applications have ended.
    ///
    /// SIGTERM stops them gracefully. SIGUSR1 simulates a failed machine: the guards are killed, and the watchdog process
    /// between each guard and its application then kills the application.
    pub async fn run_until_signal(&self) {
        let (sigterm, sigusr1) = &mut *self.signals.lock().await;
        // Waits for a signal to the agent, and returns the signal that the guards get for it.
        let mut next_signal = async || {
            tokio::select! {
                _ = sigterm.recv() => Signal::TERM,
                _ = sigusr1.recv() => Signal::KILL,
            }
        };
        let mut signal = next_signal().await;
        // Taking the map keeps `start` from starting further guards.
        let guards = self.guards.lock().take().unwrap_or_default().into_values();
        let (orders, outputs): (Vec<_>, Vec<_>) =
            guards.map(|guard| (guard.orders, guard.output_closed)).unzip();
        let mut all_ended = std::pin::pin!(async {
            for output in outputs {
                let _closed = output.await;
            }
        });
        // Each further signal is passed on too, so that SIGUSR1 can cut a graceful stop short.
        loop {
            for sender in &orders {
                // Sending fails if the guard has ended.
                let _ = sender.send(Order::Stop(signal));
            }
            tokio::select! {
                () = &mut all_ended => return,
                next = next_signal() => signal = next,
            }
        }
    }
}
