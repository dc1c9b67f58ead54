//! The simulated network, and the queue of all timed events.
//!
//! A call may be lost, delayed, duplicated or overtaken by another. A stream behaves like TCP: its data arrives
//! complete and in order, it stalls during a partition, and it may break at any moment. A partition (a *cut*) affects
//! one direction or both.
//!
//! A thread never touches another node's data, because a killed node may have held any lock. Messages go into the
//! queue, and the thread of the *world* (the harness) delivers them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use litefs_py_base::NodeId;
use litefs_py_mesh::Purpose;
use litefs_py_raft::links::{LinkError, Links, Receiver, Sender, Stream};
use tokio::sync::{mpsc, oneshot};

use crate::os::Chance;
use crate::os::threads::{NODES, machine};

/// A stream whose direction is cut for so long is broken.
const BROKEN_AFTER: u64 = 1_500_000_000;
/// TCP's keep-alive ends a connection to a dead machine after this time at the latest (`Purpose::user_timeout`, and
/// `prepare` in src/mesh/connection/socket.rs).
const KEEP_ALIVE_TIMEOUT: u64 = 15_000_000_000;
/// How long the opening of a stream may take.
const OPENS: Duration = Duration::from_millis(600);

/// The machine that runs a copy of a node. It calls others in that node's name, and nobody calls it.
pub const CLONE: usize = 6;

/// The place of the clone on the network.
#[derive(Debug, Default)]
pub struct Twin {
    pub original: usize,
    pub reached: BTreeSet<usize>,
}

/// A machine, and the number of its present start. The numbers rise over all machines, as the time in a boot number does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Life {
    pub node: usize,
    pub life: u64,
}

pub enum Event {
    Request {
        from: Life,
        to: usize,
        method: u8,
        request: Bytes,
        call: u64,
    },
    Answer {
        to: Life,
        from: usize,
        call: u64,
        answer: Result<Bytes, LinkError>,
    },
    Open {
        from: Life,
        to: usize,
        purpose: Purpose,
        stream: u64,
    },
    Frames {
        stream: u64,
        there: bool,
    },
    /// A node learns that the other end of its stream has died.
    Reset {
        to: Life,
        receiver: mpsc::UnboundedSender<Frame>,
    },
    /// An event of the run itself: a fault, a check, or an end.
    Run(crate::run::Do),
}

type Frame = Result<Option<Bytes>, LinkError>;

/// One direction of a stream.
struct Direction {
    to: Life,
    frames: VecDeque<(u64, Option<Bytes>)>,
    last: u64,
    held: Option<u64>,
    /// The frames that a cut holds arrive once in spite of it.
    is_released: bool,
    receiver: Option<mpsc::UnboundedSender<Frame>>,
}

struct Open {
    there: Direction,
    back: Direction,
    /// The stream has broken, and its ends do not know that yet.
    broken: bool,
    /// Notified when the other side has accepted the stream.
    opened: Option<oneshot::Sender<Result<(), LinkError>>>,
}

#[derive(Default, Clone)]
pub struct NetCounts {
    pub lost: u64,
    pub late: u64,
    pub doubled: u64,
    pub broken: u64,
    pub cut: u64,
    pub messages: u64,
}

#[derive(Default)]
pub struct Inner {
    events: BTreeMap<(u64, u64), Event>,
    sequence: u64,
    calls: BTreeMap<u64, oneshot::Sender<Result<Bytes, LinkError>>>,
    streams: BTreeMap<u64, Open>,
    numbers: u64,
    /// Indexed by sender, then by receiver.
    cuts: [[bool; NODES]; NODES],
    /// Whether a node takes its connection to another one for alive.
    pub connections: [[bool; NODES]; NODES],
    pub twin: Twin,
    /// One message in this many is lost. 0 means none.
    pub loses: u64,
    pub doubles: u64,
    pub delays: u64,
    /// The longest ordinary delay, in nanoseconds.
    pub usual: u64,
    pub counts: NetCounts,
}

/// A handle to the network. All clones share one state.
#[derive(Clone, Default)]
pub struct Net(Arc<Mutex<Inner>>);

fn chance() -> &'static mut Chance {
    &mut machine().chances.network
}

impl Inner {
    fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    fn push(&mut self, at: u64, event: Event) {
        self.sequence += 1;
        self.events.insert((at, self.sequence), event);
        machine().world_wakes_by(at);
    }

    fn arrival(&mut self) -> u64 {
        let chance = chance();
        let late = self.delays > 0 && chance.one_in(self.delays);
        self.counts.late += u64::from(late);
        self.counts.messages += 1;
        let most = if late { 150_000_000 } else { self.usual.max(1) };
        machine().now + 50_000 + chance.below(most)
    }

    fn is_lost(&mut self) -> bool {
        let lost = self.loses > 0 && chance().one_in(self.loses);
        self.counts.lost += u64::from(lost);
        lost
    }

    fn is_cut(&self, from: usize, to: usize) -> bool {
        match (from, to) {
            // A node refuses a clone while it is connected to the original, as `is_clone` in src/mesh/shared.rs does.
            (CLONE, other) | (other, CLONE) => {
                !self.twin.reached.contains(&other) || self.connections[other][self.twin.original]
            }
            _ => self.cuts[from][to],
        }
    }
}

impl Net {
    /// Hold the guard only briefly, and wake no thread meanwhile.
    pub fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn at(&self, time: u64, event: Event) {
        self.inner().push(time, event);
    }

    pub fn cut(&self, from: usize, to: usize, is: bool) {
        self.inner().cuts[from][to] = is;
    }

    /// Lets the answers arrive that a cut holds on the streams which `to` has opened. The cut stays.
    pub fn release(&self, from: usize, to: usize) {
        for Open { there, back, .. } in self.inner().streams.values_mut() {
            back.is_released |= (there.to.node, back.to.node) == (from, to) && back.held.is_some();
        }
    }

    /// The node in whose name a machine calls.
    pub fn id_of(&self, node: usize) -> NodeId {
        NodeId(if node == CLONE { self.inner().twin.original } else { node } as u64)
    }

    pub fn heal(&self) {
        self.inner().cuts = Default::default();
    }

    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        self.inner().is_cut(from, to)
    }

    /// Returns an event that is due, or else the time of the next one.
    pub fn due(&self) -> Result<Event, Option<u64>> {
        let mut inner = self.inner();
        match inner.events.first_key_value() {
            Some((&(time, sequence), _)) if time <= machine().now => {
                inner.events.remove(&(time, sequence)).ok_or(None)
            }
            Some((&(time, _), _)) => Err(Some(time)),
            None => Err(None),
        }
    }

    /// Queues the answer to a call.
    pub fn answers(&self, from: usize, to: Life, call: u64, answer: Result<Bytes, LinkError>) {
        let mut inner = self.inner();
        if inner.is_lost() || inner.is_cut(from, to.node) {
            return;
        }
        let at = inner.arrival();
        inner.push(at, Event::Answer { to, from, call, answer });
    }

    /// Returns the channel on which the world delivers the answer to a call.
    pub fn caller(&self, call: u64) -> Option<oneshot::Sender<Result<Bytes, LinkError>>> {
        self.inner().calls.remove(&call)
    }

    /// The other side's half of a stream, and whoever waits for its opening.
    #[allow(clippy::type_complexity)]
    pub fn accepts(
        &self,
        stream: u64,
        to: Life,
    ) -> Option<(Stream, oneshot::Sender<Result<(), LinkError>>)> {
        let mut inner = self.inner();
        let open = inner.streams.get_mut(&stream)?;
        let (sender, frames) = mpsc::unbounded_channel();
        open.there.to = to;
        open.there.receiver = Some(sender);
        let opened = open.opened.take()?;
        let other = Stream {
            sender: Box::new(Half { net: self.clone(), stream, there: false }),
            receiver: Box::new(Frames(frames)),
        };
        Some((other, opened))
    }

    pub fn refuses(&self, stream: u64) -> Option<oneshot::Sender<Result<(), LinkError>>> {
        self.inner().streams.get_mut(&stream)?.opened.take()
    }

    /// Returns the frames of a stream that are due, for the world to deliver.
    pub fn frames(&self, stream: u64, there: bool) -> Vec<(mpsc::UnboundedSender<Frame>, Frame)> {
        let mut inner = self.inner();
        let now = machine().now;
        let mut out = Vec::new();
        let Some(open) = inner.streams.get(&stream) else { return out };
        if open.broken {
            drop(inner);
            return self.breaks(stream);
        }
        let (from, to) = if there {
            (open.back.to.node, open.there.to.node)
        } else {
            (open.there.to.node, open.back.to.node)
        };
        let cut = inner.is_cut(from, to);
        let Some(open) = inner.streams.get_mut(&stream) else { return out };
        let direction = if there { &mut open.there } else { &mut open.back };
        if !std::mem::take(&mut direction.is_released) && cut {
            let since = *direction.held.get_or_insert(now);
            if now - since > BROKEN_AFTER {
                drop(inner);
                return self.breaks(stream);
            }
            inner.push(now + 10_000_000, Event::Frames { stream, there });
            return out;
        }
        direction.held = None;
        while let Some((at, _)) = direction.frames.front()
            && *at <= now
        {
            let Some((_, frame)) = direction.frames.pop_front() else { break };
            if let Some(receiver) = &direction.receiver {
                out.push((receiver.clone(), Ok(frame)));
            }
        }
        if let Some((at, _)) = direction.frames.front() {
            let at = *at;
            inner.push(at, Event::Frames { stream, there });
        }
        out
    }

    /// The nodes at the two ends of a stream.
    pub fn ends(&self, stream: u64) -> Option<(usize, usize)> {
        let inner = self.inner();
        let open = inner.streams.get(&stream)?;
        Some((open.there.to.node, open.back.to.node))
    }

    /// Breaks a stream at both ends.
    pub fn breaks(&self, stream: u64) -> Vec<(mpsc::UnboundedSender<Frame>, Frame)> {
        let mut inner = self.inner();
        let Some(open) = inner.streams.remove(&stream) else { return Vec::new() };
        inner.counts.broken += 1;
        let broken = || Err(LinkError::new("the stream broke"));
        let ends = [open.there, open.back].into_iter().filter_map(|end| end.receiver);
        ends.map(|receiver| (receiver, broken())).collect()
    }

    /// Ends all streams of a dead node. The other nodes notice that at once, unless its machine has lost its power.
    pub fn gone(&self, node: usize, power: bool) {
        let noticed = machine().now + if power { KEEP_ALIVE_TIMEOUT } else { 0 };
        let mut inner = self.inner();
        let streams: Vec<u64> = inner
            .streams
            .iter()
            .filter(|(_, open)| open.there.to.node == node || open.back.to.node == node)
            .map(|(stream, _)| *stream)
            .collect();
        for stream in streams {
            let Some(open) = inner.streams.remove(&stream) else { continue };
            for end in [open.there, open.back] {
                match end.receiver {
                    Some(receiver) if end.to.node == node => std::mem::forget(receiver),
                    Some(receiver) => inner.push(noticed, Event::Reset { to: end.to, receiver }),
                    None => {}
                }
            }
            std::mem::forget(open.opened);
        }
    }
}

/// One node's access to the network.
pub struct NetLinks {
    pub net: Net,
    pub me: Life,
}

impl Links for NetLinks {
    fn call(
        &self,
        to: u64,
        method: u8,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, LinkError>> {
        // Raft asks by this method for a sample of a follower's history. The bytes are an empty one.
        if method == 7 && crate::is_without("samples") {
            return Box::pin(async { Ok(Bytes::from_static(&[1, 0, 0, 0])) });
        }
        let to = to as usize;
        let (sender, receiver) = oneshot::channel();
        let call = {
            let mut inner = self.net.inner();
            let call = inner.number();
            inner.calls.insert(call, sender);
            let doubled = inner.doubles > 0 && chance().one_in(inner.doubles);
            inner.counts.doubled += u64::from(doubled);
            for _ in 0..=u8::from(doubled) {
                if inner.is_lost() {
                    continue;
                }
                let at = inner.arrival();
                let from = self.me;
                let request = request.clone();
                inner.push(at, Event::Request { from, to, method, request, call });
            }
            call
        };
        Box::pin(async move {
            let answer = tokio::time::timeout(timeout, receiver).await;
            self.net.inner().calls.remove(&call);
            match answer {
                Ok(Ok(answer)) => answer,
                Ok(Err(_)) => Err(LinkError::new("the call was forgotten")),
                Err(_) => Err(LinkError::new("no answer in time")),
            }
        })
    }

    fn reaches(&self, node: u64) -> bool {
        let inner = self.net.inner();
        match (self.me.node, node as usize) {
            (CLONE, other) => !inner.is_cut(CLONE, other),
            (me, other) => other >= NODES || inner.connections[me][other],
        }
    }

    fn stream(&self, to: u64, purpose: Purpose) -> BoxFuture<'_, Result<Stream, LinkError>> {
        let to = to as usize;
        Box::pin(async move {
            let (opened, opens) = oneshot::channel();
            let (sender, frames) = mpsc::unbounded_channel();
            let direction = |to: Life, receiver| Direction {
                to,
                frames: VecDeque::new(),
                last: 0,
                held: None,
                is_released: false,
                receiver,
            };
            let stream = {
                let mut inner = self.net.inner();
                let stream = inner.number();
                let there = direction(Life { node: to, life: 0 }, None);
                let back = direction(self.me, Some(sender));
                inner
                    .streams
                    .insert(stream, Open { there, back, broken: false, opened: Some(opened) });
                let at = inner.arrival();
                inner.push(at, Event::Open { from: self.me, to, purpose, stream });
                stream
            };
            match tokio::time::timeout(OPENS, opens).await {
                Ok(Ok(Ok(()))) => Ok(Stream {
                    sender: Box::new(Half { net: self.net.clone(), stream, there: true }),
                    receiver: Box::new(Frames(frames)),
                }),
                Ok(Ok(Err(error))) => Err(error),
                _ => {
                    self.net.forget(stream);
                    Err(LinkError { why: "cannot connect".into(), unreachable: true })
                }
            }
        })
    }
}

impl Net {
    /// Removes a stream whose opener has given up.
    fn forget(&self, stream: u64) {
        let open = self.inner().streams.remove(&stream);
        if let Some(Open { there, back, opened, .. }) = open {
            // The other side's channel belongs to another node, so this thread must not drop it.
            std::mem::forget(there);
            drop((back, opened));
        }
    }
}

/// The sending end of a stream. `there` is true on the side that opened it.
struct Half {
    net: Net,
    stream: u64,
    there: bool,
}

impl Half {
    fn put(&self, frame: Option<Bytes>) -> Result<(), LinkError> {
        let mut inner = self.net.inner();
        let breaks = inner.loses > 0 && chance().one_in(inner.loses * 4);
        let arrival = inner.arrival();
        let stream = self.stream;
        let there = self.there;
        let Some(open) = inner.streams.get_mut(&stream) else {
            return Err(LinkError::new("the stream is broken"));
        };
        let direction = if there { &mut open.there } else { &mut open.back };
        if breaks {
            // The world tells both ends.
            open.broken = true;
            inner.push(arrival, Event::Frames { stream, there });
            return Err(LinkError::new("the stream broke"));
        }
        // A frame never arrives before the previous one.
        direction.last = direction.last.max(arrival);
        let at = direction.last;
        let first = direction.frames.is_empty();
        direction.frames.push_back((at, frame));
        if first {
            inner.push(at, Event::Frames { stream, there });
        }
        Ok(())
    }
}

impl Sender for Half {
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, Result<(), LinkError>> {
        let sent = self.put(Some(frame));
        Box::pin(async move { sent })
    }

    fn close(self: Box<Self>) -> BoxFuture<'static, Result<(), LinkError>> {
        let closed = self.put(None);
        Box::pin(async move { closed })
    }
}

impl Drop for Half {
    fn drop(&mut self) {
        // Unless the stream has broken, the other side sees its end after the last frame.
        let _ended = self.put(None);
    }
}

struct Frames(mpsc::UnboundedReceiver<Frame>);

impl Receiver for Frames {
    fn receive(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, LinkError>> {
        Box::pin(async move { self.0.recv().await.unwrap_or(Ok(None)) })
    }
}
