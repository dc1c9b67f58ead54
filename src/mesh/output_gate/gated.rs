//! Wraps the proxy's connection to an application, so that no client hears of a change that could still be lost.
//!
//! With write-behind, the application's changes return before a quorum has them. They are numbered, and an
//! [`OutputGate`] tells the number of the newest one (`made`), and up to which number a quorum has them (`settled`).
//! After each read from the application, [`Gated`] takes `made` as the *mark* of those bytes, and holds them until
//! `settled` has reached that mark. If nothing is pending, the bytes pass without a copy.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::OutputGate;

/// How much one connection may read ahead while it holds bytes. Without reading ahead, each read of a large answer
/// could wait for a round trip to the quorum in turn. With it, the waits of all held reads overlap.
const HELD_BYTES_MAX: usize = 1 << 20;

/// While all connections of the process together hold this much, none of them reads ahead.
const ALL_HELD_BYTES_MAX: usize = 16 << 20;

/// The number of bytes that all connections of this process hold.
static ALL_HELD_BYTES: AtomicUsize = AtomicUsize::new(0);

/// The result of one read that is held back. Empty bytes are the end of the stream.
struct Held {
    read: io::Result<Bytes>,
    /// The number of the newest change when the read ended. The result is handed out once a quorum has that change.
    mark: u64,
}

/// A stream whose reads are delayed until a quorum has the changes that were made before them. They fail with
/// `ConnectionAborted` if those changes are lost. Writes pass unchanged.
pub struct Gated<S> {
    pub stream: S,
    gate: Arc<dyn OutputGate>,
    /// The reads that were not handed out yet, the oldest first.
    held: VecDeque<Held>,
    held_bytes: usize,
    /// The count of the bytes that all connections hold. Tests use their own.
    all_held_bytes: &'static AtomicUsize,
    /// The wait until a quorum has reached the mark of the oldest held read. It yields false if the changes are lost.
    quorum_wait: Option<BoxFuture<'static, bool>>,
}

impl<S: AsyncRead + Unpin> Gated<S> {
    pub fn new(stream: S, gate: Arc<dyn OutputGate>) -> Self {
        let all_held_bytes = &ALL_HELD_BYTES;
        Self {
            stream,
            gate,
            held: VecDeque::new(),
            held_bytes: 0,
            all_held_bytes,
            quorum_wait: None,
        }
    }

    /// Whether to read from the application now.
    fn should_read(&self) -> bool {
        let (Some(oldest), Some(newest)) = (self.held.front(), self.held.back()) else {
            return true;
        };
        let is_stream_open = newest.read.as_ref().is_ok_and(|bytes| !bytes.is_empty());
        // Reading ahead helps only while the oldest read waits for the quorum. Once that read may be handed out, it
        // only waits for a slow client, and reading more would just fill the memory.
        is_stream_open
            && self.held_bytes < HELD_BYTES_MAX
            && self.all_held_bytes.load(Relaxed) < ALL_HELD_BYTES_MAX
            && oldest.mark > self.gate.settled()
    }

    /// Hands out the oldest held read. Bytes that do not fit into `buffer` stay at the front of the queue.
    fn release_oldest(&mut self, buffer: &mut ReadBuf<'_>) -> io::Result<()> {
        self.quorum_wait = None;
        let Some(Held { read, mark }) = self.held.pop_front() else { return Ok(()) };
        let mut bytes = read?;
        let len = bytes.len().min(buffer.remaining());
        buffer.put_slice(&bytes[..len]);
        bytes.advance(len);
        self.held_bytes -= len;
        self.all_held_bytes.fetch_sub(len, Relaxed);
        if !bytes.is_empty() {
            self.held.push_front(Held { read: Ok(bytes), mark });
        }
        Ok(())
    }
}

impl<S> Drop for Gated<S> {
    fn drop(&mut self) {
        self.all_held_bytes.fetch_sub(self.held_bytes, Relaxed);
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Gated<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let start = buffer.filled().len();
        // First, read what the application has sent. The caller's buffer serves as scratch space for that.
        while this.should_read() {
            let Poll::Ready(read) = Pin::new(&mut this.stream).poll_read(context, buffer) else {
                break;
            };
            // The mark is taken after the read. Otherwise an answer could overtake the commit that it reports.
            let mark = this.gate.made();
            if this.held.is_empty() && mark <= this.gate.settled() {
                return Poll::Ready(read);
            }
            // The bytes have to wait, so move them from the caller's buffer into the queue.
            let bytes = Bytes::copy_from_slice(&buffer.filled()[start..]);
            buffer.set_filled(start);
            this.held_bytes += bytes.len();
            this.all_held_bytes.fetch_add(bytes.len(), Relaxed);
            this.held.push_back(Held { read: read.map(|()| bytes), mark });
        }
        // Second, hand out the oldest held read as soon as a quorum has its changes. If nothing is held, the stream
        // itself was pending, and will wake this task.
        let Some(&Held { mark, .. }) = this.held.front() else { return Poll::Pending };
        if mark > this.gate.settled() {
            let wait =
                this.quorum_wait.get_or_insert_with(|| Arc::clone(&this.gate).until_settled(mark));
            let is_replicated = ready!(wait.poll_unpin(context));
            if !is_replicated {
                this.quorum_wait = None;
                return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
            }
        }
        Poll::Ready(this.release_oldest(buffer))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Gated<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;
    use std::sync::atomic::Ordering::SeqCst;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
    use tokio::sync::watch;
    use tokio::task::coop::unconstrained;

    use super::*;

    /// `settled` is `None` when the changes are lost.
    struct TestGate {
        made: AtomicU64,
        settled: watch::Sender<Option<u64>>,
    }

    impl OutputGate for TestGate {
        fn made(&self) -> u64 {
            self.made.load(SeqCst)
        }

        fn settled(&self) -> u64 {
            self.settled.borrow().unwrap_or(0)
        }

        fn until_settled(self: Arc<Self>, mark: u64) -> BoxFuture<'static, bool> {
            Box::pin(async move {
                let mut settled = self.settled.subscribe();
                settled.wait_for(|it| it.is_none_or(|it| it >= mark)).await.unwrap().is_some()
            })
        }
    }

    fn connection() -> (DuplexStream, Gated<DuplexStream>, Arc<TestGate>) {
        let gate = Arc::new(TestGate { made: 0.into(), settled: watch::Sender::new(Some(0)) });
        let (instance, stream) = duplex(1024);
        (instance, Gated::new(stream, gate.clone()), gate)
    }

    fn read_now(gated: &mut Gated<DuplexStream>) -> Option<io::Result<Vec<u8>>> {
        let mut bytes = [0; 4];
        let read = gated.read(&mut bytes).now_or_never()?;
        Some(read.map(|len| bytes[..len].to_vec()))
    }

    #[tokio::test]
    async fn each_read_waits_for_the_changes_before_it_and_for_no_later_one() {
        let (mut instance, mut gated, gate) = connection();
        instance.write_all(b"free").await.unwrap();
        assert_eq!(read_now(&mut gated).unwrap().unwrap(), b"free");
        for (number, answer) in [(1, b"one"), (2, b"two")] {
            assert!(read_now(&mut gated).is_none());
            gate.made.store(number, SeqCst);
            instance.write_all(answer).await.unwrap();
            assert!(read_now(&mut gated).is_none());
        }
        gate.made.store(3, SeqCst);
        drop(instance);
        for (number, answer) in [(1, &b"one"[..]), (2, b"two"), (3, b"")] {
            assert!(read_now(&mut gated).is_none());
            gate.settled.send_replace(Some(number));
            assert_eq!(read_now(&mut gated).unwrap().unwrap(), answer);
        }
    }

    #[tokio::test]
    async fn many_endless_answers_share_one_bound_and_all_of_them_go_on() {
        static HELD: AtomicUsize = AtomicUsize::new(0);
        let (_, _, gate) = connection();
        gate.made.store(1, SeqCst);
        let mut part = vec![0; 1 << 16];
        let mut all = Vec::new();
        for _ in 0..100 {
            let mut gated = Gated::new(tokio::io::repeat(7), gate.clone());
            gated.all_held_bytes = &HELD;
            assert!(unconstrained(gated.read(&mut part)).now_or_never().is_none());
            all.push(gated);
        }
        let held_bytes = HELD.load(SeqCst);
        assert!((ALL_HELD_BYTES_MAX..ALL_HELD_BYTES_MAX + 100 * part.len()).contains(&held_bytes));
        gate.settled.send_replace(Some(1));
        for gated in &mut all {
            assert_eq!(gated.read(&mut part).await.unwrap(), part.len());
        }
        assert_eq!(HELD.load(SeqCst), held_bytes - 100 * part.len(), "none has read ahead");
        drop(all);
        assert_eq!(HELD.load(SeqCst), 0);
    }

    #[tokio::test]
    async fn an_answer_about_a_lost_change_never_arrives() {
        let (mut instance, mut gated, gate) = connection();
        gate.made.store(1, SeqCst);
        instance.write_all(b"done").await.unwrap();
        gate.settled.send_replace(None);
        for _ in 0..2 {
            let error = read_now(&mut gated).unwrap().unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
        }
    }
}
