//! The TCP proxy between a client and an *instance*, the running processes of a supervised application.
//!
//! [`relay`] copies bytes in both directions between two [`Side`]s. If the instance runs on another machine, each of
//! the two machines has a relay, and one side of each is a tunnel:
//!
//! ```text
//! client --TCP--> relay ==tunnel==> relay --TCP--> instance
//! ```
//!
//! The bytes pass unchanged, with one exception: while the instance is about to stop, each HTTP answer gets the header
//! `Connection: close`, so that the client sends its next request on a new connection.
//!
//! # How a connection ends
//!
//! A connection belongs to one *epoch*, the period in which one machine has the right to run the application. When the
//! epoch ends, as in a failover, the client must not be left waiting for a frozen machine.
//!
//! | Event | The client gets | The instance gets |
//! |---|---|---|
//! | The client sends EOF | Further answers | EOF |
//! | The instance sends EOF | EOF | Further requests |
//! | The client resets | | A reset |
//! | The instance resets, or exceeds [`LATE_BYTES_MAX`] | A reset | A reset |
//! | The epoch ends | The answers that are on their way, then an orderly close | No more bytes, then a reset |
//!
//! A side that has already got an EOF is not reset. After one side's EOF, the connection is over when the other side
//! has sent EOF too, or the first one is gone altogether.

mod side;

use std::io;
use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::open_requests::RequestTracker;
use side::{Chunk, Reader, SideState, Writer};
pub use side::{Side, Stream};

/// The time of waiting that each byte from the instance adds to the [`WaitBudget`].
const WAIT_PER_BYTE: Duration = Duration::from_micros(50);
/// The most waiting time that a connection can save up.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The limit for *late* bytes, which the instance sends after its epoch has ended or its client has stopped reading.
/// Buffers cannot hold more than this, so the instance must still be producing them, and the connection is reset.
const LATE_BYTES_MAX: usize = 64 << 20;

/// Decides how long to wait for the instance's next bytes once its epoch has ended.
///
/// Answers may then still be in buffers along the way, and should reach the client. So each byte from the instance
/// earns some time of waiting for more, and each wait uses that time up. An idle connection therefore ends at once, and
/// a busy one when its bytes stop flowing.
#[derive(Default)]
struct WaitBudget(Duration);

impl WaitBudget {
    /// The deadline of a read that begins now.
    fn deadline(&self) -> Instant {
        Instant::now() + self.0
    }

    /// Accounts for a read with this `deadline`, which has just returned `len` bytes.
    fn note_read(&mut self, deadline: Instant, len: usize) {
        let unused = deadline.saturating_duration_since(Instant::now());
        self.0 = (unused + WAIT_PER_BYTE * len as u32).min(WAIT_MAX);
    }
}

/// Relays one connection until it is over, and then closes both sides.
///
/// `until_epoch_ends` has to complete when the instance's epoch ends. The relay on the instance's own machine has a
/// `tracker`, to which it reports requests and answers, so that an orderly stop of the instance can wait for those that
/// are open.
pub async fn relay(
    client: Side,
    instance: Side,
    tracker: Option<RequestTracker>,
    until_epoch_ends: impl Future<Output = ()>,
) {
    let connection = Connection::default();
    let mut relaying = pin!(connection.copy_and_close(client, instance, tracker));
    tokio::select! {
        () = &mut relaying => return,
        () = until_epoch_ends => {}
    }
    // The epoch has ended first. Cut off the requests, and let the remaining answers reach the client.
    connection.epoch_ended.cancel();
    connection.instance_state.write_closed.cancel();
    relaying.await;
}

/// The state that the two directions of one connection share.
#[derive(Default)]
struct Connection {
    epoch_ended: CancellationToken,
    client_state: SideState,
    instance_state: SideState,
}

impl Connection {
    async fn copy_and_close(
        &self,
        mut client: Side,
        mut instance: Side,
        tracker: Option<RequestTracker>,
    ) {
        // Each direction returns only when the whole connection is over, so the first one to return ends both.
        let outcome = {
            let (from_client, to_client) = client.split(&self.client_state);
            let (from_instance, to_instance) = instance.split(&self.instance_state);
            tokio::select! {
                outcome = self.pass_requests(from_client, to_instance, tracker.as_ref()) => outcome,
                outcome = self.pass_answers(from_instance, to_client, tracker.as_ref()) => outcome,
            }
        };
        drop(tracker);

        let resets_instance = !self.instance_state.was_sent_eof();
        let resets_client = outcome.is_err() && !self.client_state.was_sent_eof();
        let close_instance = async {
            // The instance's machine may be frozen, so do not wait for it beyond its epoch.
            tokio::select! {
                biased;
                () = instance.close(resets_instance) => {}
                () = self.epoch_ended.cancelled() => {}
            }
        };
        tokio::join!(client.close(resets_client), close_instance);
    }

    /// Copies from the client to the instance, and discards the bytes once the epoch has ended. Fails if the client
    /// resets the connection.
    async fn pass_requests(
        &self,
        mut client: Reader<'_>,
        mut instance: Writer<'_>,
        tracker: Option<&RequestTracker>,
    ) -> io::Result<()> {
        let mut chunk = Chunk::for_reading();
        while client.read(&mut chunk).await? > 0 {
            if !self.epoch_ended.is_cancelled() {
                if let Some(tracker) = tracker {
                    tracker.note_request(chunk.data());
                }
                instance.forward(&mut chunk).await;
            }
        }
        if self.epoch_ended.is_cancelled() {
            // The client's last bytes may have been discarded. An EOF would make the instance take the truncated request
            // for a complete one, so none is forwarded.
            client.until_gone().await;
        } else {
            half_close(&mut client, &mut instance).await;
        }
        Ok(())
    }

    /// Copies from the instance to the client. Once the epoch has ended, it stops when the [`WaitBudget`] is used up.
    /// Fails if the instance resets the connection, or exceeds [`LATE_BYTES_MAX`].
    async fn pass_answers(
        &self,
        mut instance: Reader<'_>,
        mut client: Writer<'_>,
        tracker: Option<&RequestTracker>,
    ) -> io::Result<()> {
        let mut chunk = Chunk::for_reading();
        let mut wait_budget = WaitBudget::default();
        let mut late_bytes = 0;
        while late_bytes < LATE_BYTES_MAX {
            let deadline = wait_budget.deadline();
            let timed_out = async {
                self.epoch_ended.cancelled().await;
                sleep_until(deadline).await;
            };
            let len = tokio::select! {
                biased;
                len = instance.read(&mut chunk) => len?,
                () = timed_out => return Ok(()),
            };
            if len == 0 {
                if let Some(tracker) = tracker {
                    tracker.note_end();
                }
                half_close(&mut instance, &mut client).await;
                return Ok(());
            }
            wait_budget.note_read(deadline, len);
            if self.epoch_ended.is_cancelled() || self.client_state.write_closed.is_cancelled() {
                late_bytes += len;
            }
            // The tracker returns a length only for the head of an HTTP answer, while the instance is about to stop.
            match tracker.and_then(|tracker| tracker.note_answer(chunk.data())) {
                Some(status_line_len) => {
                    forward_with_connection_close(&mut client, chunk.data(), status_line_len).await;
                }
                None => client.forward(&mut chunk).await,
            }
        }
        Err(io::ErrorKind::ConnectionAborted.into())
    }
}

/// Forwards the EOF of `source` to `target`. Returning would end the opposite direction too, so unless that has ended
/// already, this waits until `source` is gone: a write to it has failed, or its tunnel has closed.
async fn half_close(source: &mut Reader<'_>, target: &mut Writer<'_>) {
    target.forward_eof().await;
    if !source.state.was_sent_eof() {
        source.until_gone().await;
    }
}

/// Forwards the beginning of an HTTP answer, and inserts `Connection: close` after its status line.
async fn forward_with_connection_close(
    client: &mut Writer<'_>,
    answer: &[u8],
    status_line_len: usize,
) {
    // `rest` is never empty, which would send EOF: the tracker recognises an answer only by its complete head.
    let (status_line, rest) = answer.split_at(status_line_len);
    for part in [status_line, b"Connection: close\r\n", rest] {
        client.forward(&mut Chunk::copied_from(part)).await;
    }
}
