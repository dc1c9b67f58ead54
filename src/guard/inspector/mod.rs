//! Checks every few seconds whether this machine could run the application, and whether a failover would lose anything.
//!
//! The *guard*, the process that supervises the application on this machine, runs one [`Inspector`] for its whole life,
//! with or without an *instance* (the running application). Each round puts its findings into the guard's report:
//!
//! - An *obstacle* is a reason why the application could not start here, such as a missing device or an older image. A
//!   machine with one is no *standby*, so the leader does not move the application to it.
//! - A *gap* is something that a failover would lose or that the guard does not control, such as a database outside the
//!   replicated mount. It is a warning, and does not keep the application from running.
//!
//! The modules [`obstacles`] and [`gaps`] look for these. The guard also calls [`check_start`] right before each start.

mod gaps;
mod obstacles;
mod software_versions;
mod start_check;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use self::gaps::GapSearch;
use self::obstacles::ObstacleSearch;
use crate::address::FloatingAddress;
use crate::heartbeat::{Heartbeat, one_line};
use crate::payload::Payload;
use crate::settings::Settings;
use litefs_py_base::applications::REPORTED_TEXTS_MAX;
use litefs_py_mesh::client_source::DroppedClients;

pub use start_check::check_start;

/// The pause between two inspections.
const INTERVAL: Duration = Duration::from_secs(10);

/// The pause between two inspections while there is an obstacle.
const INTERVAL_WITH_OBSTACLE: Duration = Duration::from_secs(3);

/// When the instance starts, becomes ready or ends, the next inspection comes this soon.
const DELAY_AFTER_CHANGE: Duration = Duration::from_secs(1);

/// Something that somebody did to the application's containers, and that the guard has undone.
struct UndoneChange {
    description: String,
    at: Instant,
}

/// The periodic inspection of this machine.
pub struct Inspector<'a> {
    settings: &'a Arc<Settings>,
    /// The command, the units or the Compose project.
    payload: &'a Arc<Payload>,
    /// The link to the leader. The inspector reads and changes its report.
    heartbeat: &'a Heartbeat,
    /// The IP address that follows the application from machine to machine, if it has one.
    address: Option<&'a FloatingAddress>,
    /// The guard forwards a client from the client's own address. These are the networks for which a firewall drops such
    /// connections, which the user is told in a note.
    dropped_clients: &'a DroppedClients,
}

impl<'a> Inspector<'a> {
    pub fn new(
        settings: &'a Arc<Settings>,
        payload: &'a Arc<Payload>,
        heartbeat: &'a Heartbeat,
        address: Option<&'a FloatingAddress>,
        dropped_clients: &'a DroppedClients,
    ) -> Self {
        Self { settings, payload, heartbeat, address, dropped_clients }
    }

    /// Inspects the machine again and again, and reports the findings. A change of the instance brings the next round
    /// forward.
    pub async fn run(self) -> Infallible {
        let mut obstacle_search = ObstacleSearch::default();
        let mut gap_search = GapSearch::new();
        // The last change that the guard has undone, for as long as it is reported as a gap.
        let mut undone = None;
        let mut reports = self.heartbeat.report.subscribe();
        loop {
            let instance = reports.borrow().instance.clone();
            let obstacle = obstacle_search.run_round(&self, &instance, &mut undone).await;
            self.heartbeat.set_obstacle(obstacle.as_ref());
            let gaps = gap_search.find(&self, &instance, &mut undone).await;
            self.report_gaps(gaps);
            let changed = async { reports.wait_for(|now| now.instance != instance).await.is_ok() };
            let interval = if obstacle.is_some() { INTERVAL_WITH_OBSTACLE } else { INTERVAL };
            if timeout(interval, changed).await.is_ok() {
                sleep(DELAY_AFTER_CHANGE).await;
            }
        }
    }

    /// Puts the gaps into the guard's report, and logs those that are new.
    fn report_gaps(&self, gaps: Vec<String>) {
        let gaps: Vec<_> =
            gaps.into_iter().take(REPORTED_TEXTS_MAX).map(|gap| one_line(&gap)).collect();
        self.heartbeat.report.send_if_modified(|report| {
            for gap in gaps.iter().filter(|gap| !report.gaps.contains(gap)) {
                tracing::warn!("the application is not protected: {gap}");
            }
            std::mem::replace(&mut report.gaps, gaps.clone()) != gaps
        });
    }
}
