//! A network that loses, delays and reorders, and that can be cut.
//!
//! The fault model: a call may be lost on the way there or back, and two calls may overtake each
//! other. A stream is TCP's: in order, whole, and broken at any moment. A cut stops everything
//! between two nodes until it heals.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use crate::endpoints::{HeartbeatCall, PreVoteCall, SampleCall, VoteCall};
use crate::history::Sample;
use crate::links::{LinkError, Links, Receiver, Sender, Stream};
use crate::network::append_receiver::serve_appends;
use crate::network::server::Services;
use crate::wire::{WireAppended, encode};
use litefs_py_mesh::{Call, Purpose};

pub struct Net {
    nodes: Mutex<BTreeMap<u64, Weak<Services>>>,
    cuts: Mutex<BTreeSet<(u64, u64)>>,
    rng: Mutex<StdRng>,
    /// The percentage of calls that are lost, and of frames at which a stream breaks.
    pub loss: Mutex<f64>,
    /// The shortest time that a message takes.
    pub latency: Mutex<Duration>,
    /// The next heartbeat to this node that names a previous entry is answered with a conflict.
    pub next_conflict: Mutex<Option<u64>>,
    /// Until this node leaves, no other one is elected by a timer, however slow the machine is.
    pub favourite: Mutex<Option<u64>>,
    /// This node gets heartbeats, but no entries.
    pub starved: Mutex<Option<u64>>,
    /// Leaders find no fork in their followers' samples.
    pub has_empty_samples: Mutex<bool>,
    /// How often each node has called each method.
    pub calls: Mutex<BTreeMap<(u64, u8), usize>>,
}

impl Net {
    pub fn new(seed: u64) -> Arc<Self> {
        Arc::new(Self {
            nodes: Mutex::default(),
            cuts: Mutex::default(),
            rng: Mutex::new(StdRng::seed_from_u64(seed)),
            loss: Mutex::new(0.0),
            latency: Mutex::default(),
            next_conflict: Mutex::default(),
            favourite: Mutex::default(),
            starved: Mutex::default(),
            has_empty_samples: Mutex::default(),
            calls: Mutex::default(),
        })
    }

    pub fn join(&self, id: u64, services: &Arc<Services>) {
        self.nodes.lock().unwrap().insert(id, Arc::downgrade(services));
    }

    pub fn leave(&self, id: u64) {
        self.nodes.lock().unwrap().remove(&id);
        self.favourite.lock().unwrap().take_if(|favourite| *favourite == id);
    }

    /// These nodes are partitioned from all others.
    pub fn cut(&self, side: &[u64], all: &[u64]) {
        let mut cuts = self.cuts.lock().unwrap();
        cuts.clear();
        for a in side {
            for b in all.iter().filter(|b| !side.contains(b)) {
                cuts.extend([(*a, *b), (*b, *a)]);
            }
        }
    }

    fn is_cut(&self, from: u64, to: u64) -> bool {
        self.cuts.lock().unwrap().contains(&(from, to))
    }

    fn is_rival(&self, from: u64, method: u8, request: &[u8]) -> bool {
        let is_campaign = method == PreVoteCall::NUMBER
            || (method == VoteCall::NUMBER && !VoteCall::read_request(request).unwrap().transfer);
        is_campaign && self.favourite.lock().unwrap().is_some_and(|favourite| favourite != from)
    }

    fn replaced_answer(&self, to: u64, method: u8, request: &[u8]) -> Option<Bytes> {
        let can_conflict = method == HeartbeatCall::NUMBER
            && HeartbeatCall::read_request(request).unwrap().previous.is_some();
        if can_conflict && self.next_conflict.lock().unwrap().take_if(|id| *id == to).is_some() {
            return Some(encode(&WireAppended::Conflict));
        }
        if method == SampleCall::NUMBER && *self.has_empty_samples.lock().unwrap() {
            return Some(encode(&Sample { term: 0, committed: None, digests: Vec::new() }));
        }
        None
    }

    fn lost(&self) -> bool {
        let loss = *self.loss.lock().unwrap() / 100.0;
        self.rng.lock().unwrap().random_bool(loss)
    }

    fn delay(&self) -> Duration {
        let mut rng = self.rng.lock().unwrap();
        // Mostly quick, sometimes late.
        let most = if rng.random_bool(0.05) { 30_000 } else { 2_000 };
        *self.latency.lock().unwrap() + Duration::from_micros(rng.random_range(0..most))
    }

    fn node(&self, id: u64) -> Option<Arc<Services>> {
        self.nodes.lock().unwrap().get(&id)?.upgrade()
    }
}

/// One node's access to the network.
pub struct NetLinks {
    pub net: Arc<Net>,
    pub id: u64,
}

fn gone() -> LinkError {
    LinkError { why: "nobody is there".into(), unreachable: true }
}

impl Links for NetLinks {
    fn call(
        &self,
        to: u64,
        method: u8,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, LinkError>> {
        *self.net.calls.lock().unwrap().entry((self.id, method)).or_default() += 1;
        Box::pin(async move {
            let deadline = Instant::now() + timeout;
            let there_and_back = async {
                for lost in [self.net.lost(), self.net.is_cut(self.id, to)] {
                    if lost {
                        std::future::pending::<()>().await;
                    }
                }
                // A call never reaches a later process of the node than the one to which it was sent.
                let called = self.net.node(to).as_ref().map(Arc::downgrade);
                sleep(self.net.delay()).await;
                let is_called = |now: &Arc<Services>| {
                    called.as_ref().is_some_and(|called| called.as_ptr() == Arc::as_ptr(now))
                };
                let services = self.net.node(to).filter(is_called).ok_or_else(gone)?;
                if self.net.is_rival(self.id, method, &request) {
                    return Err(gone());
                }
                if let Some(answer) = self.net.replaced_answer(to, method, &request) {
                    return Ok(answer);
                }
                // It is carried out, whether the caller still waits or not.
                let from = self.id;
                let answer =
                    tokio::spawn(async move { services.answer(from, method, &request).await });
                let answer = answer.await.map_err(|error| LinkError::new(error.to_string()))?;
                if self.net.lost() || self.net.is_cut(to, self.id) {
                    std::future::pending::<()>().await;
                }
                sleep(self.net.delay()).await;
                answer.map_err(|error| LinkError::new(error.to_string()))
            };
            tokio::select! {
                answer = there_and_back => answer,
                () = sleep_until(deadline) => Err(LinkError::new("no answer in time")),
            }
        })
    }

    fn stream(&self, to: u64, purpose: Purpose) -> BoxFuture<'_, Result<Stream, LinkError>> {
        Box::pin(async move {
            if *self.net.starved.lock().unwrap() == Some(to) {
                return Err(gone());
            }
            if self.net.is_cut(self.id, to) {
                sleep(Duration::from_millis(50)).await;
                return Err(gone());
            }
            let services = self.net.node(to).ok_or_else(gone)?;
            let there = pipe(&self.net, self.id, to);
            let here = pipe(&self.net, to, self.id);
            let other = Stream { sender: here.0, receiver: there.1 };
            let from = self.id;
            tokio::spawn(async move {
                match purpose {
                    Purpose::Raft => serve_appends(&services, from, other).await,
                    _ => services.serve_transfer(from, other).await,
                }
            });
            Ok(Stream { sender: there.0, receiver: here.1 })
        })
    }
}

/// A frame and when it arrives.
type Frames = (Instant, Bytes);

struct PipeSender {
    net: Arc<Net>,
    ends: (u64, u64),
    frames: mpsc::UnboundedSender<Frames>,
    last: Instant,
}

struct PipeReceiver {
    net: Arc<Net>,
    ends: (u64, u64),
    frames: mpsc::UnboundedReceiver<Frames>,
    next: Option<Frames>,
}

fn pipe(net: &Arc<Net>, from: u64, to: u64) -> (Box<dyn Sender>, Box<dyn Receiver>) {
    let (sender, frames) = mpsc::unbounded_channel();
    let ends = (from, to);
    let sender = PipeSender { net: Arc::clone(net), ends, frames: sender, last: Instant::now() };
    let receiver = PipeReceiver { net: Arc::clone(net), ends, frames, next: None };
    (Box::new(sender), Box::new(receiver))
}

impl Sender for PipeSender {
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, Result<(), LinkError>> {
        Box::pin(async move {
            if self.net.lost() || self.net.is_cut(self.ends.0, self.ends.1) {
                // The other end sees it break.
                self.frames = mpsc::unbounded_channel().0;
                return Err(LinkError::new("the stream broke"));
            }
            // A frame never arrives before the previous one.
            self.last = self.last.max(Instant::now() + self.net.delay());
            let sent = self.frames.send((self.last, frame));
            sent.map_err(|_| LinkError::new("the other end is gone"))
        })
    }

    fn close(self: Box<Self>) -> BoxFuture<'static, Result<(), LinkError>> {
        Box::pin(async { Ok(()) })
    }
}

impl Receiver for PipeReceiver {
    fn receive(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, LinkError>> {
        Box::pin(async move {
            if self.next.is_none() {
                self.next = self.frames.recv().await;
            }
            let Some((at, _)) = &self.next else { return Ok(None) };
            sleep_until(*at).await;
            if self.net.is_cut(self.ends.0, self.ends.1) {
                return Err(LinkError::new("the stream was cut"));
            }
            Ok(self.next.take().map(|(_, frame)| frame))
        })
    }
}
