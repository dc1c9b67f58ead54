//! The approvals of applications, the claims of the backup, and the cursors of webhooks.

use std::path::PathBuf;
use std::time::Duration;

use parking_lot::Mutex;

use super::value::{ANSWER_TIMEOUT, Kind, StoreError};
use crate::backup::ClaimsCall;
use litefs_py_backup::Claims;
use litefs_py_base::NodeId;
use litefs_py_base::applications::ApplicationError;
use litefs_py_base::approvals::{self, Approvals};
use litefs_py_events::Cursors;
use litefs_py_members::Peers;
use litefs_py_mesh::{Call, calls};

calls! {
    /// Store these approvals, and answer with yours.
    pub ApprovalsCall = 89: Json<Approvals> => Json<Result<Approvals, ApplicationError>>;
    /// Store these cursors, and answer with yours.
    pub CursorsCall = 84: Json<Cursors> => Json<Cursors>;
}

pub struct ApprovalsFile {
    pub data_dir: PathBuf,
}

impl Kind for ApprovalsFile {
    type Value = Approvals;
    const NAME: &'static str = "the approvals";

    fn store(&self, offered: Approvals) -> Result<Approvals, StoreError> {
        Ok(approvals::merge(&self.data_dir, offered)?)
    }

    async fn send(peers: &Peers, node: NodeId, value: &Approvals) -> Option<Approvals> {
        ApprovalsCall::call(peers, node, value, ANSWER_TIMEOUT).await.ok()?.ok()
    }
}

pub struct ClaimsFile {
    pub data_dir: PathBuf,
}

impl Kind for ClaimsFile {
    type Value = Claims;
    const NAME: &'static str = "the backup's claims";
    /// Each round of the backup waits for an exchange.
    const MINORITY_TIMEOUT: Duration = Duration::from_millis(300);

    fn store(&self, offered: Claims) -> Result<Claims, StoreError> {
        Ok(Claims::update(&self.data_dir, |claims| claims.merge(&offered))?)
    }

    async fn send(peers: &Peers, node: NodeId, value: &Claims) -> Option<Claims> {
        ClaimsCall::call(peers, node, value, ANSWER_TIMEOUT).await.ok()
    }
}

pub struct CursorsFile {
    path: PathBuf,
    /// A leader advances them here. They are stored at the next exchange.
    pub newest: Mutex<Cursors>,
}

impl CursorsFile {
    pub fn open(path: PathBuf) -> Self {
        Self { newest: Mutex::new(Cursors::read(&path)), path }
    }
}

impl Kind for CursorsFile {
    type Value = Cursors;
    const NAME: &'static str = "the webhooks' cursors";

    fn store(&self, offered: Cursors) -> Result<Cursors, StoreError> {
        self.newest.lock().merge(&offered);
        let newest = self.newest.lock().clone();
        if Cursors::read(&self.path) != newest {
            newest.write(&self.path)?;
        }
        Ok(newest)
    }

    async fn send(peers: &Peers, node: NodeId, value: &Cursors) -> Option<Cursors> {
        CursorsCall::call(peers, node, value, ANSWER_TIMEOUT).await.ok()
    }
}
