//! Passes a backup from one Raft leader to the next, so that no database needs a new full copy.
//!
//! The backup *target*, a bucket or a directory, stores each database in a *line*: a directory with a full copy and the
//! later changes. The target's index, the *catalog*, marks a line as *open* while a leader may add files to it.
//!
//! The last leader's uploads may still arrive after its term. If it stops in order, it writes a [`Handover`], which
//! names the lines where that cannot happen. In any other line, the next leader's first file has to be a *bridge*,
//! which a restore takes in place of such late uploads ([`crate::layout::BRIDGE_LEVEL`]).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::UploadSession;
use crate::error::BackupError;
use crate::layout::{Handover, LineInfo};
use crate::upload::predecessor::Predecessor;
use litefs_py_base::DatabaseName;

/// How often a new leader looks for the last leader's handover.
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl UploadSession {
    /// Reopens the last leader's open lines, after waiting for its handover until `deadline`. Call this before the
    /// first round of uploads.
    pub fn continue_from_last_leader(&mut self, deadline: Instant) -> Result<(), BackupError> {
        let Some(Predecessor { claim, open_lines }) = self.predecessor.take() else {
            return Ok(());
        };
        let mut handover = Handover::read(&self.context.target, claim)?;
        while handover.is_none() && Instant::now() < deadline {
            std::thread::sleep(HANDOVER_POLL_INTERVAL);
            handover = Handover::read(&self.context.target, claim)?;
        }
        let mut handed_over = BTreeMap::new();
        if let Some(handover) = handover {
            if let Some(until_ms) = handover.unchanged_until_ms {
                self.moments.note_unchanged(until_ms);
            }
            self.catalog.summary.time_ms = self.catalog.summary.time_ms.max(handover.time_ms);
            handed_over = handover.lines;
        }

        let at_election = self.context.cluster.versions_at_election(claim.term);
        let mut reopened = Vec::new();
        // A line is stale if it may hold the history of another cluster, from which this one has taken the backup.
        for (name, line) in
            self.catalog.live().filter(|(_, line)| !line.is_stale && !line.is_damaged)
        {
            let mut line = LineInfo { is_open: true, needs_bridge: false, ..line.clone() };
            if let Some(position) = handed_over.get(&line.directory(name)) {
                line.position = *position;
            } else if open_lines.contains(name)
                && let Some(version) = at_election.as_ref().and_then(|all| all.get(name))
                && version.incarnation == line.incarnation
            {
                // No late upload can go beyond a line that has all that was committed in the last leader's time.
                line.needs_bridge = version.position != line.position;
            } else {
                continue;
            }
            reopened.push((name.clone(), line));
        }
        if reopened.is_empty() {
            return Ok(());
        }
        for (name, reopened_line) in reopened {
            self.catalog.change_line(&name, |line| *line = reopened_line);
            self.inherited.insert(name);
        }
        // The next leader looks for further files only in open lines, so the catalog is written before any is added.
        self.catalog.write(&self.context.target)
    }

    /// Ends the session, and tells the next leader which lines it may continue. A line with a running or a failed
    /// upload is not among them, because a file of this leader could still arrive there. Nor is one that needs a bridge
    /// over the files of the leader before.
    pub fn hand_over(self) -> Result<(), BackupError> {
        let has_no_file_in_flight = |name: &DatabaseName| match self.writers.get(name) {
            Some(writer) => !writer.has_unconfirmed_file,
            // Either an upload has the writer, or this leader has not touched a line that it has inherited.
            None => self.inherited.contains(name) && !self.pending.is_uploading(name),
        };
        let open = self.catalog.live().filter(|(name, line)| {
            line.is_open && !line.needs_bridge && has_no_file_in_flight(name)
        });
        let lines: BTreeMap<_, _> =
            open.map(|(name, line)| (line.directory(name), line.position)).collect();
        let summary = &self.catalog.summary;
        let unchanged_until_ms = self.moments.unchanged_until_ms();
        Handover { claim: summary.claim, lines, time_ms: summary.time_ms, unchanged_until_ms }
            .put(&self.context.target)
    }
}
