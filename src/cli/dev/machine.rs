//! Finds out whether a node belongs to a `dev` cluster.

use super::layout::Layout;
use litefs_py_applications::DevMachine;
use litefs_py_config::Config;

/// Returns `None` unless this is the configuration of a node of a `dev` cluster.
pub fn machine_of(config: &Config) -> Option<DevMachine> {
    let layout = Layout::open(config.data_dir.ancestors().nth(2)?).ok()?;
    let node = layout.nodes().iter().find(|node| node.data() == config.data_dir)?;
    Some(DevMachine {
        data_dir: node.data(),
        mount: node.mount(),
        installations: node.applications(),
        agent_log: node.agent_log(),
        mounts: layout.mounts(),
    })
}
