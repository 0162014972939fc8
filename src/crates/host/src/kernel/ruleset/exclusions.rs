//! The rules for traffic that is never captured (dataplane.md §8).

use super::{PRIORITY_TUNNEL, PeerSocket, Ruleset, sets};
use crate::kernel::{Action, Chain, ChainKind, Expression, Family, Hook, Match, Rule};
use arctic_core::{model::special_networks, wire::ip::UDP};
use ipnet::IpNet;

const DHCP_CLIENT_PORTS: [u16; 2] = [68, 546];

impl Ruleset {
    /// Returns the nftables rules for traffic that is never captured, whatever the routes say (dataplane.md §8). Every
    /// rule costs time for every packet, so an exempt destination gets a rule only if some route would otherwise
    /// capture it.
    pub(super) fn exclusions(&self) -> Vec<Rule> {
        let own = Match::Mark { value: self.mask.own(), mask: self.mask.bits() };
        let mut rules = vec![
            Rule::new([own], Action::Accept, "do not capture packets that the agent sends"),
            Rule::new(
                [Match::DestNotForwarded],
                Action::Accept,
                "do not capture packets to local, broadcast or multicast addresses",
            ),
        ];
        for (special, what) in special_networks() {
            if self.routed_destinations().any(|net| net.contains(&special) || special.contains(&net)) {
                rules.push(Rule::new(
                    [Match::Dest(special)],
                    Action::Accept,
                    &format!("do not capture packets to {what} addresses"),
                ));
            }
        }
        for family in Family::BOTH {
            if self.routed_destinations().any(|net| Family::of(net.addr()) == family && self.has_peer_in(net)) {
                rules.push(Rule::new(
                    [Match::PeerSocket(family)],
                    Action::Accept,
                    "do not capture packets to the API port or a data port of a peer",
                ));
            }
        }
        rules
    }

    pub(super) fn routed_destinations(&self) -> impl Iterator<Item = IpNet> {
        self.captures
            .iter()
            .chain(&self.guards)
            .flat_map(|c| c.families().map(|family| c.dest.unwrap_or(family.everything())))
    }

    fn has_peer_in(&self, net: IpNet) -> bool {
        let first = PeerSocket { ip: net.network(), protocol: 0, port: 0 };
        self.peers.range(first..).next().is_some_and(|peer| net.contains(&peer.ip))
    }

    /// Returns the rules that exempt the agent's own packets from capture by their socket's mark, which works even if
    /// other software has overwritten the packet's fwmark.
    pub(super) fn own_socket(&self) -> Vec<Rule> {
        if self.lacks.contains(&Expression::Socket) {
            return vec![];
        }
        let (value, mask) = (self.mask.own(), self.mask.bits());
        let own = Match::SocketMark { value, mask };
        // The fail-closed rules run after routing, where the socket cannot be read, so its mark is copied to the connection here.
        let remember = Rule::new(
            [Match::ConnectionMark { value: 0, mask }, own.clone()],
            Action::MarkConnection { value, mask },
            "mark a connection of the agent whose fwmark was overwritten",
        );
        let accept = Rule::new(
            [own],
            Action::Accept,
            "do not capture packets that the agent sends, even if their fwmark was overwritten",
        );
        (!self.guards.is_empty()).then_some(remember).into_iter().chain([accept]).collect()
    }

    /// Returns the chain that exempts the host's own DHCP client, which must be able to renew the lease of an uplink
    /// whatever the routes say. It gives that client's packets the agent's fwmark. Relays and servers send from the ports
    /// 67 and 547, so their packets are captured like any others.
    pub(super) fn own_dhcp_client(&self) -> Option<Chain> {
        self.routed_destinations().next()?;
        let other = |is_other| Rule::new([is_other], Action::Accept, "skip packets that are not from a DHCP client");
        let mut rules = vec![other(Match::ProtocolIsNot(UDP))];
        for port in DHCP_CLIENT_PORTS {
            rules.push(other(Match::SourcePortBelow(port)));
            rules.push(Rule::new(
                [Match::SourcePortBelow(port + 1), Match::DestPortIn(sets::DHCP)],
                Action::SetMark { value: self.mask.own(), mask: self.mask.bits() },
                "do not capture the DHCP client of this host",
            ));
        }
        Some(Chain::base("dhcp_client", ChainKind::Filter, Hook::Output, PRIORITY_TUNNEL - 1, rules))
    }

    /// Returns the rule that exempts reply packets from capture, unless Arctic carries their flow. The exception is
    /// needed because conntrack treats the client's packets as replies if it first saw the flow in a server's packet.
    pub(super) fn plain_reply(&self) -> Rule {
        let plain = Match::ConnectionMarkIsNot { value: self.mask.carried(), mask: self.mask.bits() };
        Rule::new([Match::Reply, plain], Action::Accept, "do not capture replies on a connection that was not captured")
    }
}
