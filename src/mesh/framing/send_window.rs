//! Slows the transfer of bulk data, such as snapshots, so that it does not delay Raft's heartbeats and commits on the
//! same link. The sender of such a connection calls [`SendWindow::reserve`] before each write.
//!
//! TCP sends ever faster until a router's queue overflows. All other packets then wait in that queue, or are dropped.
//! So a bulk connection limits its unacknowledged bytes, and lowers that limit while its round trip exceeds the
//! shortest one by more than [`QUEUE_DELAY_MAX`]. That is the idea of LEDBAT (RFC 6817). The kernel measures the round
//! trip, so a busy machine does not look like a full queue.
//!
//! `unsafe` is needed for `TCP_INFO`, which rustix does not offer.
#![allow(unsafe_code)]

use std::os::fd::RawFd;
use std::time::{Duration, Instant};

/// How much longer than the shortest round trip the present one may be.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(50);

/// The largest window. It is more than the kernel's send buffer takes by default (`tcp_wmem` in tcp(7)).
const BYTES_MAX: usize = 16 << 20;

/// The *credit* is how much may be written before the kernel is asked again. A writer waits for at least one TLS
/// record's worth of credit, unless it has less to write.
const CREDIT_BYTES_MIN: usize = 16 << 10;
/// The most credit that is given at once.
const CREDIT_BYTES_MAX: usize = 256 << 10;

/// The beginning of `struct tcp_info` (linux/tcp.h), as Linux has it since 4.19. The arrays skip the fields that are
/// not needed. An older kernel leaves the last fields 0, so no bytes seem to be pending, and nothing is limited.
#[repr(C)]
#[derive(Default)]
struct TcpInfo {
    _before_rtt: [u32; 17],
    rtt_us: u32,
    _before_acked: [u64; 6],
    bytes_acked: u64,
    _before_notsent: [u64; 2],
    notsent_bytes: u32,
    min_rtt_us: u32,
    _before_sent: [u64; 6],
    bytes_sent: u64,
    bytes_retrans: u64,
}

impl TcpInfo {
    /// Asks the kernel about a socket. If that fails, all fields are 0.
    fn read(socket: RawFd) -> Self {
        let mut info = Self::default();
        let mut len = size_of::<Self>() as libc::socklen_t;
        let place = (&raw mut info).cast();
        // SAFETY: the kernel writes at most `len` bytes, and any bytes are a valid `TcpInfo`.
        unsafe { libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, place, &raw mut len) };
        info
    }

    fn rtt(&self) -> Duration {
        Duration::from_micros(self.rtt_us.into())
    }

    /// What has been written to the socket, and not acknowledged yet.
    fn pending_bytes(&self) -> usize {
        // `bytes_sent` counts retransmissions too, so they are subtracted below.
        let written = self.bytes_sent + u64::from(self.notsent_bytes);
        written.saturating_sub(self.bytes_retrans + self.bytes_acked) as usize
    }
}

/// The limit on the unacknowledged bytes of one TCP connection, which adapts to the queueing delay.
#[derive(Debug)]
pub struct SendWindow {
    /// The socket, which the window's owner keeps open.
    socket: RawFd,
    bytes_min: usize,
    /// The present size of the window.
    bytes: usize,
    /// How much may be written before the kernel is asked again.
    credit_bytes: usize,
    /// When the window was last adjusted, and how much had been acknowledged by then.
    adjusted: Instant,
    acked_bytes: u64,
}

impl SendWindow {
    /// Creates a window that never falls below `bytes_min`, so that a transfer continues when other traffic fills the
    /// queue.
    pub fn new(socket: RawFd, bytes_min: usize) -> Self {
        let adjusted = Instant::now();
        Self { socket, bytes_min, bytes: bytes_min, credit_bytes: 0, adjusted, acked_bytes: 0 }
    }

    /// Waits until some of `wanted_bytes` may be written, and returns how many.
    pub async fn reserve(&mut self, wanted_bytes: usize) -> usize {
        let needed_bytes = wanted_bytes.min(CREDIT_BYTES_MIN);
        while self.credit_bytes < needed_bytes {
            let info = TcpInfo::read(self.socket);
            self.adjust(&info, Instant::now());
            if self.credit_bytes < needed_bytes {
                // The kernel has no event for an acknowledgement.
                tokio::time::sleep((info.rtt() / 8).max(Duration::from_millis(1))).await;
            }
        }
        let bytes = wanted_bytes.min(self.credit_bytes);
        self.credit_bytes -= bytes;
        bytes
    }

    /// Resizes the window if that is due, and computes the new credit.
    ///
    /// The target is a round trip of the shortest one plus [`QUEUE_DELAY_MAX`]. The window is multiplied by the ratio
    /// of the target to the measured round trip, but by no less than 0.5 and no more than 1.5.
    fn adjust(&mut self, info: &TcpInfo, now: Instant) {
        let rtt = info.rtt();
        let pending_bytes = info.pending_bytes();
        let target = Duration::from_micros(info.min_rtt_us.into()) + QUEUE_DELAY_MAX;
        let (is_due, base_bytes) = if rtt > target {
            // Shrink, at most once in each round trip. Start from the bytes that are really in flight, if those are
            // fewer than the window, because shrinking an unused part of the window would have no effect.
            (now - self.adjusted >= rtt, self.bytes.min(pending_bytes))
        } else {
            // Grow, but only when a whole window has been acknowledged since the last step. The round trip shows the
            // effect of a step no sooner.
            (info.bytes_acked >= self.acked_bytes + self.bytes as u64, self.bytes)
        };
        if is_due {
            let percent = (target.as_micros() * 100 / rtt.as_micros().max(1)).clamp(50, 150);
            self.bytes = (base_bytes * percent as usize / 100).clamp(self.bytes_min, BYTES_MAX);
            self.adjusted = now;
            self.acked_bytes = info.bytes_acked;
        }
        self.credit_bytes = self.bytes.saturating_sub(pending_bytes).min(CREDIT_BYTES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsRawFd;

    use super::*;

    /// Simulates 50 round trips on a link whose queue has no limit. Returns the last round trip's time, and the window.
    fn settled_rtt_ms(bytes_per_ms: u64, min_rtt_ms: u64) -> (u64, usize) {
        let mut window = SendWindow::new(-1, 32 << 10);
        let mut now = Instant::now();
        let mut rtt_ms = 0;
        let mut bytes_acked = 0;
        for _ in 0..50 {
            let bytes = window.bytes as u64;
            rtt_ms = min_rtt_ms.max(bytes / bytes_per_ms);
            bytes_acked += bytes;
            now += Duration::from_millis(rtt_ms);
            let [rtt_us, min_rtt_us] = [rtt_ms, min_rtt_ms].map(|ms| ms as u32 * 1000);
            let bytes_sent = bytes_acked + bytes;
            let info =
                TcpInfo { rtt_us, bytes_acked, min_rtt_us, bytes_sent, ..TcpInfo::default() };
            window.adjust(&info, now);
        }
        (rtt_ms, window.bytes)
    }

    #[test]
    fn the_window_fills_the_link_and_keeps_its_queue_short() {
        for (bytes_per_ms, min_rtt_ms) in [(2_500, 1), (125_000, 1), (12_500, 300)] {
            let (rtt_ms, _) = settled_rtt_ms(bytes_per_ms, min_rtt_ms);
            assert!((40..=55).contains(&(rtt_ms - min_rtt_ms)), "{rtt_ms} ms");
        }
        assert_eq!(settled_rtt_ms(100, 1).1, 32 << 10, "on a very slow link it still sends");
    }

    #[test]
    fn the_window_does_not_grow_without_acknowledgements() {
        let mut window = SendWindow::new(-1, 32 << 10);
        let info = TcpInfo { rtt_us: 100, bytes_sent: 32 << 10, ..TcpInfo::default() };
        window.adjust(&info, Instant::now() + Duration::from_secs(1));
        assert_eq!(window.credit_bytes, 0);
    }

    #[test]
    fn the_kernel_reports_the_bytes_that_nobody_reads() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        assert_eq!(TcpInfo::read(socket.as_raw_fd()).pending_bytes(), 0);
        socket.set_nonblocking(true).unwrap();
        let written: usize = std::iter::from_fn(|| socket.write(&[0; 4096]).ok()).sum();
        let info = TcpInfo::read(socket.as_raw_fd());
        assert!((1..written).contains(&info.pending_bytes()));
        assert!((1..=info.rtt_us).contains(&info.min_rtt_us));
    }
}
