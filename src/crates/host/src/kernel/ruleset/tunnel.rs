//! The table `arctic_iptun`, which routes packets into the IP tunnel and translates those that come out of it.

use super::{
    PRIORITY_SRCNAT, PRIORITY_TUNNEL, Ruleset, TABLE_TUNNEL, TcpEntry, Tunnel, UNNAMED_DISTANCE, forward, not_alive,
};
use crate::kernel::{
    Action, Chain, ChainKind, Expression, Family, Hook, Match, Rule, Shape, Table, alias_network, captures::Captured,
    exceptions::Routes, onward_network,
};
use arctic_core::wire::ip::{ICMP, ICMP_V6, TCP, TFTP_PORT, UDP};

impl Ruleset {
    pub(super) fn tunnel_table(&self, shape: Shape) -> Table {
        let &Self { entry, ref exceptions, has_tftp_helper, .. } = self;
        let mut exempt = self.tunnel.iter().flat_map(out_of_the_tunnel).collect::<Vec<_>>();
        let from_tunnel = exempt.len();
        exempt.push(Rule::new([Match::Protocol(TCP)], Action::Accept, "leave TCP to the rules of the proxy"));
        exempt.extend(self.exclusions());
        if self.routed_destinations().any(|net| net.addr().is_ipv6()) {
            // A route that covers one of this host's links must not break neighbour discovery on it.
            exempt.push(Rule::new(
                [Match::NeighbourDiscovery],
                Action::Accept,
                "do not capture IPv6 neighbour discovery",
            ));
        }
        exempt.push(self.plain_reply());
        let (mut marking, mut output) = (exempt.clone(), exempt[from_tunnel..].to_vec());
        let for_tcp = self.tcp_device();
        if for_tcp.is_some() {
            marking[from_tunnel] = self.restore_erased_mark();
            // An ICMP error about a forwarded SYN must reach the client, even if the firewall gives it the connection's mark.
            output.insert(1, self.undo_restored_mark());
        }
        let (mut postrouting, mut keeping, mut input) = (vec![], vec![], vec![]);
        let mut marks = Captured::default();
        if self.tunnel.is_some() || !self.guards.is_empty() {
            output.extend(self.own_socket());
        }
        if let Some(tunnel) = &self.tunnel {
            for family in Family::BOTH.into_iter().filter(|_| for_tcp.is_some()) {
                let delivered = Match::SourceOutside(onward_network(family));
                marking.splice(..0, self.undo_restored_tunnel_mark(tunnel, &delivered));
            }
            marking.splice(..0, self.carry_from(tunnel));
            marking.splice(..0, has_tftp_helper.then(|| follow_tftp(tunnel)));
            marking.extend(self.divert_errors());
            marking.splice(..0, for_tcp.map(|_| forward::admit_new_tcp()));
            if entry == TcpEntry::ForwardOnlyTcp {
                let other = Rule::new([Match::ProtocolIsNot(TCP)], Action::Accept, "capture only TCP");
                marking.push(other.clone());
                output.push(other);
            }
            marking.push(not_alive());
            output.push(not_alive());
            let own = Routes { ruleset: self, exceptions, last: vec![] };
            marks = own.compile("mark_", &self.captures, &|capture, family| self.mark_tunnel(capture, family), shape);
            // Both chains have the same rules, except that a locally generated packet has no input interface.
            output.extend(marks.rules.clone());
            marking.append(&mut marks.by_interface);
            marking.append(&mut marks.rules);
            if for_tcp.is_some() && !self.bridged.is_empty() {
                let mut ended = self.ended();
                ended.matches.push(Match::Established);
                marking.push(ended);
            }
            let (entered, leaves) = (Match::EnteredBy(tunnel.device.clone()), Match::LeavesBy(tunnel.device.clone()));
            // NAT chains see only the first packet of a flow, so marking the flow there adds no cost to later packets.
            let carried = Action::MarkConnection { value: self.mask.carried(), mask: self.mask.bits() };
            let mut carry = Rule::new([leaves.clone()], carried, "mark the connection as carried by the IP tunnel");
            carry.matches.extend(for_tcp.map(|_| Match::ProtocolIsNot(TCP)));
            keeping.push(carry);
            for family in Family::BOTH {
                // The source port is random because the kernel deletes these conntrack entries with the tunnel's device, while
                // the next peer still sends to their ports. If ports were preserved, a client could then take over the port of
                // another and receive its datagrams.
                postrouting.push(Rule::new(
                    [entered.clone(), leaves.clone(), Match::Source(onward_network(family))],
                    Action::Masquerade,
                    "give packets that continue to another peer a source address of this host and a random port",
                ));
                // Masquerade only packets from an alias address. Replies and kept addresses stay as they are.
                let matches = [entered.clone(), Match::Source(alias_network(family))];
                postrouting.push(Rule::new(
                    matches,
                    Action::Masquerade,
                    "give packets from the IP tunnel a source address of this host",
                ));
                // Another program's rule that masquerades all outgoing traffic would replace the client's address, and the packet
                // would no longer match its route. Mapping the address to itself first prevents that.
                let matches = [leaves.clone(), Match::SourceOutside(onward_network(family))];
                keeping.push(Rule::new(
                    matches,
                    Action::KeepSource(family),
                    "keep the client address on packets into the IP tunnel, whatever other NAT rules say",
                ));
                input.push(Rule::new(
                    [entered.clone(), Match::Source(alias_network(family)), Match::Protocol(UDP)],
                    Action::Masquerade,
                    "let a server on this host see its own address instead of an alias",
                ));
            }
        }
        let mut chains = vec![
            Chain::base("prerouting", ChainKind::Filter, Hook::Prerouting, PRIORITY_TUNNEL, marking),
            Chain::base("output", ChainKind::Route, Hook::Output, PRIORITY_TUNNEL, output),
        ];
        let nat = [
            ("input", Hook::Input, PRIORITY_SRCNAT - UNNAMED_DISTANCE, input, Expression::SourceNat),
            ("source", Hook::Postrouting, PRIORITY_SRCNAT - 1, keeping, Expression::SourceNat),
            ("postrouting", Hook::Postrouting, PRIORITY_SRCNAT, postrouting, Expression::Masquerade),
        ];
        for (name, hook, priority, rules, _) in nat.into_iter().filter(|(.., needed)| !self.lacks.contains(needed)) {
            chains.push(Chain::base(name, ChainKind::Nat, hook, priority, rules));
        }
        chains.extend(self.own_dhcp_client());
        chains.extend(for_tcp.into_iter().flat_map(|tunnel| self.forwarding_chains(tunnel)));
        chains.extend(for_tcp.map(|tunnel| self.repair_saved_marks(tunnel)));
        chains.extend(marks.chains);
        let judges_tcp =
            for_tcp.is_some() || !self.guards.is_empty() || self.captures.iter().any(|c| !c.ports.is_any());
        let mut sets = self.sets(if judges_tcp { &[TCP, UDP] } else { &[UDP] });
        sets.extend(marks.maps);
        self.guarded(Table { name: TABLE_TUNNEL, sets, chains }, exempt, shape)
    }

    /// Returns the rules that mark a flow as carried if its packets leave the tunnel with their real source, so that the
    /// routes apply to both of its directions. A NAT chain would miss a flow that began by plain routing.
    pub(super) fn carry_from(&self, tunnel: &Tunnel) -> [Rule; 2] {
        Family::BOTH.map(|family| {
            Rule::new(
                [Match::EnteredBy(tunnel.device.clone()), Match::SourceOutside(alias_network(family))],
                Action::MarkConnection { value: self.mask.carried(), mask: self.mask.bits() },
                "mark a flow that comes out of the IP tunnel with its real source as carried",
            )
        })
    }

    /// Returns the rules that deliver ICMP errors to the proxy's connections from a client's address, whose path MTU
    /// discovery needs them.
    fn divert_errors(&self) -> Vec<Rule> {
        let mask = self.mask.bits();
        let rule = |protocol| {
            let carried = Match::ConnectionMark { value: self.mask.carried(), mask };
            Rule::new(
                [Match::Protocol(protocol), carried, Match::TransparentSocket],
                Action::SetMark { value: self.mask.established(), mask },
                "deliver an ICMP error to the transparent socket that it is about",
            )
        };
        [ICMP, ICMP_V6].into_iter().filter(|_| self.tcp_lacks().is_none()).map(rule).collect()
    }
}

/// Returns the rules that prevent the capture of packets that come out of the IP tunnel. The exception is a packet that
/// this peer must forward through another service. The tunnel gives such a packet a source address in `onward_network`.
fn out_of_the_tunnel(tunnel: &Tunnel) -> [Rule; 2] {
    Family::BOTH.map(|family| {
        let matches = [Match::EnteredBy(tunnel.device.clone()), Match::SourceOutside(onward_network(family))];
        Rule::new(
            matches,
            Action::Accept,
            "do not capture packets from the IP tunnel, unless they continue through another service",
        )
    })
}

fn follow_tftp(tunnel: &Tunnel) -> Rule {
    let matches = [Match::Protocol(UDP), Match::DestPort(TFTP_PORT), Match::EnteredBy(tunnel.device.clone())];
    Rule::new(matches, Action::FollowTftp, "let a TFTP server reply from another port")
}
