//! Reports to systemd that the node is ready, sends the status line that `systemctl status` shows, and pings the
//! watchdog, so that systemd restarts a stuck node. It also logs when the quorum is lost and regained.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sd_notify::NotifyState;

use litefs_py_api::Engine;
use litefs_py_base::engine::{DatabaseStatus, Role, Status};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How many databases the status line names: it has to fit a terminal.
const DATABASES_MAX: usize = 3;

/// A healthy follower lags by less than this.
const LAG_HEALTHY_MS: u64 = 1000;

/// Reports the node's state until it stops.
pub async fn report(engine: Arc<dyn Engine>) {
    let watchdog = sd_notify::watchdog_enabled().map(|limit| limit / 3);
    let systemd = std::env::var_os("NOTIFY_SOCKET").is_some();
    let interval = watchdog.map_or(POLL_INTERVAL, |limit| limit.min(POLL_INTERVAL));
    let mut last_line = String::new();
    let mut last_ping = Instant::now();
    let mut majority = Majority::default();
    loop {
        let status = engine.status();
        majority.update(status.quorum.ok);
        if systemd {
            let mut databases = engine.databases().unwrap_or_default();
            databases.retain(|database| !database.name.is_tree());
            let line = status_line(&status, &databases);
            if line != last_line {
                notify(&[NotifyState::Status(&line)]);
                last_line = line;
            }
        }
        // A stuck node does not ping the watchdog, so that systemd restarts it.
        if watchdog.is_some_and(|limit| last_ping.elapsed() >= limit) && status.stuck.is_none() {
            notify(&[NotifyState::Watchdog]);
            last_ping = Instant::now();
        }
        tokio::time::sleep(interval).await;
    }
}

pub fn report_ready() {
    notify(&[NotifyState::Ready]);
}

pub fn report_stopping() {
    notify(&[NotifyState::Stopping]);
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "cannot notify systemd");
    }
}

/// Logs when the majority is lost, and when it is back.
#[derive(Default)]
struct Majority {
    had_one: bool,
    lost_since: Option<Instant>,
}

impl Majority {
    fn update(&mut self, ok: bool) {
        match (ok, self.lost_since) {
            (false, None) if self.had_one => {
                tracing::warn!("no quorum answers: reads continue, writes wait");
                self.lost_since = Some(Instant::now());
            }
            (true, Some(since)) => {
                let seconds = since.elapsed().as_secs();
                tracing::info!("a quorum answers again, after {seconds} s");
                self.lost_since = None;
            }
            _ => {}
        }
        self.had_one |= ok;
    }
}

/// Formats the status line, such as `leader, term 7, 3 of 3 members up, in step; app.db 1f, b.db 3 and 2 more`.
fn status_line(status: &Status, databases: &[DatabaseStatus]) -> String {
    let role = match status.role {
        Role::Primary => "leader",
        Role::Replica => "follower",
    };
    let up = status.members.iter().filter(|member| member.reachable).count();
    let mut line =
        format!("{role}, term {}, {up} of {} members up", status.term, status.members.len());
    // Writing to a String cannot fail.
    let _ = match (status.role, &status.leader) {
        (Role::Replica, Some(leader)) => write!(line, ", leader {leader}"),
        (Role::Replica, None) => write!(line, ", no leader"),
        (Role::Primary, _) if !status.quorum.ok => write!(line, ", NO QUORUM"),
        (Role::Primary, _) => Ok(()),
    };
    let _ = match status.lag_ms {
        Some(lag) if lag < LAG_HEALTHY_MS => write!(line, ", in step"),
        Some(lag) => write!(line, ", {} s behind", lag / 1000),
        None => write!(line, ", lag unknown"),
    };
    for (number, database) in databases.iter().take(DATABASES_MAX).enumerate() {
        let before = if number == 0 { ';' } else { ',' };
        let _ = write!(line, "{before} {} {:x}", database.name, database.position.txid.0);
    }
    if let Some(more) = databases.len().checked_sub(DATABASES_MAX).filter(|more| *more > 0) {
        let _ = write!(line, " and {more} more");
    }
    line
}
