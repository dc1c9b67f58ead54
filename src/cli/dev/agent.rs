//! Runs `litefs-py app serve` beside a node, as systemd does on a real machine.

use std::time::Duration;

use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::layout::Node;
use super::logs::log_to;
use super::messages::say;
use crate::supervision::unmanaged_command;
use litefs_py_supervision::{Order, Program, Service, StartError};

const NAME: &str = "the agent";
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The agent of one node, which is started again whenever it ends.
pub struct Agent {
    orders: mpsc::UnboundedSender<Order>,
    service: JoinHandle<()>,
}

impl Agent {
    pub fn start(node: &Node) -> Self {
        let (config, log) = (node.config(), node.agent_log());
        let program = move || {
            let arguments =
                ["app".as_ref(), "serve".as_ref(), "--config".as_ref(), config.as_os_str()];
            let mut command = unmanaged_command(&arguments).map_err(StartError::of(NAME))?;
            log_to(&log, &mut command).map_err(StartError::of(NAME))?;
            Ok(Program::new(NAME, command))
        };
        let (sender, orders) = mpsc::unbounded_channel();
        let service = Service { program, final_code: None, restart_delay: RESTART_DELAY, orders };
        let name = node.name.clone();
        let service = tokio::spawn(async move {
            if let Err(error) = service.run().await {
                say(&format!("{name} runs no applications: {error}"));
            }
        });
        Self { orders: sender, service }
    }

    /// Ends it with this signal. On SIGTERM it stops its applications first, and on SIGUSR1 it kills them.
    pub fn stop(&self, signal: Signal) {
        // It fails if the agent has ended already.
        let _ = self.orders.send(Order::Stop(signal));
    }

    pub fn has_ended(&self) -> bool {
        self.service.is_finished()
    }
}
