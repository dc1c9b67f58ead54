//! Downloads the *tree* from the backup: the database with all directories and ordinary files of the mount, which also
//! has the owner and the mode of each other database.

use super::error::{RestoreError, Result};
use super::source::{Source, block_from};
use super::workspace::Workspace;
use litefs_py_backup::{BackupError, JointPlan, Plan};
use litefs_py_base::DatabaseName;
use litefs_py_files::TreeCopy;

/// The restore of a single database needs the tree only for the owner and the mode. So it goes without them if the tree
/// is larger than both this limit and the database.
const SMALL_TREE_BYTES: u64 = 256 << 20;

/// Downloads and opens the tree, or returns `None` if the plan has none. The content of large files is not in it, and
/// is read from the backup on demand.
pub fn download_tree(
    source: &Source,
    workspace: &Workspace,
    joint: &JointPlan,
) -> Result<Option<TreeCopy>> {
    let Some(plan) = joint.plans.get(&DatabaseName::tree()) else { return Ok(None) };
    let file = workspace.path().join("tree");
    let target = source.target.clone();
    source.download(plan, &file, &source.progress("downloading the tree", plan.bytes()))?;
    Ok(Some(TreeCopy::open(&file, Box::new(move |block| block_from(&target, block)))?))
}

/// Downloads the tree as of `at_ms`, to look up the owner and the mode of the one database that `database_plan`
/// restores. Without `needs_owner`, this fails if the tree is too large to be worth it ([`SMALL_TREE_BYTES`]).
pub fn download_tree_for_owner(
    source: &Source,
    workspace: &Workspace,
    database_plan: &Plan,
    at_ms: Option<i64>,
    needs_owner: bool,
) -> Result<Option<TreeCopy>> {
    let plan_tree =
        |at_ms| JointPlan::new(&source.target, &source.catalog, at_ms, &DatabaseName::is_tree);
    let joint = match plan_tree(at_ms) {
        // The backup has the tree only as of the earlier `time_ms`. The owner and the mode of then are better than none.
        Err(BackupError::OnlyOlderState { time_ms, .. }) => plan_tree(Some(time_ms)),
        joint => joint,
    }?;
    let tree_bytes: u64 = joint.plans.values().map(Plan::bytes).sum();
    if !needs_owner && tree_bytes > SMALL_TREE_BYTES.max(database_plan.bytes()) {
        return Err(RestoreError::LargeTree);
    }
    download_tree(source, workspace, &joint)
}
