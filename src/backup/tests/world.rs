//! Runs leaders, remembers what they have promised, and checks the backup against it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use tempfile::TempDir;

use super::cluster::{Node, View};
use super::storage::Memory;
use crate::layout::{files_of, position_after};
use crate::restore::PageReader;
use crate::upload::claim::ClaimState;
use crate::upload::job::UploadContext;
use crate::upload::session::UploadSession;
use crate::{BackupError, Catalog, Cluster, JointPlan, Plan, Target, Wanted, download};
use litefs_py_base::{Checksum, DatabaseName, Position, Txid};
use litefs_py_config::BackupSettings;
use litefs_py_logic::ltx::page_checksum;

const DOWNLOADS: bool = true;
const ONLY_PLANS: bool = false;

pub const HOUR_MS: i64 = 3_600_000;
pub const DAY_MS: i64 = 24 * HOUR_MS;
const KEEP_MS: i64 = 7 * DAY_MS;

type Positions = BTreeMap<DatabaseName, Position>;

pub fn name(text: &str) -> DatabaseName {
    DatabaseName::new(text).unwrap()
}

pub struct Leader {
    pub node: Node,
    pub claim_state: ClaimState,
    pub session: Option<UploadSession>,
    pub settings: BackupSettings,
}

impl Leader {
    pub fn positions(&self) -> Positions {
        self.node
            .committed()
            .databases
            .into_iter()
            .map(|(name, version)| (name, version.position))
            .collect()
    }
}

pub struct World {
    pub storage: Arc<Memory>,
    clock_ms: Arc<AtomicI64>,
    pub scratch: TempDir,
    /// What the cluster had whenever a leader said that the backup was complete.
    promised: Mutex<Vec<(i64, Positions)>>,
    /// What it had then, and at each round since. The newest state in the backup is one of these.
    possible: Mutex<Vec<Positions>>,
}

impl World {
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            storage: Arc::default(),
            clock_ms: Arc::new(AtomicI64::new(1_795_953_600_000)),
            scratch: TempDir::new_in("/dev/shm").or_else(|_| TempDir::new()).unwrap(),
            promised: Mutex::default(),
            possible: Mutex::new(vec![Positions::new()]),
        })
    }

    /// Returns the time afterwards.
    pub fn pass(&self, ms: i64) -> i64 {
        self.clock_ms.fetch_add(ms, Ordering::Relaxed) + ms
    }

    pub fn leader(&self, view: View) -> Leader {
        let node = Node {
            view: Arc::new(Mutex::new(view)),
            clock_ms: Arc::clone(&self.clock_ms),
            storage: Arc::clone(&self.storage),
        };
        Leader {
            node,
            claim_state: ClaimState::default(),
            session: None,
            settings: BackupSettings::default(),
        }
    }

    /// A cluster that is made of copies of this one's disks.
    pub fn clone_of(&self, node: &Node) -> Leader {
        let mut view = node.view.lock().clone();
        view.at_election = None;
        self.leader(view)
    }

    pub fn next_leader(&self, node: &Node) -> Leader {
        let next = self.clone_of(node);
        node.view.lock().is_replaced = true;
        next.node.view.lock().index += 1;
        let at_election = next.node.committed();
        next.node.view.lock().at_election = Some(at_election);
        next
    }

    /// Gives a database so many pages in one transaction; 0 deletes it.
    pub fn write(&self, leader: &Leader, database: &str, pages: u32) {
        let mut view = leader.node.view.lock();
        if pages == 0 {
            view.index += 1;
            view.databases.remove(&name(database));
        } else {
            view.write(&name(database), pages, self.pass(1));
        }
    }

    /// One round, as the uploader does it. Returns whether the backup is complete.
    pub fn round(&self, leader: &mut Leader) -> Result<bool, BackupError> {
        if !leader.node.view.lock().is_replaced {
            self.possible.lock().push(leader.positions());
        }
        self.pass(500);
        let done = self.steps(leader);
        if matches!(done, Err(BackupError::Displaced { .. })) {
            leader.session = None;
        }
        let now_ms = self.pass(500);
        if matches!(done, Ok(true)) && !leader.node.view.lock().is_replaced {
            self.promised.lock().push((now_ms, leader.positions()));
            *self.possible.lock() = vec![leader.positions()];
        }
        self.check(Wanted::Newest, &self.possible.lock(), ONLY_PLANS);
        done
    }

    /// Does nothing if the leader has the catalog already.
    pub fn claim(&self, leader: &mut Leader) -> Result<(), BackupError> {
        let context = UploadContext {
            cluster: Arc::new(leader.node.clone()),
            scratch: self.scratch.path().into(),
            target: Target::unencrypted(self.storage.clone()),
        };
        if leader.session.is_none() {
            let mut session = UploadSession::begin(context, &mut leader.claim_state)?;
            session.continue_from_last_leader(Instant::now())?;
            leader.session = Some(session);
        }
        Ok(())
    }

    /// A round without the checks.
    pub fn steps(&self, leader: &mut Leader) -> Result<bool, BackupError> {
        self.claim(leader)?;
        let session = leader.session.as_mut().unwrap();
        session.plan(&leader.settings)?;
        session.take_moment(&leader.settings);
        while let Some(mut job) = session.next_job(None) {
            let outcome = job.run(&session.context);
            session.finish(job, outcome);
        }
        Ok(session.write_catalog_and_moments()?.complete_index == leader.node.index())
    }

    /// Goes on until the backup is complete, and restores every state that was promised and has not expired.
    pub fn settle(&self, leader: &mut Leader) {
        let is_complete = (0..40).any(|_| matches!(self.round(leader), Ok(true)));
        assert!(is_complete, "converges: {:?}", self.round(leader));
        // The uploader makes one more round, which writes the head.
        assert!(self.round(leader).unwrap());
        let horizon_ms = self.pass(0) - KEEP_MS;
        for (at_ms, positions) in
            self.promised.lock().iter().filter(|(at_ms, _)| *at_ms >= horizon_ms)
        {
            self.check(Wanted::At(*at_ms), std::slice::from_ref(positions), DOWNLOADS);
            assert_eq!(self.joint_positions(Some(*at_ms)), *positions);
        }
        self.check_as_litestream();
    }

    /// Restores the end of each line as Litestream 0.5.5 does, which applies overlapping files and checks nothing.
    fn check_as_litestream(&self) {
        let (target, catalog) = self.backup();
        let database = name("a");
        for line in catalog.databases().get(&database).iter().flat_map(|history| &history.lines) {
            let directory = line.directory(&database);
            let (mut reached, mut sums, mut page) = (Position::EMPTY, Vec::new(), Vec::new());
            for level in (0..=9).rev() {
                let mut files = files_of(&target, &directory, level, Txid(0)).unwrap();
                files.sort_by_key(|file| (file.first, file.last));
                for file in files {
                    if file.last <= reached.txid {
                        continue;
                    }
                    assert!(file.first.0 <= reached.txid.0 + 1, "{directory} has a gap");
                    let path = file.path(&target, &directory);
                    let mut pages = PageReader::open(&target, &path).unwrap();
                    sums.resize(pages.header.commit as usize, Checksum(0));
                    while let Some(pgno) = pages.next(&mut page).unwrap() {
                        sums[pgno as usize - 1] = page_checksum(pgno, &page);
                    }
                    reached = position_after(&pages.header);
                }
            }
            let total = sums.into_iter().fold(Checksum(0), Checksum::toggle);
            assert_eq!(total, reached.checksum, "Litestream restores {directory} wrongly");
        }
    }

    /// The target and its catalog, as a restore finds them.
    pub fn backup(&self) -> (Target, Catalog) {
        let target = Target::unencrypted(Arc::new(self.storage.snapshot()));
        match Catalog::read(&target) {
            Err(BackupError::NoCatalog { .. }) => (target, Catalog::default()),
            catalog => (target, catalog.unwrap()),
        }
    }

    /// What a restore of all databases brings back.
    pub fn joint_positions(&self, at_ms: Option<i64>) -> Positions {
        let (target, catalog) = self.backup();
        let joint = JointPlan::new(&target, &catalog, at_ms, &|_| true).unwrap();
        assert!(joint.index.is_some(), "there is a moment");
        joint.plans.into_iter().map(|(name, plan)| (name, plan.position)).collect()
    }

    fn check(&self, wanted: Wanted, possible: &[Positions], downloads: bool) {
        let (target, catalog) = self.backup();
        for database in ["a", "b", "idle"].map(name) {
            let plan = match Plan::new(&target, &catalog, &database, wanted) {
                Err(
                    BackupError::NoBackup(_)
                    | BackupError::Deleted { .. }
                    | BackupError::TooEarly { .. },
                ) => None,
                plan => Some(plan.unwrap()),
            };
            let found = plan.as_ref().map(|plan| &plan.position);
            let is_right = possible.iter().any(|positions| positions.get(&database) == found);
            assert!(is_right, "{database}, {wanted:?}: {found:?} is none of {possible:?}");
            if let Some(plan) = plan
                && downloads
            {
                let path = self.scratch.path().join("restored");
                download(&target, &plan, &path, &|_| {}).unwrap();
                std::fs::remove_file(path).unwrap();
            }
        }
    }
}
