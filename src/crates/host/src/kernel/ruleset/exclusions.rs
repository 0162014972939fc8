//! The rules for traffic that is never captured (dataplane.md §8). An exclusion gets a rule only if some route covers it.

use super::{
    Capture, PeerSocket, Ruleset,
    draft::{accept, goto, rules},
    marks::IS_TCP,
};
use crate::kernel::{Family, Match, Rule};
use arctic_core::{model::special_networks, routing::overlap, wire::ip::UDP};
use ipnet::IpNet;

/// Ports below this number are reserved for servers (RFC 6335 §6).
pub(super) const FIRST_USER_PORT: u16 = 1024;
/// The lowest ephemeral port that Linux, Windows and macOS assign to clients.
pub(super) const FIRST_EPHEMERAL_PORT: u16 = 32_768;
/// NFS clients connect to this port from a privileged one, so their segments must not be taken for a server's.
pub(super) const NOT_TO_NFS: Match = Match::DestPortIsNot(2049);

pub(super) const OWN_PACKETS: &str = "do not capture packets that the agent sends";
pub(super) const PLAIN_REPLIES: &str = "do not capture replies on a connection that was not captured";

impl Ruleset {
    /// Returns the exclusions that apply to every protocol.
    pub(super) fn exclusions(&self) -> Vec<Rule> {
        let special = special_networks().filter(|(network, _)| self.covers(*network));
        let has_peers = |family: &Family| {
            self.routed_destinations().any(|net| Family::of(net.addr()) == *family && self.has_peer_in(net))
        };

        rules![
            accept([self.has_mark(self.mask.own())], OWN_PACKETS),
            accept([Match::DestNotForwarded], "do not capture packets to local, broadcast or multicast addresses"),
            special
                .map(|(net, what)| accept([Match::Dest(net)], &format!("do not capture packets to {what} addresses"))),
            Family::BOTH.into_iter().filter(has_peers).map(|family| {
                accept([Match::PeerSocket(family)], "do not capture packets to the API port or a data port of a peer")
            }),
        ]
    }

    /// A route that covers one of this host's links must not break neighbour discovery on it.
    pub(super) fn exclude_neighbour_discovery(&self) -> Option<Rule> {
        let is_covered = self.covers(Family::V6.everything());
        is_covered.then(|| accept([Match::NeighbourDiscovery], "do not capture IPv6 neighbour discovery"))
    }

    /// Returns the rules for the host's own DHCP client, which must be able to renew the lease of an uplink. Relays and servers
    /// send from the ports 67 and 547, so their packets are captured like any others.
    pub(super) fn exclude_dhcp_client(&self) -> Vec<Rule> {
        let exclude = |family| {
            let [client, server] = if family == Family::V4 { [68, 67] } else { [546, 547] };
            let request =
                [Match::Protocol(UDP), Match::SourcePort(client), Match::DestPort(server), Match::SourceLocal];
            accept(request, "do not capture the DHCP client of this host")
        };
        Family::BOTH.into_iter().filter(|family| self.covers(family.everything())).map(exclude).collect()
    }

    pub(super) fn covers(&self, network: IpNet) -> bool {
        self.routed_destinations().any(|routed| overlap(routed, network))
    }

    fn routed_destinations(&self) -> impl Iterator<Item = IpNet> {
        let routes = self.captures.iter().chain(&self.guards);
        routes.flat_map(|route| route.families().map(|family| route.dest.unwrap_or(family.everything())))
    }

    fn has_peer_in(&self, net: IpNet) -> bool {
        let first = PeerSocket { ip: net.network(), protocol: 0, port: 0 };
        self.peers.range(first..).next().is_some_and(|peer| net.contains(&peer.ip))
    }
}

pub(super) fn unless_alive() -> Rule {
    accept([Match::NotAlive], "do not capture new traffic while the agent is not running")
}

/// Returns the conditions for a segment whose connection is unknown, and of whose ports only the source is below `port`.
pub(super) fn first_seen_from_below(port: u16) -> Vec<Match> {
    vec![IS_TCP, Match::FirstSeen, Match::NotOpening, Match::SourcePortBelow(port), Match::DestPortFrom(port)]
}

/// The same for a segment in another `state`, unless it may be an NFS client's.
fn reply_from_below(state: Match, port: u16) -> [Match; 6] {
    [IS_TCP, state, Match::NotOpening, Match::SourcePortBelow(port), Match::DestPortFrom(port), NOT_TO_NFS]
}

impl Ruleset {
    /// Returns the rules for the segments of connections that Arctic does not carry.
    ///
    /// Conntrack first sees a connection in midstream after `conntrack -F` or a gateway's failover, or with asymmetric routing. Only
    /// the ports then show whether a segment is a reply. If it is none, the routes apply, and the listener resets the connection.
    pub(super) fn plain_tcp(&self) -> Vec<Rule> {
        let from_server = "do not capture midstream segments whose ports suggest a reply from a server";
        rules![
            accept(
                [Match::Established, Match::NotOpening],
                "do not capture an established connection that began without being captured",
            ),
            accept([Match::Reply], PLAIN_REPLIES),
            self.plain_untracked(),
            accept([Match::Answering], "do not capture a SYN-ACK whose SYN took another path"),
            accept(first_seen_from_below(FIRST_EPHEMERAL_PORT), from_server),
            accept(reply_from_below(Match::NotEstablished, FIRST_USER_PORT), from_server),
        ]
    }

    /// Untracked TCP travels as packets. Only its ports can show the replies to a connection that has come by plain routing. At a target
    /// peer, they may as well belong to one that it has delivered, so it looks for them only if a route covers the Internet.
    fn plain_untracked(&self) -> Vec<Rule> {
        if !self.has_tcp_packets() {
            return rules![accept(
                [Match::Untracked],
                "do not capture packets that are exempt from connection tracking"
            )];
        }
        let comment = "do not capture untracked segments whose ports suggest a reply from a server";
        match self.is_target && !self.captures.iter().any(Capture::is_for_everything) {
            true => rules![goto([Match::Untracked], "exclusions")],
            false => rules![accept(reply_from_below(Match::Untracked, FIRST_EPHEMERAL_PORT), comment)],
        }
    }
}
