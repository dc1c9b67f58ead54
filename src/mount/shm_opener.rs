//! Opens the shm through the mount itself, where the kernel has no passthrough ([`crate::nodes::shm`]).

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use super::shared::Shared;
use crate::nodes::inodes::Inode;
use crate::nodes::names::Part;
use crate::nodes::shm::{State, Waiting};
use crate::nodes::table::KnownDatabase;
use litefs_py_fuse::Errno;

/// Calls `then` once the daemon has the shm open through the mount. The first caller starts that open.
pub(super) fn when_opened(shared: &Arc<Shared>, known: &Arc<KnownDatabase>, then: Waiting) {
    let mut state = known.shm.state();
    match &mut *state {
        State::Opening { waiting, .. } => return waiting.push(then),
        State::New => *state = State::Opening { thread: None, waiting: vec![then] },
        State::Opened | State::Passthrough(_) => {
            drop(state);
            return then(Ok(()));
        }
    }
    drop(state);
    let shared = shared.clone();
    let opened = known.clone();
    let thread =
        std::thread::Builder::new().name("shm-open".into()).spawn(move || open(&shared, &opened));
    if let Err(error) = thread {
        tracing::error!(%error, "cannot start a thread to open a shm through the mount");
        known.shm.finish(Err(Errno::EAGAIN));
    }
}

fn open(shared: &Shared, known: &KnownDatabase) {
    let thread = rustix::thread::gettid().as_raw_nonzero().get().unsigned_abs();
    if let State::Opening { thread: opener, .. } = &mut *known.shm.state() {
        *opener = Some(thread);
    }
    let result = open_through_mount(shared, known);
    if let Err(error) = result {
        tracing::error!(database = %known.name, error = error.code(), "cannot open the shm through the mount");
    }
    known.shm.finish(result);
}

fn open_through_mount(shared: &Shared, known: &KnownDatabase) -> Result<(), Errno> {
    let path = shared.path.join(format!("{}{}", known.name, Part::Shm.suffix()));
    let file = File::options().read(true).write(true).open(path)?;
    // The name may stand for another incarnation by now.
    let expected = Inode::Part { slot: known.slot, part: Part::Shm }.number();
    if Some(file.metadata()?.ino()) != expected.map(|number| number.0) {
        return Err(Errno::ESTALE);
    }
    known.files.use_shm(file).map_err(|e| Errno::from_i32(e.0))
}
