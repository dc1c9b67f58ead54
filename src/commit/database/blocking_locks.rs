//! `F_SETLKW`: a program asks for a lock, and waits until it is free.
//!
//! SQLite does not ask so; programs that lock a database file by themselves do. The kernel does not say to us
//! that the waiting process was sent a signal (`fuse` answers INTERRUPT with ENOSYS), and cannot end it
//! before we have answered. So we look at the process. EINTR lets the kernel deliver the signal, and ask again
//! if the program wants that (`fuse_setlk`, fs/fuse/file.c).

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::state::Database;
use crate::commit::file_api::{Errno, LockRequest, Reply};
use crate::commit::process;

const RETRY_DELAY: Duration = Duration::from_millis(20);

impl Database {
    /// Answers EAGAIN if the lock is not free within the time that a COMMIT may take (bounded-answer).
    pub(in crate::commit) fn lock_when_free(
        self: &Arc<Self>,
        request: LockRequest,
        reply: Reply<()>,
    ) {
        let deadline = Instant::now() + self.shared.settings.now().commit_timeout;
        self.try_until(deadline, request, reply);
    }

    fn try_until(self: &Arc<Self>, deadline: Instant, request: LockRequest, reply: Reply<()>) {
        let me = Arc::clone(self);
        let answered = move |result| {
            if result != Err(Errno(libc::EAGAIN)) || Instant::now() >= deadline {
                return reply(result);
            }
            me.after(RETRY_DELAY, move |database| {
                if process::has_signal(request.pid) {
                    reply(Err(Errno(libc::EINTR)));
                } else {
                    database.try_until(deadline, request, reply);
                }
            });
        };
        self.lock_request(request, Box::new(answered));
    }
}
