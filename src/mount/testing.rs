//! A mounted node for tests, with the real files and the real write path. It needs root and `/dev/fuse`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::missing_panics_doc)]

use std::ops::Deref;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use crate::{Mount, MountConfig};
use litefs_py_blocks::Blocks;
use litefs_py_commit::file_api::Databases;
use litefs_py_commit::peers::Group;
use litefs_py_commit::testing::TestNode;
use litefs_py_files::{Files, Permissions, Start, Timing};
use litefs_py_raft::testing::TestLinks;

/// Loads the node's files, and returns the settings for a mount of them. No block reaches another node.
pub fn config(node: &TestNode, path: &Path) -> MountConfig {
    let data = node.directory.path();
    let runtime = node.runtime.handle().clone();
    let blocks =
        Blocks::new(node.group.me(), data.join("blocks"), Arc::new(TestLinks::default()), runtime);
    let defaults = Permissions { mode: libc::S_IFREG | 0o660, uid: 0, gid: 0 };
    let databases = Arc::clone(&node.databases);
    let files = Files::load(
        databases,
        blocks,
        data.join("files"),
        defaults,
        Timing::default(),
        Start::NewMount,
    );
    MountConfig {
        path: path.to_owned(),
        owner: 0,
        group: 0,
        mode: 0o660,
        allow_other: true,
        exec: true,
        passthrough: true,
        immutable: false,
        helper: None,
        data: data.to_owned(),
        files: files.unwrap(),
        first_handle: 1,
    }
}

/// A test node with a mount. The fields are in the order that unmounts before the node ends.
pub struct MountedNode {
    pub mount: Option<Mount>,
    pub path: PathBuf,
    node: TestNode,
    _parent: TempDir,
}

impl MountedNode {
    /// Mounts `databases`, which are those of the node or stand in for them. `change` may adjust the settings.
    pub fn start(
        node: TestNode,
        databases: Arc<dyn Databases>,
        change: impl FnOnce(&mut MountConfig),
    ) -> Self {
        let parent = tempfile::tempdir().unwrap();
        // Other users must be able to reach the mount through this directory.
        std::fs::set_permissions(parent.path(), PermissionsExt::from_mode(0o755)).unwrap();
        let path = parent.path().join("mount");
        std::fs::create_dir(&path).unwrap();
        let mut config = config(&node, &path);
        change(&mut config);
        let mount = Mount::start(config, databases).expect("this test needs root and /dev/fuse");
        mount.files.start(Duration::ZERO).unwrap();
        Self { mount: Some(mount), path, node, _parent: parent }
    }
}

impl Deref for MountedNode {
    type Target = TestNode;

    fn deref(&self) -> &TestNode {
        &self.node
    }
}
