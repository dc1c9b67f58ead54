//! Looks at the descriptors of processes in `/proc`, to find out whether a `close` may leave a file's *draft* (its
//! uncommitted writes) to a later `close`.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, select};

use super::FileContent;
use crate::instance::inode_of;
use crate::open::{Change, OpenFile, Origin, Stage};
use crate::process::can_write;
use litefs_py_base::procfs::process_and_parent;

/// How long a `close` waits for `/proc`. A process that closes a file in `execve` holds locks that a reader there may
/// need.
const DESCRIPTORS_TIMEOUT: Duration = Duration::from_secs(1);

impl FileContent {
    /// Whether only other processes have changed the draft, and each of them still has the file open for writing. The
    /// closing process then need not learn of a missing quorum. An example is a new child that closes its parent's log.
    pub(super) async fn is_left_to_writers(&self, open: &OpenFile, thread: u32) -> bool {
        let writers = open.draft.lock().writers.clone();
        if writers.is_empty() || writers.contains(&thread) {
            return false;
        }
        let inode = inode_of(open.instance.file);
        self.ask_proc(move || {
            let process_of = |thread| process_and_parent(thread).map(|(process, _)| process);
            let processes: BTreeSet<_> = writers.into_iter().map(process_of).collect();
            let closer = process_of(thread);
            processes
                .into_iter()
                .all(|writer| writer != closer && writer.is_some_and(|pid| can_write(pid, inode)))
        })
        .await
    }

    /// Whether this `close` should not publish, because the file was only emptied and its content is still to come.
    ///
    /// For `command > file`, a shell opens the file with `O_TRUNC`, duplicates the descriptor and closes the original.
    /// To publish then would show an empty file to the other nodes. So this looks in `/proc` for another descriptor of
    /// the handle. The one that is being closed is not listed there, because the kernel removes it before the FLUSH
    /// (`close`, fs/open.c).
    pub(super) async fn awaits_content(&self, open: &OpenFile, handle: u64, thread: u32) -> bool {
        let opener = {
            let state = &open.draft.lock().state;
            // `Tree` means that the file's name is committed already, and `Live` that nothing has gone wrong with the
            // draft.
            let is_emptied = state.change == Change::Emptied
                && state.origin == Origin::Tree
                && state.stage == Stage::Live;
            match state.opener_pid(handle) {
                Some(pid) if is_emptied => pid,
                _ => return false,
            }
        };
        // `/proc` does not say to which handle a descriptor belongs, so its answer counts only if no other handle can
        // write.
        let open_versions = self.context.open_files.of_file(open.instance.file);
        if open_versions.iter().any(|open| open.draft.lock().state.has_writer_besides(handle)) {
            return false;
        }
        let inode = inode_of(open.instance.file);
        self.ask_proc(move || [opener, thread].into_iter().any(|pid| can_write(pid, inode))).await
    }

    /// Runs a `question` that reads `/proc` on another thread. Returns false if it does not finish in time.
    async fn ask_proc(&self, question: impl FnOnce() -> bool + Send + 'static) -> bool {
        let answer = pin!(self.context.tree.block_pool.run(question));
        let timeout = pin!(self.context.tree.sleep(DESCRIPTORS_TIMEOUT));
        matches!(select(answer, timeout).await, Either::Left((Ok(true), _)))
    }
}
