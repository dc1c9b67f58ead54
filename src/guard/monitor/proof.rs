//! The proof that an application can run on this machine: an instance has been *steady*, which means fully working for
//! [`STEADY_TIME`]. It is reported to the Raft leader, and stored in a file.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Monitor;
use crate::health::{Condition, STEADY_TIME, Stage};
use crate::settings::Settings;

/// The interval of the checks until an instance is steady. After the start timeout, the usual health interval applies.
const PROOF_INTERVAL: Duration = Duration::from_millis(500);

impl Monitor<'_> {
    /// Waits until the instance has been fully working for [`STEADY_TIME`], and then reports and stores that proof.
    pub(super) async fn prove_steady(&self) {
        let began = Instant::now();
        let mut up_since = began;
        loop {
            let is_early = began.elapsed() < self.settings.start_timeout;
            sleep(if is_early { PROOF_INTERVAL } else { self.settings.health.interval }).await;
            match self.payload.condition(self.query(Stage::Proving)).await {
                // An instance whose sandbox has recently refused a write is not fully working, whatever its condition.
                _ if self.instance.refused_writes.recent().is_some() => up_since = Instant::now(),
                // The user's health check may be expensive, so it runs only at the end of the time.
                Condition::Up if up_since.elapsed() >= STEADY_TIME => {
                    match self.check(Stage::Proving).await {
                        Condition::Up => break,
                        _ => up_since = Instant::now(),
                    }
                }
                // A missing answer of systemd or Docker is no sign of an interruption.
                Condition::Up | Condition::Unknown(_) => {}
                Condition::Degraded(why)
                | Condition::Restarting(why)
                | Condition::Crashed(_, why)
                | Condition::Down(why)
                | Condition::Stopped(why) => {
                    up_since = Instant::now();
                    self.update_trouble(Some(&why));
                }
            }
        }
        self.heartbeat.update_findings(|findings| {
            findings.steady_epoch = Some(self.epoch);
            findings.is_proven = true;
            findings.trouble = None;
        });
        let settings = Arc::clone(self.settings);
        tokio::task::spawn_blocking(move || store_proof(&settings));
    }
}

/// This file has the revision of the application's *definition*, its description that all machines share, with which
/// this machine has had a steady instance. It is on the local disk, beside the machine's copy of the definition, so a
/// machine that is set up anew has to prove itself again.
const PROOF_FILE: &str = "proven";

/// The path of [`PROOF_FILE`], and the revision that it should have. Returns `None` without an installed definition.
fn proof_location(settings: &Settings) -> Option<(PathBuf, &String)> {
    // For an application with a definition, `version` is the revision.
    Some((settings.installation.as_ref()?.directory.join(PROOF_FILE), settings.version.as_ref()?))
}

/// Whether the present definition has had a steady instance on this machine.
pub fn has_proof(settings: &Settings) -> bool {
    proof_location(settings).is_some_and(|(path, revision)| {
        fs::read_to_string(path).is_ok_and(|stored| stored == *revision)
    })
}

/// Stores that the present definition has had a steady instance on this machine. This call blocks.
fn store_proof(settings: &Settings) {
    if let Some((path, revision)) = proof_location(settings)
        && !has_proof(settings)
        && let Err(error) = fs::write(&path, revision)
    {
        tracing::warn!("cannot write {}: {error}", path.display());
    }
}
