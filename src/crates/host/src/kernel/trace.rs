//! The temporary table that follows the probe of `arctic test` through the host's hooks (operations.md §4).
//!
//! The table counts the probe before and after each priority at which another program has a chain. Where a count falls, the
//! chains of that priority have dropped it. Linux runs a new chain before older ones of the same priority.

use super::{
    Action, Chain, ChainKind, Counts, Family, ForeignChain, Hook, LOOPBACK, Leg, MarkMask, Match, Rule, Table,
    ruleset::{
        TRACED_PRIORITY,
        priority::{self, UNNAMED_DISTANCE},
    },
};
use arctic_core::wire::ip::{ICMP, ICMP_V6, TCP};
use std::{collections::BTreeSet, net::SocketAddr};

/// The source port with which a target peer asks its firewall about a test connection, which has no port of its own.
pub const TEST_PORT: u16 = 54_317;
const PRIORITY_FIRST: i32 = -1000;
/// Destination NAT can make a packet stop matching, so a count that falls here shows no drop.
const PRIORITY_DSTNAT: i32 = -100;
const AROUND_DSTNAT: [i32; 2] = [PRIORITY_DSTNAT - UNNAMED_DISTANCE, PRIORITY_DSTNAT + UNNAMED_DISTANCE];

/// The packets of a probe that a trace counts in every hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Watched {
    /// What the client sends.
    Request,
    /// The client's segment after the agent has reinjected it.
    Reinjected,
    /// The target peer's connection to the server.
    Dial,
    Reply,
}

/// What has become of a probe that no chain has dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Milestone {
    /// The request has passed all hooks, and goes into the tunnel.
    IntoTunnel,
    /// The request has passed all hooks, and leaves by another interface.
    Forwarded,
    /// A request for the watched destination has passed all hooks of a target peer, and goes into the tunnel again.
    Onward,
    /// The request has passed the input hook.
    Delivered,
    /// Destination NAT has changed where the request goes.
    Translated,
    /// The reply has passed all hooks.
    Replied,
    /// An ICMP error about the request has arrived.
    IcmpError,
}

/// The place where a probe was dropped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blockage {
    pub leg: Leg,
    pub hook: Hook,
    /// The chains of which one has dropped the probe. It is empty if they cannot be listed, or if Arctic's own rules did.
    pub chains: Vec<ForeignChain>,
}

pub struct Trace {
    chains: Vec<ForeignChain>,
    watched: Vec<(Watched, Vec<Match>)>,
    /// The rules that follow the last count of a hook.
    endings: Vec<(Hook, Rule)>,
    /// The chains that steer or end the probe between the counts.
    steering: Vec<Chain>,
}

impl Trace {
    /// Returns the trace for a source peer. It lets the request into the tunnel, and drops all else once it has passed the
    /// firewall, so that neither the proxy nor the real client notices the probe.
    pub fn at_source(chains: Vec<ForeignChain>, device: Option<&str>, protocol: u8, ends: [SocketAddr; 2]) -> Self {
        let [client, dest] = ends;
        let request =
            vec![Match::Protocol(protocol), Match::Source(client.ip().into()), Match::SourcePort(client.port())];
        let to_client =
            vec![Match::Protocol(protocol), Match::Dest(client.ip().into()), Match::DestPort(client.port())];
        // The reset with which a firewall rejects the request is no reply.
        let reply = and(&to_client, (protocol == TCP).then_some(Match::Answering));
        // nft 1.0 can print and read the port only in a rule that names a protocol.
        let icmp = Match::Protocol(if client.is_ipv4() { ICMP } else { ICMP_V6 });
        let error = vec![icmp, Match::Related, Match::OpenedFromPort(client.port()), Match::Dest(client.ip().into())];
        let watched = vec![
            (Watched::Reinjected, and(&request, [Match::Untracked])),
            (Watched::Request, request.clone()),
            (Watched::Reply, reply.clone()),
        ];
        let mut trace = Self::new(chains, dest, watched);
        let translated = and(&request, [Match::DestTranslated]);
        trace.note(Hook::Prerouting, Milestone::IcmpError, &error);
        for hook in [Hook::Input, Hook::Postrouting] {
            trace.note(hook, Milestone::Translated, &translated);
        }
        trace.note_ends(device, &request, &reply);
        let ending = |matches| Rule { matches, action: Action::Drop, comment: "end the probe".to_owned() };
        let for_client = [ending(to_client), ending(error)];
        trace.endings.extend(for_client.clone().map(|rule| (Hook::Input, rule)));
        // A server would otherwise send the first packet by plain routing, to see whether that masquerades it.
        let first = and(&request, [Match::Unconfirmed]);
        let skip_trial = Rule { matches: first, action: Action::SetPriority(TRACED_PRIORITY), comment: String::new() };
        let before_trials = priority::BEFORE_CAPTURE - 1;
        trace.steering.push(Chain::base("begin", ChainKind::Filter, Hook::Prerouting, before_trials, vec![skip_trial]));
        // Replies are dropped only after Arctic has repaired the connection's mark at the end of postrouting.
        trace.steering.push(Chain::base("end", ChainKind::Filter, Hook::Postrouting, i32::MAX, for_client.into()));
        trace.endings.extend([Hook::Input, Hook::Postrouting].map(|hook| (hook, ending(request.clone()))));
        trace
    }

    /// Leads the segments that follow the probe's SYN the way of a real connection's, which have a socket. The first request
    /// passes the forward chains with the fwmark of the service `number`, and a bridge's ACK goes straight to the input chains.
    /// Arctic's rules would give both to the listener, so a packet priority keeps those rules off.
    pub fn forwarding_request(mut self, client: SocketAddr, mask: MarkMask, number: u32) -> Self {
        let probe = [Match::Protocol(TCP), Match::Source(client.ip().into()), Match::SourcePort(client.port())];
        let request = and(&probe, [Match::Pushed, Match::EnteredFromOutside]);
        let bridged_ack = and(&probe, [Match::NotOpening, Match::EnteredByBridge]);
        let steer = |matches, value, comment: &str| Rule {
            matches,
            action: Action::Sequence(vec![
                Action::SetPriority(TRACED_PRIORITY),
                Action::SetMark { value, mask: mask.bits() },
            ]),
            comment: comment.to_owned(),
        };

        let rules = vec![
            steer(request, mask.tunnel(number), "forward the first request"),
            steer(bridged_ack, mask.established(), "keep the ACK from a bridge on this host"),
        ];
        self.steering.push(Chain::base("steer", ChainKind::Filter, Hook::Prerouting, priority::BEFORE_CAPTURE, rules));
        self
    }

    /// Returns the trace for a target peer, which only counts. `client_port` is the source port of the probe's datagrams.
    pub fn at_target(
        chains: Vec<ForeignChain>,
        device: Option<&str>,
        protocol: u8,
        client_port: u16,
        dest: SocketAddr,
    ) -> Self {
        let port = if protocol == TCP { TEST_PORT } else { client_port };
        let of_protocol = [Match::Family(Family::of(dest.ip())), Match::Protocol(protocol)];
        let from_tunnel = device.map(|device| Match::EnteredBy(device.to_owned()));
        let request = and(&of_protocol, from_tunnel.into_iter().chain([Match::SourcePort(port)]));
        let reply = match protocol {
            TCP => {
                and(&of_protocol, [Match::Source(dest.ip().into()), Match::SourcePort(dest.port()), Match::Answering])
            }
            _ => and(&of_protocol, [Match::Reply, Match::OpenedFromPort(port)]),
        };
        let mut watched = vec![(Watched::Request, request.clone()), (Watched::Reply, reply.clone())];
        let dial = and(&of_protocol, [Match::Dest(dest.ip().into()), Match::DestPort(dest.port())]);
        let onward = device.map(|device| and(&[&dial[..], &request].concat(), [Match::LeavesBy(device.to_owned())]));
        watched.extend((protocol == TCP).then_some((Watched::Dial, dial)));
        let mut trace = Self::new(chains, dest, watched);
        onward.inspect(|onward| trace.note(Hook::Postrouting, Milestone::Onward, onward));
        trace.note_ends(device, &request, &reply);
        trace
    }

    fn new(mut chains: Vec<ForeignChain>, dest: SocketAddr, watched: Vec<(Watched, Vec<Match>)>) -> Self {
        chains.retain(|chain| chain.family.is_none_or(|family| family == Family::of(dest.ip())));
        Self { chains, watched, endings: vec![], steering: vec![] }
    }

    fn note_ends(&mut self, device: Option<&str>, request: &[Match], reply: &[Match]) {
        for hook in [Hook::Input, Hook::Postrouting] {
            self.note(hook, Milestone::Replied, reply);
        }
        self.note(Hook::Input, Milestone::Delivered, request);
        for link in device.into_iter().chain([LOOPBACK]) {
            let leaving = and(request, [Match::LeavesBy(link.to_owned())]);
            if link != LOOPBACK {
                self.note(Hook::Postrouting, Milestone::IntoTunnel, &leaving);
            }
            self.end(Hook::Postrouting, leaving, Action::Accept, "let the probe go on to the agent");
        }
        self.note(Hook::Postrouting, Milestone::Forwarded, request);
    }

    fn note(&mut self, hook: Hook, milestone: Milestone, matches: &[Match]) {
        self.end(hook, matches.to_vec(), Action::Count(format!("{milestone:?}")), "count how far the probe gets");
    }

    fn end(&mut self, hook: Hook, matches: Vec<Match>, action: Action, comment: &str) {
        self.endings.push((hook, Rule { matches, action, comment: comment.to_owned() }));
    }

    /// Returns the priorities at which the probe is counted, in their order.
    fn priorities(&self, hook: Hook) -> Vec<i32> {
        let last =
            if matches!(hook, Hook::Input | Hook::Postrouting) { priority::DELIVERED - 1 } else { priority::LAST - 1 };
        let foreign = self.chains.iter().filter(|chain| chain.hook == hook).map(|chain| chain.priority);
        let around = foreign.flat_map(|priority| [priority, priority.saturating_add(1)]).chain(AROUND_DSTNAT);
        let all = around.filter(|priority| *priority < last).chain([PRIORITY_FIRST, last]);
        Vec::from_iter(BTreeSet::from_iter(all))
    }

    /// Returns the table, which has no name yet.
    pub fn table(&self) -> Table {
        let mut chains = vec![];
        for hook in Hook::ALL {
            let priorities = self.priorities(hook);
            for (place, &priority) in priorities.iter().enumerate() {
                let count = |(watched, matches): &(Watched, Vec<Match>)| Rule {
                    matches: matches.clone(),
                    action: Action::Count(counter(*watched, hook, place)),
                    comment: "count the probe".to_owned(),
                };
                let endings = self.endings.iter().filter(|(at, _)| *at == hook && place + 1 == priorities.len());
                let rules = self.watched.iter().map(count).chain(endings.map(|(_, rule)| rule.clone())).collect();
                chains.push(Chain::base(&format!("{hook}{place}"), ChainKind::Filter, hook, priority, rules));
            }
        }
        chains.extend_from_slice(&self.steering);
        Table { name: "", sets: vec![], chains }
    }

    /// Returns the first of `hooks` that the watched packets have entered and not left, as a blockage of `leg`.
    pub fn blockage(&self, counts: &Counts, watched: Watched, hooks: &[Hook], leg: Leg) -> Option<Blockage> {
        hooks.iter().find_map(|&hook| {
            let at = |place| counts.get(&counter(watched, hook, place)).copied().unwrap_or(0);
            self.priorities(hook).windows(2).enumerate().find_map(|(place, between)| {
                let is_between = |chain: &&ForeignChain| chain.hook == hook && chain.priority == between[0];
                let chains = self.chains.iter().filter(is_between).cloned().collect();
                let has_nat = (between[0]..between[1]).contains(&PRIORITY_DSTNAT);
                (at(place) > at(place + 1) && !has_nat).then_some(Blockage { leg, hook, chains })
            })
        })
    }

    /// Returns whether a watched packet has entered a hook.
    pub fn has_entered(counts: &Counts, watched: Watched, hook: Hook) -> bool {
        counts.get(&counter(watched, hook, 0)).is_some_and(|packets| *packets > 0)
    }

    pub fn reached(counts: &Counts, milestone: Milestone) -> u64 {
        counts.get(&format!("{milestone:?}")).copied().unwrap_or(0)
    }
}

fn counter(watched: Watched, hook: Hook, place: usize) -> String {
    format!("{watched:?}_{hook}{place}")
}

fn and(matches: &[Match], more: impl IntoIterator<Item = Match>) -> Vec<Match> {
    matches.iter().cloned().chain(more).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_falling_count_names_the_chains_of_that_priority_unless_nat_explains_it() {
        let chain = |table: &str, family, priority| ForeignChain {
            family,
            table: table.to_owned(),
            name: "c".to_owned(),
            hook: Hook::Prerouting,
            priority,
            is_legacy: false,
            is_presumed: false,
        };
        let chains = vec![chain("early", None, -300), chain("late", None, 0), chain("other", Some(Family::V6), 0)];
        let ends = ["10.0.0.1:1", "10.0.1.1:2"].map(|at| at.parse().unwrap());
        let trace = Trace::at_source(chains, None, TCP, ends);
        let priorities = trace.priorities(Hook::Prerouting);
        let dropped_at = |priority| {
            let passed = priorities.iter().enumerate().filter(|(_, at)| **at <= priority);
            let counts = passed.map(|(place, _)| (counter(Watched::Request, Hook::Prerouting, place), 1)).collect();
            let found = trace.blockage(&counts, Watched::Request, &Hook::ALL, Leg::IntoTunnel)?;
            Some(Vec::from_iter(found.chains.into_iter().map(|chain| chain.table)).join(" "))
        };
        let expected = [Some("early"), None, Some("late"), Some(""), None].map(|found| found.map(str::to_owned));
        assert_eq!([-300, PRIORITY_DSTNAT, 0, 200, i32::MAX].map(dropped_at), expected);
    }
}
