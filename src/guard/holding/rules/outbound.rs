//! The nftables chains that keep an application from connecting to anything but itself and a name server.
//!
//! They apply while a new release has not passed its first health check, so that it cannot fetch work, and a failed
//! update can be rolled back without a loss.
//!
//! The chains drop the peer's *answer* (the SYN-ACK of TCP, or any UDP packet) and not the request, because `sendto(2)`
//! would fail for a dropped request. Four chains pick the answers that go to the application, and let all others pass.
//! The fifth, `answers`, accepts those that also come from the application, and drops and counts the rest:
//!
//! ```text
//! answers_input   (to the application's programs) ---------------------+
//! answers_output  (from this machine) ---+                             +--> answers (judges the source)
//! answers_forward (from elsewhere) ------+--> answers_to_containers ---+
//! ```
//!
//! For example, a container connects to a mail server on another machine. The SYN leaves. The SYN-ACK passes
//! `answers_forward` and `answers_to_containers`, and `answers` drops it, so the connection is never established.
//!
//! [`Rules`] has all that decides the content of one application's tables, and [`Rules::outbound_chains`] turns these
//! of its fields into text for `nft`:
//!
//! - `admitted_cgroups` are the control groups of the application and of its *guard*, the process that supervises it.
//!   Their programs are called *admitted*, and count as the application here. `docker_cgroup` is that of Docker.
//! - `closed_ports` are the application's ports on this machine.
//! - `containers` has a Compose project's [`Addresses`]. `of_project` has its own containers, and `of_others` the
//!   gateways and other projects' containers. `subnets` has its whole networks, so an address that is only there has no
//!   known owner yet.

use super::{FIRST_PACKET, Rules, SENT_BY_ADMITTED, chain, for_addresses, sockets_of};
use crate::holding::networks::Addresses;
use crate::observation::{Port, Protocol};

/// These match the answer that accepts a TCP connection, and any UDP packet, except from the port of DNS.
const ANSWER_MATCHES: [&str; 2] =
    ["tcp flags & (syn | ack) == syn | ack tcp sport != 53", "udp sport != 53"];

/// The verdict for an answer that is known to come from outside the application.
const COUNT_AND_DROP: &str = "counter drop";

/// The chain that judges an answer to the application by its source. Its counters have the dropped answers.
pub const ANSWERS_CHAIN: &str = "answers";

/// The bit of a connection's mark (`ct mark`) which says that an admitted program is the server.
const SERVED_BY_ADMITTED: u32 = 1 << 27;

/// The priority of the base chains. It puts them after NAT has translated an answer's source back, at priority 100.
/// Only then can the answer's socket be found.
const PRIORITY: i32 = 150;

/// The family of the table that the chains are for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Family {
    Inet,
    /// It sees only packets between containers, so it has no rules about the machine's programs.
    Bridge,
}

/// A base chain at the netfilter hook with this name.
fn base_chain(name: &str, rules: &[String]) -> String {
    let head = format!("type filter hook {name} priority {PRIORITY}; policy accept;");
    chain(&format!("answers_{name}"), &[&[head], rules].concat())
}

/// One rule for each of the [`ANSWER_MATCHES`], which goes on with `rest`.
fn for_answers(rest: &str) -> Vec<String> {
    ANSWER_MATCHES.iter().map(|answer| format!("{answer} {rest}")).collect()
}

impl Rules {
    /// All chains of this file for one table.
    pub(super) fn outbound_chains(&self, family: Family) -> String {
        if !self.blocks_outbound {
            // The guard lists this chain to check that the table is still there, so it has to exist.
            return chain(ANSWERS_CHAIN, &[]);
        }
        let mut chains = self.answers_chain(family)
            + &self.answers_to_containers_chain(family)
            + &base_chain("forward", &for_answers("jump answers_to_containers"));
        if family == Family::Inet {
            chains += &self.answers_input_chain();
            chains += &self.answers_output_chain();
        }
        chains
    }

    /// Picks the answers to the admitted programs. A UDP packet from another admitted program is accepted at once. It
    /// is recognised by the packet mark [`SENT_BY_ADMITTED`], which the chains for inbound traffic have set.
    fn answers_input_chain(&self) -> String {
        let mut input =
            vec![format!("meta mark & {SENT_BY_ADMITTED} != 0 meta l4proto udp accept")];
        for sockets in self.admitted_cgroups.iter().map(sockets_of) {
            // `answers` has to accept the SYN-ACK of an admitted listener, but that packet has no socket that a rule
            // could recognise (`nft_sock_get_eval_cgroupv2` in Linux). So the connection is marked earlier, when its
            // SYN (`FIRST_PACKET`) arrives at the listener.
            input.push(format!(
                "{FIRST_PACKET} {sockets} ct mark set ct mark | {SERVED_BY_ADMITTED}"
            ));
            input.extend(for_answers(&format!("{sockets} goto {ANSWERS_CHAIN}")));
        }
        base_chain("input", &input)
    }

    /// Picks the answers from this machine's programs to containers. Those of the admitted programs and of Docker are
    /// accepted.
    fn answers_output_chain(&self) -> String {
        let senders = self.admitted_cgroups.iter().chain(&self.docker_cgroup);
        let mut output: Vec<_> =
            senders.map(|group| format!("{} accept", sockets_of(group))).collect();
        output.extend(for_answers("jump answers_to_containers"));
        base_chain("output", &output)
    }

    /// Picks the answers whose destination is one of the project's containers.
    fn answers_to_containers_chain(&self, family: Family) -> String {
        let Addresses { subnets, of_others, of_project, .. } = &self.containers;
        let mut rules = [
            for_addresses("daddr", of_project, &format!("goto {ANSWERS_CHAIN}")),
            for_addresses("daddr", of_others, "accept"),
            // The container of this address is not known yet. The peer repeats the answer, and the next version of the
            // rules decides about it.
            for_addresses("daddr", subnets, "drop"),
        ]
        .concat();
        // Docker creates a missing network just before it starts the containers. Until its subnet is known, any new
        // bridge may be that network, so the answers from an old interface to a new bridge are dropped. An interface is
        // new if its index is above `last`, the highest index before the application's start.
        if family == Family::Inet && self.containers.lacks_network {
            let last = self.last_interface;
            rules
                .push(format!("meta oifkind \"bridge\" meta oif > {last} meta iif <= {last} drop"));
        }
        chain("answers_to_containers", &rules)
    }

    /// Accepts an answer that comes from the application itself, and drops any other.
    fn answers_chain(&self, family: Family) -> String {
        let Addresses { subnets, of_others, of_project, .. } = &self.containers;
        let rules = [
            if family == Family::Inet { self.accept_from_own_programs() } else { Vec::new() },
            for_addresses("saddr", of_project, "accept"),
            for_addresses("saddr", of_others, COUNT_AND_DROP),
            // This may yet turn out to be a container of the project, so the drop is not counted.
            for_addresses("saddr", subnets, "drop"),
            vec![COUNT_AND_DROP.to_owned()],
        ];
        chain(ANSWERS_CHAIN, &rules.concat())
    }

    /// Accepts an answer whose server is an admitted program, or that comes from one of the application's own ports on this
    /// machine, which are closed to all other clients.
    fn accept_from_own_programs(&self) -> Vec<String> {
        let mut rules = vec![format!("ct mark & {SERVED_BY_ADMITTED} != 0 accept")];
        for Port { number, protocol, .. } in &self.closed_ports {
            let protocol = match protocol {
                Protocol::Tcp => "tcp",
                Protocol::Udp => "udp",
                Protocol::Sctp => "sctp",
            };
            rules.push(format!("{protocol} sport {number} fib saddr type local accept"));
        }
        rules
    }
}
