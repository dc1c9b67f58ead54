//! Delivers messages to the nodes that are running and not partitioned.

use std::sync::Arc;

use litefs_py_base::DatabaseName;
use litefs_py_commit::WRITE_METHOD;
use litefs_py_raft::links::LinkError;
use tracing::info;

use super::{MILLI, Status, World};
use crate::app::{COUNTS, add};
use crate::grants::{self, Request};
use crate::net::{CLONE, Event, Life};
use crate::os::threads::machine;
use crate::witness;

impl World {
    pub(super) fn event(&mut self, event: Event) {
        let later = machine().now + 20 * MILLI;
        let net = self.sim.net.clone();
        match event {
            Event::Run(what) => self.act(what),
            Event::Request { from, to: witness::ADDRESS, request, call, .. }
                if self.sim.plan.has_witness =>
            {
                self.ask_witness(from, request, call);
            }
            Event::Request { from, .. } if from.node == CLONE && !self.is_alive(from) => {}
            Event::Request { to, .. } | Event::Open { to, .. } if self.is_paused(to) => {
                net.at(later, event);
            }
            Event::Answer { to, .. } | Event::Reset { to, .. } if self.is_paused(to.node) => {
                net.at(later, event);
            }
            Event::Reset { to, receiver } if self.is_alive(to) => {
                let _gone = receiver.send(Err(LinkError::new("the other end is gone")));
            }
            Event::Reset { receiver, .. } => std::mem::forget(receiver),
            Event::Request { from, to, method, request, call } => {
                if net.is_cut(from.node, to) {
                    net.inner().counts.cut += 1;
                    return;
                }
                let Some(up) = self.up(to) else {
                    if self.lives[to] > 0 && self.status[to] == Status::Down {
                        let why = "nobody is there".to_owned();
                        let error = Err(LinkError { why, unreachable: true });
                        net.answers(to, from, call, error);
                    }
                    return;
                };
                let id = net.id_of(from.node);
                if from.node == CLONE {
                    add(&COUNTS.clone_calls);
                    // Its requests end the locks of its original.
                    self.sim.ledger.lock().unwrap().gives_up(CLONE);
                }
                let calls = Arc::clone(&up.calls);
                let asked = (method == WRITE_METHOD).then(|| grants::request(&request)).flatten();
                if let Some(asked) = &asked {
                    info!("n{} to n{to}: {asked:?}", from.node);
                }
                match &asked {
                    Some(Request::Unlock { term, database, ticket }) => {
                        self.released(*term, database, from.node, grants::number(*ticket));
                    }
                    // A new request releases what the node held with an older ticket.
                    Some(Request::Lock { term, database, ticket }) => {
                        self.released(*term, database, from.node, grants::number(*ticket) - 1);
                    }
                    _ => {}
                }
                let sim = Arc::clone(&self.sim);
                up.runtime.spawn(async move {
                    let answer = calls.call(id, method, request).await;
                    if let (Some(Request::Lock { term, database, ticket }), Ok(answer)) =
                        (asked, &answer)
                        && grants::is_granted(answer)
                    {
                        let name = database.as_str();
                        let ticket = grants::number(ticket);
                        sim.ledger.lock().unwrap().granted(term, name, from.node, ticket);
                    }
                    let answer = answer.map_err(|error| LinkError::new(error.to_string()));
                    net.answers(to, from, call, answer);
                });
            }
            Event::Answer { to, from, call, answer } => {
                let sender = net.caller(call);
                let alive = self.is_alive(to);
                match sender {
                    Some(sender) if alive && !net.is_cut(from, to.node) => {
                        let _gone = sender.send(answer);
                    }
                    Some(sender) if !alive => std::mem::forget(sender),
                    Some(sender) => drop(sender),
                    None => {}
                }
            }
            Event::Open { from, to, purpose, stream } => {
                if net.is_cut(from.node, to) || net.is_cut(to, from.node) {
                    return;
                }
                if !self.is_alive(from) {
                    return;
                }
                if self.is_paused(from.node) {
                    return net.at(later, Event::Open { from, to, purpose, stream });
                }
                let Some(up) = self.up(to) else {
                    if let Some(opened) = net.refuses(stream) {
                        let why = "nobody is there".to_owned();
                        let _gone = opened.send(Err(LinkError { why, unreachable: true }));
                    }
                    return;
                };
                let Some((other, opened)) = net.accepts(stream, up.life) else { return };
                let calls = Arc::clone(&up.calls);
                let id = net.id_of(from.node);
                up.runtime.spawn(async move { calls.stream(id, purpose, other).await });
                let _gone = opened.send(Ok(()));
            }
            Event::Frames { stream, there } => {
                if let Some(ends) = net.ends(stream)
                    && (self.is_paused(ends.0) || self.is_paused(ends.1))
                {
                    return net.at(later, Event::Frames { stream, there });
                }
                let mut gone = false;
                for (receiver, frame) in net.frames(stream, there) {
                    gone |= receiver.send(frame).is_err();
                }
                if gone {
                    for (receiver, frame) in net.breaks(stream) {
                        let _gone = receiver.send(frame);
                    }
                }
            }
        }
    }

    pub(super) fn is_alive(&self, life: Life) -> bool {
        self.lives[life.node] == life.life && self.status[life.node] == Status::Runs
    }

    fn released(&self, term: u64, database: &DatabaseName, node: usize, ticket: u64) {
        self.sim.ledger.lock().unwrap().released(term, database.as_str(), node, ticket);
    }
}
