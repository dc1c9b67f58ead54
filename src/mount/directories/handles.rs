//! Makes the FUSE handles of ordinary files, and describes the process that opens one.

use super::call::Call;
use crate::process;
use litefs_py_files::Opener;
use litefs_py_fuse::{FileHandle, OpenFlags};

/// The handle of an ordinary file consists of this bit and the number of the request that opened it. If the daemon
/// restarts and the kernel resends an OPEN, the request gets the same handle again, so none is leaked.
const FILE_HANDLE_BIT: u64 = 1 << 62;

/// The handle of an ordinary file has this bit too if it is read-only, and the kernel is told to send
/// no FLUSH for it (`FOPEN_NOFLUSH`). That saves each `close` a request.
const NO_FLUSH_HANDLE_BIT: u64 = 1 << 61;

/// Whether this is the handle of a reader for which the kernel sends no FLUSH.
pub fn needs_no_flush(handle: u64) -> bool {
    handle & (FILE_HANDLE_BIT | NO_FLUSH_HANDLE_BIT) == FILE_HANDLE_BIT | NO_FLUSH_HANDLE_BIT
}

impl Call<'_> {
    /// Returns the handle for a file that this request opens. Repeated calls return the same handle.
    pub fn new_handle(&self) -> FileHandle {
        FileHandle(FILE_HANDLE_BIT | self.request.number())
    }

    pub fn new_no_flush_handle(&self) -> FileHandle {
        FileHandle(NO_FLUSH_HANDLE_BIT | self.new_handle().0)
    }

    /// Describes the calling process as the opener of a file.
    pub fn opener(&self, flags: OpenFlags) -> Opener {
        Opener {
            pid: process::of_thread(self.request.thread),
            // A writable shared mapping needs `O_RDWR`.
            is_read_write: flags.reads_and_writes(),
            rewrites: flags.truncates(),
        }
    }
}
