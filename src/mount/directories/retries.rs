//! The two ways in which a handler has its request repeated, because the file behind it has changed. Both use ESTALE.

use super::call::{Call, Result, errno};

/// The maximum number of threads that are remembered as retrying an `open`.
const RETRYING_THREADS_MAX: usize = 256;

/// Ends a handler that has turned a database into an ordinary file, so that the request runs again for that file.
///
/// The ESTALE does not reach the program. Either `routing` sees that the inode resolves to something else and repeats the
/// request, or the kernel looks the name up again.
pub fn reroute<T>() -> Result<T> {
    errno(libc::ESTALE)
}

impl Call<'_> {
    /// Fails an `open` with ESTALE, so that the kernel looks the name up again and retries.
    ///
    /// The kernel does that only once for each `open` (`do_filp_open`), and a second ESTALE would reach the program. So
    /// the thread is marked, and the handler of the retry can recognise it with [`Self::take_retry_mark`].
    pub fn retry_open<T>(&self) -> Result<T> {
        let mut threads = self.context.retrying_threads.lock();
        threads.push_front(self.request.thread);
        threads.truncate(RETRYING_THREADS_MAX);
        errno(libc::ESTALE)
    }

    /// Removes the mark that [`Self::retry_open`] has set on the calling thread. Returns whether there was one, which
    /// means that this request is the retry.
    pub fn take_retry_mark(&self) -> bool {
        let mut threads = self.context.retrying_threads.lock();
        let Some(index) = threads.iter().position(|thread| *thread == self.request.thread) else {
            return false;
        };
        threads.remove(index);
        true
    }
}
