//! Serves `litefs-py backup now`, which returns once the backup has all that was committed before it.
//!
//! The request goes to the Raft leader, which runs one uploader for each *target* (a bucket or a directory). An uploader
//! works in *rounds*, each of which sends what has changed. The leader starts a round of each, and waits for the results.
//! It can then give the uploaded state a name, as a restore point.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{select_ok, try_join_all};
use tokio::sync::watch;

use super::Backups;
use crate::backup::messages::{ANSWER_TIMEOUT, BackUpNowRequest, NowCall};
use litefs_py_backup::{BackupError, UploadProgress, Uploader};
use litefs_py_base::engine::{BackupRefusal, BackupRequest, BackupStatus, Naming};
use litefs_py_config::BackupTarget;
use litefs_py_mesh::Call;

/// The least time that naming a restore point may take, however long the upload before it has taken.
const NAMING_TIMEOUT_MIN: Duration = Duration::from_secs(4);

impl Backups {
    /// Asks the leader to upload at once, and returns when the targets have all that was committed before the call.
    pub async fn back_up_now(
        &self,
        request: BackupRequest,
        timeout: Duration,
    ) -> Result<Vec<BackupStatus>, BackupRefusal> {
        let leader = self
            .context
            .membership
            .leader()
            .map_err(|why| BackupRefusal::Unavailable(why.to_string()))?;
        if leader == self.context.peers.own_id() {
            return self.back_up_as_leader(request, timeout).await;
        }
        let BackupRequest { take_over: takes_over, any_target, point } = request;
        let request = BackUpNowRequest { takes_over, timeout, any_target, point };
        let answer =
            NowCall::call(&self.context.peers, leader, &request, timeout + ANSWER_TIMEOUT).await;
        answer.map_err(|why| BackupRefusal::Unavailable(why.to_string()))?
    }

    /// Does the work of [`Self::back_up_now`] on the leader. If the request has a `point`, it afterwards names the
    /// uploaded state as a restore point, or removes such a name.
    pub async fn back_up_as_leader(
        &self,
        request: BackupRequest,
        timeout: Duration,
    ) -> Result<Vec<BackupStatus>, BackupRefusal> {
        let targets = self.settings.borrow().targets.clone();
        if targets.is_empty() {
            return Err(BackupRefusal::Failed(
                "there is no backup: the leader's backup.targets is empty".into(),
            ));
        }
        let late =
            |_| BackupRefusal::Unavailable("the backup is still under way; try again".into());
        let began = Instant::now();
        let upload = self.upload_now(&targets, &request);
        let statuses = tokio::time::timeout(timeout, upload).await.map_err(late)??;
        if let Some(naming) = &request.point {
            let time_left = timeout.saturating_sub(began.elapsed()).max(NAMING_TIMEOUT_MIN);
            self.change_restore_point_name(naming, &statuses, time_left).await?;
        }
        Ok(statuses)
    }

    /// Starts a round of each uploader, and waits until the targets have all that is committed now. Returns their
    /// statuses. With `request.any_target`, the first target that succeeds is enough, and only its status is returned.
    async fn upload_now(
        &self,
        targets: &[BackupTarget],
        request: &BackupRequest,
    ) -> Result<Vec<BackupStatus>, BackupRefusal> {
        let applied = self.context.databases.visibility().until_applied(ANSWER_TIMEOUT);
        let commit_index =
            applied.await.map_err(|error| BackupRefusal::Unavailable(error.to_string()))?;
        let asked_at = Instant::now();
        let start_round = |(target, uploader): &(BackupTarget, Arc<Uploader>)| {
            // With `take_over`, the uploader continues even in a target that holds another cluster's backup.
            let progress = uploader.back_up_now(request.take_over);
            Box::pin(await_round(target.url.clone(), progress, asked_at, commit_index))
        };
        // After an election or a change of the targets, the uploaders may not have started yet.
        let mut uploaders = self.uploaders.subscribe();
        let started = uploaders.wait_for(|all| all.iter().map(|(target, _)| target).eq(targets));
        let rounds: Vec<_> =
            started.await.map_err(leader_changed)?.iter().map(start_round).collect();
        if request.any_target {
            let (url, _) = select_ok(rounds).await?;
            return Ok(self.status().into_iter().filter(|target| target.url == url).collect());
        }
        for round in rounds {
            round.await?;
        }
        Ok(self.status())
    }

    /// Names a restore point in all of these targets, or removes the name from those that have it.
    ///
    /// Each error is `Failed`, and never `Unavailable`, after which the caller would retry. Some targets may have taken
    /// the change by then.
    async fn change_restore_point_name(
        &self,
        naming: &Naming,
        targets: &[BackupStatus],
        timeout: Duration,
    ) -> Result<(), BackupRefusal> {
        let mut uploaders = self.uploaders.borrow().clone();
        uploaders.retain(|(target, _)| targets.iter().any(|status| status.url == target.url));
        let requests = uploaders
            .iter()
            .map(|(_, uploader)| uploader.name_or_forget_restore_point(naming.clone()));
        let answers = match tokio::time::timeout(timeout, try_join_all(requests)).await {
            Ok(Ok(answers)) if !answers.is_empty() => answers,
            // The time is up, or the uploaders have stopped.
            _ => {
                return Err(BackupRefusal::Failed(
                    "not every target has confirmed the change of the name; litefs-py backup list shows what it has".into(),
                ));
            }
        };
        let is_done_somewhere = answers.iter().any(Result::is_ok);
        for error in answers.into_iter().filter_map(Result::err) {
            // A name that is to be removed may be missing in some targets, as long as one has had it.
            let is_harmless =
                is_done_somewhere && matches!(error, BackupError::UnknownRestorePoint(_));
            if !is_harmless {
                return Err(BackupRefusal::Failed(error.to_string()));
            }
        }
        Ok(())
    }
}

/// Waits until a round that began after `asked_at` has brought the target up to the log entry `commit_index`, or has
/// failed. Returns the target's `url`.
async fn await_round(
    url: String,
    mut progress: watch::Receiver<UploadProgress>,
    asked_at: Instant,
    commit_index: u64,
) -> Result<String, BackupRefusal> {
    let is_new_round = |began: Option<Instant>| began.is_some_and(|began| began >= asked_at);
    let has_succeeded = |progress: &UploadProgress| {
        is_new_round(progress.last_recorded_round_start) && progress.index >= commit_index
    };
    let has_failed = |progress: &UploadProgress| {
        is_new_round(progress.last_finished_round_start) && progress.failure.is_some()
    };
    let ended = progress.wait_for(|progress| has_succeeded(progress) || has_failed(progress));
    let outcome = ended.await.map_err(leader_changed)?;
    if has_succeeded(&outcome) {
        return Ok(url);
    }
    Err(BackupRefusal::Failed(outcome.failure.clone().unwrap_or_default()))
}

/// The error for a channel of the uploaders that has closed.
fn leader_changed(_closed: watch::error::RecvError) -> BackupRefusal {
    BackupRefusal::Unavailable("the leader or its targets have changed; try again".into())
}
