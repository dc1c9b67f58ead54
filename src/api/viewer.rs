//! Finds out which local user has sent a request without a token, and removes from the answer what they may not learn.
//!
//! On a loopback address, anyone may read the node's state. But that state names databases and files on the FUSE mount.
//! The user is found from the TCP connection's addresses, and [`Viewer::path_filter`] applies their rights on the
//! mount. Each type of answer implements [`Redact`].
//!
//! # Rules
//!
//! - **No more names than the mount shows.** Without a token, the API shows a local user only the paths that they own
//!   or could list on the mount. Free text, such as an error message, could contain any path, and is replaced. Without
//!   this rule, every account could read the names of all customers' databases from the loopback port.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::http::StatusCode;
use axum::http::request::Parts;
use tokio::sync::OnceCell;

use crate::context::{Outcome, Rejection};
use crate::node::Engine;
use litefs_py_base::DatabaseName;
use litefs_py_base::applications::ApplicationStatus;
use litefs_py_base::console::{Event, EventData};
use litefs_py_base::engine::{SafetyProblem, Status};
use litefs_py_base::local_user::{LocalUser, Rights};

/// The replacement for a message that could name a file.
const WITHHELD: &str = "only root, or a client with the token, is told the details";

/// The two ends of a TCP connection. Its user is looked up once, by the first request that depends on it.
pub(super) struct ClientConnection {
    client: SocketAddr,
    server: SocketAddr,
    user: OnceCell<Arc<LocalUser>>,
}

impl ClientConnection {
    pub fn new(client: SocketAddr, server: SocketAddr) -> Arc<Self> {
        Arc::new(Self { client, server, user: OnceCell::new() })
    }

    /// Looks up the user who owns the client's socket. A failed lookup is repeated by the next request.
    pub async fn viewer(&self) -> Viewer {
        let (client, server) = (self.client, self.server);
        let look_up = async || {
            let lookup =
                tokio::task::spawn_blocking(move || LocalUser::from_connection(client, server));
            lookup.await.ok().flatten().map(Arc::new).ok_or(())
        };
        match self.user.get_or_try_init(look_up).await {
            // Root, or the user as whom the node runs.
            Ok(user) if [0, rustix::process::geteuid().as_raw()].contains(&user.uid) => {
                Viewer::Privileged
            }
            Ok(user) => Viewer::User(Arc::clone(user)),
            Err(()) => Viewer::Unknown,
        }
    }
}

/// Who is asking, as far as that matters for what an answer may name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Viewer {
    /// Root, the node's own user, or a client with the token or the socket.
    Privileged,
    /// Any other local user.
    User(Arc<LocalUser>),
    /// No socket of this machine is the other end, as when a firewall has translated the address.
    Unknown,
}

impl Viewer {
    /// Finds the user at the other end of a request's connection.
    pub async fn from_request(head: &Parts) -> Self {
        match head.extensions.get::<Arc<ClientConnection>>() {
            Some(peer) => peer.viewer().await,
            None => Self::Unknown,
        }
    }

    /// Fails with 403 for [`Self::Unknown`]. Filtering would remove every name for such a viewer, who would then wrongly
    /// conclude that there are none.
    pub fn known(self) -> Outcome<Self> {
        let why =
            "the node cannot tell which user asks: send the token, or ask through the Unix socket";
        if self == Self::Unknown {
            Err(Rejection::new(StatusCode::FORBIDDEN, why))
        } else {
            Ok(self)
        }
    }

    /// Returns a test of whether the viewer may learn a path. The test may wait for the disk, and caches the rights to
    /// directories.
    pub fn path_filter<'a>(&'a self, engine: &'a dyn Engine) -> impl FnMut(&str) -> bool + 'a {
        let mut cached_rights = HashMap::new();
        move |path| match self {
            Self::Privileged => true,
            Self::Unknown => false,
            Self::User(user) => {
                let rights_to = |directory: &str| {
                    let cached = cached_rights.entry(directory.to_owned());
                    *cached.or_insert_with(|| engine.rights(user, directory))
                };
                is_listed(path, rights_to) || engine.rights(user, path) == Rights::Owner
            }
        }
    }

    /// Removes from an answer what the viewer may not learn. That reads permissions from the disk, so it runs on a
    /// thread that may block. Returns `None` if that thread fails, as when the node stops.
    pub async fn redact<T: Redact>(&self, engine: &Arc<dyn Engine>, mut answer: T) -> Option<T> {
        if *self == Self::Privileged {
            return Some(answer);
        }
        let (viewer, engine) = (self.clone(), Arc::clone(engine));
        let redacted = tokio::task::spawn_blocking(move || {
            answer.redact(&mut viewer.path_filter(&*engine));
            answer
        });
        redacted.await.ok()
    }
}

/// Whether a user could find a path by listing directories, starting at the top of the mount or at a directory that they
/// own. The second start matters because an application reaches its own directory through a bind mount, without rights
/// to the directories above.
fn is_listed(path: &str, mut rights_to: impl FnMut(&str) -> Rights) -> bool {
    // For "a/b/db", these are "a/b", "a", and "" for the top of the mount.
    let parents = path.rmatch_indices('/').map(|(end, _)| &path[..end]).chain([""]);
    for directory in parents {
        match rights_to(directory) {
            Rights::Owner => return true,
            Rights::None => return false,
            Rights::Reader => {}
        }
    }
    true
}

/// An answer that can name databases and files. The large implementations list every field and variant, so that adding
/// one fails to compile until somebody has decided whether it needs redacting.
pub(super) trait Redact: Send + 'static {
    /// Removes the paths for which `may_learn` is false, and replaces the messages that could name any path.
    fn redact(&mut self, may_learn: &mut dyn FnMut(&str) -> bool);
}

fn redact_text(text: &mut Option<String>) {
    if let Some(text) = text {
        WITHHELD.clone_into(text);
    }
}

impl<T: Redact> Redact for Vec<T> {
    fn redact(&mut self, may_learn: &mut dyn FnMut(&str) -> bool) {
        for one in self {
            one.redact(may_learn);
        }
    }
}

impl Redact for Status {
    fn redact(&mut self, may_learn: &mut dyn FnMut(&str) -> bool) {
        let Self {
            indeterminate,
            snapshots,
            work,
            backups,
            unpublished_files,
            blocks,
            data_differences,
            catch_up_failures,
            applications,
            safety,
            stuck: _,
            cluster: _,
            id: _,
            name: _,
            version: _,
            cluster_version: _,
            unfinished_upgrade: _,
            uptime_seconds: _,
            role: _,
            raft_role: _,
            term: _,
            leader: _,
            quorum: _,
            applied_index: _,
            committed_index: _,
            lag_ms: _,
            serving: _,
            not_ready: _,
            members: _,
            unpublished_age_ms: _,
            webhooks: _,
            config_differences: _,
            drained: _,
            witness: _,
        } = self;
        // Lists of things that each belong to one database or file keep only what the viewer may learn.
        indeterminate.retain(|one| may_learn(one.database.as_str()));
        snapshots.retain(|one| may_learn(one.database.as_str()));
        work.retain(|one| may_learn(one.database.as_str()));
        unpublished_files.retain(|path| may_learn(path));
        blocks.unreadable_files.retain(|path| may_learn(path));
        for difference in data_differences {
            difference.databases.retain(|name| may_learn(name.as_str()));
        }
        // Error messages could name any path.
        for backup in backups {
            redact_text(&mut backup.failure);
            redact_text(&mut backup.drill_failure);
        }
        for failure in catch_up_failures {
            WITHHELD.clone_into(&mut failure.why);
        }
        applications.redact(may_learn);
        safety.problems.redact(may_learn);
    }
}

/// A problem's own text may name files, so it is replaced by the general description of its kind.
impl Redact for SafetyProblem {
    fn redact(&mut self, _: &mut dyn FnMut(&str) -> bool) {
        let text = format!("{} {} ({WITHHELD})", self.subject, self.kind.describe().consequence);
        let generic = Self::new(self.kind, &self.subject, text.trim_start());
        *self = Self {
            level: self.level,
            node: self.node.take(),
            is_planned: self.is_planned,
            ..generic
        };
    }
}

impl Redact for ApplicationStatus {
    fn redact(&mut self, may_learn: &mut dyn FnMut(&str) -> bool) {
        let Self {
            failure,
            options,
            machines,
            name,
            state: _,
            node: _,
            epoch: _,
            grants: _,
            guards: _,
            standbys: _,
            version: _,
            port: _,
            index: _,
            proven_on: _,
            is_halted: _,
            instances: _,
            release,
            operation,
        } = self;
        redact_text(failure);
        if let Some(release) = release {
            redact_text(&mut release.failure);
        }
        if let Some(operation) = operation {
            redact_text(&mut operation.trouble);
        }
        // By default the directory has the application's name, which is shown anyway.
        if options.directory != *name && !may_learn(&options.directory) {
            options.directory.clear();
        }
        for findings in machines.values_mut() {
            redact_text(&mut findings.trouble);
            findings.notes.clear();
        }
    }
}

/// The events of one batch.
pub(super) struct Events(pub Vec<Event>);

impl Redact for Events {
    fn redact(&mut self, may_learn: &mut dyn FnMut(&str) -> bool) {
        let mut may_learn = |name: &DatabaseName| may_learn(name.as_str());
        self.0.retain_mut(|event| match &mut event.data {
            EventData::State(state) => {
                state.databases.retain(|one| may_learn(&one.database));
                true
            }
            EventData::Position(one) => may_learn(&one.database),
            EventData::Deleted { database, .. } => may_learn(database),
            // An incident has free text, so it is dropped as a whole.
            EventData::Incident(_) => false,
            EventData::Leader { .. }
            | EventData::Members { .. }
            | EventData::Health(_)
            | EventData::Application(_) => true,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_needs_every_directory_above_it_up_to_one_that_the_user_owns() {
        use Rights::{None, Owner, Reader};
        for (top, a, b, expected) in [
            (Reader, Reader, Reader, true),
            (None, Reader, Reader, false),
            (Reader, None, Reader, false),
            (None, Owner, Reader, true),
            (Reader, Owner, None, false),
        ] {
            let rights = HashMap::from([("", top), ("a", a), ("a/b", b)]);
            assert_eq!(is_listed("a/b/db", |path| rights[path]), expected, "{rights:?}");
        }
    }
}
