//! How a watchdog runs systemd units.

use std::io;
use std::path::Path;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::Order;
use super::command::send_signal;
use crate::blocking;
use crate::clock::CHECK_INTERVAL;
use crate::health::Condition;
use crate::systemd::Units;

/// How often systemd is asked about a service that has no main process to watch.
const UNIT_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Runs a call of `systemctl` on a thread that may block.
async fn on_units<T: Send + 'static>(
    units: &Units,
    work: fn(&Units) -> io::Result<T>,
) -> io::Result<T> {
    let units = units.clone();
    blocking::run(move || work(&units)).await
}

/// Runs systemd units until the main one crashes or the guard orders a stop. Returns the reason for the user.
pub(super) async fn run_units(
    units: &Units,
    mut orders: mpsc::UnboundedReceiver<Order>,
) -> io::Result<String> {
    let until_terminated = async {
        while let Some(order) = orders.recv().await.filter(|order| *order != Order::Terminate) {
            if let Order::Signal(number) = order
                && let Ok(state) = on_units(units, Units::main_state).await
            {
                send_signal(state.pid, number);
            }
        }
    };
    tokio::select! {
        ended = until_crash(units) => return ended,
        () = until_terminated => {}
    }
    on_units(units, |units| units.systemctl(&["stop"])).await?;
    Ok("it was stopped".to_owned())
}

/// Starts the units, and returns a description when the main one has crashed or has not come up. A stop or a restart
/// that somebody has asked systemd for is no crash. If the service stays down then, the guard's health check notices.
async fn until_crash(units: &Units) -> io::Result<String> {
    on_units(units, Units::start).await?;
    // systemd's count of automatic restarts at the previous look, if there was one. A rise means a crash.
    let mut known_restarts = None;
    loop {
        // systemd does not answer while it re-executes itself.
        let Ok(state) = on_units(units, Units::main_state).await else {
            sleep(UNIT_POLL_INTERVAL).await;
            continue;
        };
        if state.has_crashed || known_restarts.is_some_and(|known| state.restarts > known) {
            return Ok(format!("{} has crashed", units.main.0));
        }
        if known_restarts.is_none()
            && let Condition::Down(why) = &state.condition
        {
            return Ok(why.clone());
        }
        known_restarts = Some(state.restarts);
        until_worth_asking(state.pid, &state.condition).await;
    }
}

/// Waits until systemd should be asked about the main unit again. Looking into `/proc` is cheaper, so that is only when
/// the main process is gone. Without one, `main_pid` is 0, and a service that is up is left for [`UNIT_POLL_INTERVAL`].
async fn until_worth_asking(main_pid: u32, condition: &Condition) {
    let process = format!("/proc/{main_pid}");
    let asked = Instant::now();
    let has_no_process = main_pid == 0 && matches!(condition, Condition::Up);
    sleep(CHECK_INTERVAL).await;
    while Path::new(&process).exists() || (has_no_process && asked.elapsed() < UNIT_POLL_INTERVAL) {
        sleep(CHECK_INTERVAL).await;
    }
}
