//! Several mounted nodes over one log in memory. They are numbered from 1.

use std::path::PathBuf;
use std::sync::Arc;

use litefs_py_base::NodeId;
use litefs_py_commit::testing::{TestLog, TestNode, name};
use litefs_py_commit::{Database, Settings};
use litefs_py_logic::cluster::State;
use litefs_py_mount::testing::MountedNode;

pub struct Cluster {
    pub log: Arc<TestLog>,
    pub nodes: Vec<MountedNode>,
}

impl Cluster {
    pub fn start(count: u64, settings: Settings) -> Self {
        let log = Arc::default();
        let start = |me| {
            let others = (1..=count).filter(|id| *id != me).map(NodeId).collect();
            let node = TestNode::join(&log, NodeId(me), others, settings);
            node.databases.begin_to_serve().unwrap();
            let databases = Arc::clone(&node.databases);
            MountedNode::start(node, databases, |_| ())
        };
        let nodes = (1..=count).map(start).collect();
        Self { log, nodes }
    }

    /// A node that begins with nothing, is not mounted, and gets entries only on request.
    pub fn newcomer(&self) -> TestNode {
        self.withhold_log(99);
        TestNode::join(&self.log, NodeId(99), Vec::new(), Settings::default())
    }

    pub fn path(&self, node: usize, name: &str) -> PathBuf {
        self.nodes[node - 1].path.join(name)
    }

    pub fn database(&self, node: usize, database: &str) -> Arc<Database> {
        self.nodes[node - 1].databases.find(&name(database)).unwrap()
    }

    pub fn state(&self, node: usize) -> State {
        self.nodes[node - 1].state()
    }

    /// Neither entries nor calls reach the node until the log is healed.
    pub fn cut(&self, node: u64) {
        self.withhold_log(node);
        self.log.faults.lock().cut.insert(NodeId(node));
    }

    /// The node gets no entries, like one that needs a snapshot. It can still ask for locks and propose.
    pub fn withhold_log(&self, node: u64) {
        self.log.faults.lock().withheld.insert(NodeId(node));
    }

    /// The node has installed a snapshot with this state, and gets the entries after it.
    pub fn resume_log_after(&self, node: usize, state: State) {
        *self.nodes[node - 1].group.state.lock() = state;
        self.log.heal();
    }
}

impl Drop for Cluster {
    /// No node ends while a mount may still need it.
    fn drop(&mut self) {
        for node in &mut self.nodes {
            node.mount = None;
        }
    }
}
