//! Starts a child again whenever it ends, as systemd does with a service.

use std::time::Duration;

use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::child::{ChildExit, Program, StartError};
use litefs_py_base::Backoff;

/// The delay before a restart doubles up to this, until a child has run for as long.
const RESTART_DELAY_MAX: Duration = Duration::from_secs(5);

/// What the owner of a [`Service`] asks of it. Each order has the signal that ends the present child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    Stop(Signal),
    Restart(Signal),
}

/// A program that is kept running.
pub struct Service<P> {
    /// Makes the program for each start.
    pub program: P,
    /// The exit code after which another start would be useless (`RestartPreventExitStatus`).
    pub final_code: Option<i32>,
    /// The delay before a child that has ended by itself is started again (`RestartSec`).
    pub restart_delay: Duration,
    /// The channel on which the owner stops or restarts the service.
    pub orders: mpsc::UnboundedReceiver<Order>,
}

impl<P: FnMut() -> Result<Program, StartError>> Service<P> {
    /// Runs until an order to stop, or the final exit code. Returns `None` if the order came while no child was running.
    pub async fn run(mut self) -> Result<Option<ChildExit>, StartError> {
        let mut backoff = Backoff::new(self.restart_delay, RESTART_DELAY_MAX);
        loop {
            let child = (self.program)()?.start()?;
            let began = Instant::now();
            let mut last_order = None;
            let exit = loop {
                tokio::select! {
                    exit = child.wait() => break exit,
                    // A restart is completed before the next order is taken.
                    Some(order) = self.orders.recv(), if !matches!(last_order, Some(Order::Restart(_))) => {
                        let (Order::Stop(signal) | Order::Restart(signal)) = order;
                        // A restart does not take back a stop.
                        if last_order.is_none() || matches!(order, Order::Stop(_)) {
                            child.signal(signal);
                            last_order = Some(order);
                        }
                    }
                }
            };
            if matches!(last_order, Some(Order::Stop(_))) || Some(exit.code()) == self.final_code {
                return Ok(Some(exit));
            }
            if began.elapsed() >= RESTART_DELAY_MAX {
                backoff.reset();
            }
            if last_order.is_none() {
                let delay = backoff.next_delay();
                tracing::warn!(
                    "{} has ended ({exit}); starting it again in {delay:?}",
                    child.name()
                );
                tokio::select! {
                    () = sleep(delay) => {}
                    Some(order) = self.orders.recv() => if let Order::Stop(_) = order {
                        return Ok(None);
                    },
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::child::tests::shell;

    #[tokio::test]
    async fn a_child_is_started_again_until_its_final_exit_code() {
        let mut scripts = ["exit 0", "kill $$", "exit 78"].into_iter();
        let program = || Ok(shell(scripts.next().unwrap()));
        let (_sender, orders) = mpsc::unbounded_channel();
        let exit = Service { program, final_code: Some(78), restart_delay: Duration::ZERO, orders }
            .run()
            .await;
        assert_eq!(exit.unwrap().unwrap().code(), 78);
    }

    #[tokio::test]
    async fn a_restart_does_not_take_back_a_stop() {
        let mut scripts = ["exec sleep 1000"].into_iter();
        let program = || Ok(shell(scripts.next().unwrap()));
        let (sender, orders) = mpsc::unbounded_channel();
        sender.send(Order::Stop(Signal::TERM)).unwrap();
        sender.send(Order::Restart(Signal::KILL)).unwrap();
        let exit = Service { program, final_code: None, restart_delay: Duration::ZERO, orders }
            .run()
            .await;
        assert_eq!(exit.unwrap().unwrap().code(), 128 + 15);
    }
}
