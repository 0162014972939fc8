//! The table `arctic_inline`, which marks the packets that the filters of `wire` redirect (docs/internals/inline.md).

use super::{
    Batch, DELTABLE, FAMILY_INET, GETSETELEM, NEWCHAIN, NEWRULE, NEWSET, NEWSETELEM, NEWTABLE, SUBSYSTEM, add_elements,
    comment::comment,
    content::{dump, field},
    element::SetShape,
    expression::RuleBuilder,
    has_chain, remove_table, write_chain,
};
use crate::{
    conntrack::short_cut::{PROXIED, REOPENED},
    netlink::{Message, NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, Netlink, attribute, attributes, text},
};
use arctic_core::wire::{
    inline::CAPTURE_PROBE,
    ip::{self, TCP, UDP, octets},
};
use arctic_host::{
    inline::{LEASE, WirePlan},
    kernel::{
        Action, Base, Chain, ChainKind, Elements, Family, Hook, KernelError, LOOPBACK, MarkMask, Match, PeerSocket,
        Set, sets,
    },
};
use std::{collections::BTreeSet, net::IpAddr};

pub(crate) const TABLE: &str = "arctic_inline";
/// Follows conntrack, and precedes the chains in which other programs read marks.
const AFTER_CONNTRACK: i32 = -199;
/// Follows all NAT, and all chains in which other programs set marks.
const LAST: i32 = i32::MAX - 1;
/// The most keys in one message, whose attribute must stay below 64 KiB.
const KEYS_PER_MESSAGE: usize = 1000;

/// The sets of one address family.
struct SetNames {
    /// The addresses that the peers offer.
    offered: &'static str,
    /// The addresses for which the agent has recently sent a capture probe.
    leased: &'static str,
    /// The local and the remote address of the packets to take.
    taken: &'static str,
}

const fn names(family: Family) -> SetNames {
    match family {
        Family::V4 => SetNames { offered: "offered4", leased: "leased4", taken: "taken4" },
        Family::V6 => SetNames { offered: "offered6", leased: "leased6", taken: "taken6" },
    }
}

/// Replaces the table. The new one begins with a full lease, because only a living agent writes it.
pub(crate) fn write(netlink: &Netlink, plan: &WirePlan, mask: MarkMask) -> Result<(), KernelError> {
    let mut table = Draft { batch: Batch::new(), plan, mask, sets: 0 };
    remove_table(&mut table.batch, TABLE);
    table.batch.add(NEWTABLE, NLM_F_CREATE, TABLE, |w| w.string(1, TABLE));

    Family::BOTH.into_iter().for_each(|family| table.add_sets(family));
    table.add_take();
    table.add_to_peer();
    table.add_postrouting();
    if plan.has_short_cut {
        table.add_proxied();
        table.add_output();
        table.add_prerouting();
    }

    // The last message creates a table that already exists, only to request the batch's acknowledgement.
    table.batch.add(NEWTABLE, NLM_F_CREATE | NLM_F_ACK, "the end of the batch", |w| w.string(1, TABLE));
    table.batch.commit(netlink, "replacing table arctic_inline")
}

pub(crate) fn exists(netlink: &Netlink) -> Result<bool, KernelError> {
    has_chain(netlink, TABLE, "postrouting")
}

pub(crate) fn remove(netlink: &Netlink) -> Result<(), KernelError> {
    let mut batch = Batch::new();
    batch.add(NEWTABLE, NLM_F_CREATE, TABLE, |w| w.string(1, TABLE));
    batch.add(DELTABLE, NLM_F_ACK, TABLE, |w| w.string(1, TABLE));
    batch.commit(netlink, "removing table arctic_inline")
}

/// Returns the remote addresses whose packets the present table takes.
pub(crate) fn read_taken(netlink: &Netlink) -> Result<BTreeSet<IpAddr>, KernelError> {
    let mut found = BTreeSet::new();
    for family in Family::BOTH {
        let listed = dump(netlink, GETSETELEM, FAMILY_INET, |w| {
            w.string(1, TABLE);
            w.string(2, names(family).taken);
        })?;
        let elements = listed.iter().filter_map(|message| field(message, 3)).flat_map(attributes);
        let keys = elements.filter_map(|(_, element)| attribute(attribute(element, 1)?, 1));
        found.extend(keys.filter_map(|pair| ip::address(&pair[pair.len() / 2..])));
    }
    Ok(found)
}

pub(crate) fn is_about_table(message: &Message) -> bool {
    message.kind >> 8 == SUBSYSTEM && field(message, 1).is_some_and(|name| text(name) == TABLE)
}

fn rule() -> RuleBuilder {
    RuleBuilder::default()
}

fn goto(chain: &str) -> Action {
    Action::Goto(chain.to_owned())
}

struct Draft<'a> {
    batch: Batch,
    plan: &'a WirePlan,
    mask: MarkMask,
    /// The number of sets so far. Each needs an id within the transaction.
    sets: u32,
}

impl Draft<'_> {
    fn add_sets(&mut self, family: Family) {
        let SetNames { offered, leased, taken } = names(family);
        let remote = self.plan.remote.iter().filter(|address| Family::of(**address) == family);
        let remote = Vec::from_iter(remote.copied().map(octets));
        let pairs = self.plan.taken.iter().filter(|(local, _)| Family::of(*local) == family);
        let pairs = Vec::from_iter(pairs.map(|(local, remote)| [octets(*local), octets(*remote)].concat()));
        self.add_set(offered, &SetShape::of_addresses(family), &remote);
        self.add_set(leased, &SetShape::of_leases(family, LEASE), &remote);
        self.add_set(taken, &SetShape::of_pairs(family), &pairs);

        let ports = self.plan.peer_ports.iter().filter(|(_, at)| Family::of(at.ip()) == family);
        let ports = ports.map(|&(protocol, at)| PeerSocket { ip: at.ip(), protocol, port: at.port() }).collect();
        let elements = if family == Family::V4 { Elements::PeersV4(ports) } else { Elements::PeersV6(ports) };
        self.add_set(sets::peers(family), &SetShape::of(&elements), &[]);
        add_elements(&mut self.batch, NEWSETELEM, NLM_F_CREATE, TABLE, &Set::new(sets::peers(family), elements));
    }

    fn add_set(&mut self, name: &str, shape: &SetShape, keys: &[Vec<u8>]) {
        self.sets += 1;
        self.batch.add(NEWSET, NLM_F_CREATE, format!("set {name}"), |w| shape.write(w, TABLE, name, self.sets));
        for keys in keys.chunks(KEYS_PER_MESSAGE) {
            self.batch.add(NEWSETELEM, NLM_F_CREATE, format!("elements of set {name}"), |w| {
                w.string(1, TABLE);
                w.string(2, name);
                w.nested(3, |w| keys.iter().for_each(|key| w.nested(1, |w| w.nested(1, |w| w.bytes(1, key)))));
            });
        }
    }

    fn add_chain(&mut self, name: &str, base: Option<Base>, rules: Vec<(RuleBuilder, &str)>) {
        let chain = Chain { name: name.to_owned(), base, rules: vec![] };
        self.batch.add(NEWCHAIN, NLM_F_CREATE, format!("chain {name}"), |w| write_chain(w, TABLE, &chain));
        for (rule, purpose) in rules {
            self.batch.add(NEWRULE, NLM_F_CREATE | NLM_F_APPEND, format!("chain {name} ({purpose})"), |w| {
                w.string(1, TABLE);
                w.string(2, name);
                w.nested(4, |w| w.bytes.extend(rule.into_bytes()));
                w.bytes(7, &comment(purpose));
            });
        }
    }

    fn is_marked(&self) -> Match {
        Match::Mark { value: crate::wire::mark(self.mask), mask: self.mask.bits() }
    }

    fn is_own(&self) -> Match {
        Match::Mark { value: self.mask.own(), mask: self.mask.bits() }
    }

    fn mark(&self) -> Action {
        Action::SetMark { value: crate::wire::mark(self.mask), mask: self.mask.bits() }
    }

    fn unmark(&self) -> Action {
        Action::Mark { value: 0, mask: self.mask.bits() }
    }

    /// IPsec copies the mark of a packet to the one that encloses it, which may have another destination.
    fn forget_inner_mark(&self) -> (RuleBuilder, &'static str) {
        let rule = rule().when(self.is_marked()).unless_leaving_by_loopback().then(self.unmark());
        (rule, "judge a tunnel's outer packet by its own addresses")
    }

    /// A tunnel's outer packet inherits the mark of an agent's packet inside it. A firewall that saves and restores marks would
    /// give that mark to all that the tunnel carries later, and so leave it on the wire.
    fn forget_saved_own_mark(&self) -> (RuleBuilder, &'static str) {
        let is_saved = Match::ConnectionMark { value: self.mask.own(), mask: self.mask.bits() };
        let forget = Action::MarkConnection { value: 0, mask: self.mask.bits() };
        let rule = rule().when(self.is_own()).when(Match::ProtocolIsNot(TCP)).when(is_saved).then(forget);
        (rule, "keep the agent's fwmark from the later packets of a tunnel")
    }

    fn add_postrouting(&mut self) {
        let mut rules = vec![];
        for family in Family::BOTH {
            let is_offered = Match::DestIn(family, names(family).offered.to_owned());
            rules.push((rule().when(is_offered).then(goto("to_peer")), "examine a packet for an inline server"));
        }
        rules.push(self.forget_inner_mark());
        self.add_chain(
            "postrouting",
            Some(Base { kind: ChainKind::Filter, hook: Hook::Postrouting, priority: LAST }),
            rules,
        );
    }

    fn add_to_peer(&mut self) {
        let mut rules = vec![self.forget_inner_mark()];
        for interface in BTreeSet::from_iter(self.plan.own.iter().map(|own| &own.interface)) {
            let rule = rule().when(Match::LeavesBy(interface.clone())).then(goto("take"));
            rules.push((rule, "take packets only from an inline interface"));
        }
        self.add_chain("to_peer", None, rules);
    }

    fn add_take(&mut self) {
        let mut rules = vec![];
        let user = rustix::process::geteuid().as_raw();
        for family in Family::BOTH {
            let is_probe = rule().when(Match::Family(family)).when(Match::Protocol(UDP));
            let is_probe = is_probe.when_udp_begins_with(&CAPTURE_PROBE).when(Match::SocketUser(user));
            let renew = is_probe.then_renew_dest(family, names(family).leased).then(self.mark());
            rules.push((renew, "renew the lease for the agent's capture probe"));
        }

        // Only a table with the short cut may rely on conntrack.
        rules.extend(self.plan.has_short_cut.then(|| self.forget_saved_own_mark()));

        // The ports identify the agent's packets even if a firewall has overwritten their mark.
        let mut exempt = vec![rule().when(self.is_own())];
        for &(protocol, port) in &self.plan.own_ports {
            exempt.push(rule().when(Match::Protocol(protocol)).when(Match::SourcePort(port)));
        }
        exempt.extend(Family::BOTH.map(|family| rule().when(Match::PeerSocket(family))));
        rules.extend(exempt.into_iter().map(|rule| (rule.then(Action::Accept), "leave Arctic's packets on the wire")));
        rules.push((
            rule().when(Match::NeighbourDiscovery).then(Action::Accept),
            "leave neighbour discovery on the wire",
        ));

        for family in Family::BOTH {
            let SetNames { leased, taken, .. } = names(family);
            let take = rule().when_ends_in(family, taken).when(Match::DestIn(family, leased.to_owned()));
            rules.push((take.then(self.mark()), "let the interface's filter take the packet while the lease lasts"));
        }
        self.add_chain("take", None, rules);
    }

    /// Conntrack may reuse the entry of a closed connection for a new one, and no rule can remove a label.
    fn note_reopening() -> (RuleBuilder, &'static str) {
        let rule = rule().when(Match::Opening).when_labelled(PROXIED).then_label(REOPENED);
        (rule, "note that a new connection has the ports of a proxied one")
    }

    fn add_proxied(&mut self) {
        let forget = rule().when_labelled(REOPENED).when(self.is_marked()).then(self.unmark());
        let rules = vec![
            (rule().when(Match::ProtocolIsNot(TCP)).then(Action::Accept), "leave ICMP errors alone"),
            Self::note_reopening(),
            (forget, "remove the old connection's fwmark, which a firewall has restored"),
            (rule().when_labelled(REOPENED).then(Action::Accept), "leave the new connection alone"),
            (rule().then(self.mark()), "route the segment through loopback"),
        ];
        self.add_chain("proxied", None, rules);
    }

    fn add_output(&mut self) {
        let relabel =
            rule().when(self.is_marked()).when(Match::Protocol(TCP)).when(Match::LeavesBy(LOOPBACK.to_owned()));
        let rules = vec![
            (rule().when_labelled(PROXIED).then(goto("proxied")), "keep a proxied connection on this host"),
            (relabel.then_label(PROXIED), "recognise a proxied connection that conntrack has lost"),
        ];
        self.add_chain("output", Some(Base { kind: ChainKind::Route, hook: Hook::Output, priority: LAST }), rules);
    }

    fn add_prerouting(&mut self) {
        let hide = rule().when(self.is_marked()).when(Match::EnteredFromOutside).then(self.unmark());
        let rules = vec![(hide, "let the proxy's segment look like one from the wire"), Self::note_reopening()];
        let base = Base { kind: ChainKind::Filter, hook: Hook::Prerouting, priority: AFTER_CONNTRACK };
        self.add_chain("prerouting", Some(base), rules);
    }
}
