//! The response types for the networks that peers offer, and for the policy of a host.

use super::view;
use crate::api::schema::{list, one_of, refer};
use arctic_core::model::{PeerId, Transport};
use ipnet::IpNet;

view! {
    pub struct SiteView => Site {
        /// Id of the peer
        peer_id: PeerId,
        /// Name of the peer
        peer_name: String,
        /// Networks that the peer offers to the cluster
        advertise: Vec<IpNet>,
        /// Whether the peer takes routes for the networks that others offer
        accept_routes: bool,
        /// Whether the peer may manage only itself and its own services
        restricted: bool,
        /// Rules of the peer's policy; null if the peer delivers everywhere
        policy: Option<Vec<String>>,
        +
        /// Whether the peer drops the traffic for accepted offers while it cannot carry it
        fail_closed: bool,
        /// Whether the peer delivers traffic with the addresses of its clients
        keep_addresses: bool,
        /// Transport of the peer's automatic services
        transport_type: Transport,
        /// Bandwidth limit of each automatic service in Mbit/s; 0 means unlimited
        bandwidth_limit_mbps: u32,
        /// Class of the automatic services: realtime, normal, background or null
        class: Option<String>,
        /// Whether the automatic services stay off metered uplinks
        avoid_metered: bool,
        /// Networks that an administrator allows the restricted member to offer; null if it has no grant
        granted: Option<Vec<IpNet>>,
        /// Whether the peer is an inline server
        inline: bool,
        /// Addresses that the peer offers to other inline servers
        inline_addresses: Vec<IpNet>,
        /// Whether the TCP connections of the inline server may take the proxy
        short_cut: bool,
        ;
        /// Notes on each rule of the peer's policy, in the order of the rules
        policy_notes: Vec<RuleNotesView>,
    }

    pub struct OfferView => Offer {
        /// Network that is offered
        network: IpNet,
        /// Peer that offers the network
        peer_id: PeerId,
        /// Name of that peer
        peer_name: String,
        /// What the connected agent does with the offer: routed, local, ignored or declined
        status: &'static str = one_of(["routed", "local", "ignored", "declined"]),
        /// Reason why the connected agent has no route for the offer, or does not use it for all traffic
        reason: Option<String>,
    }

    pub struct SiteListView => SiteList {
        sites: Vec<SiteView> = list(refer("Site")),
        offers: Vec<OfferView>,
    }

    pub struct PolicyRuleView => PolicyRule {
        /// Number of the rule, counted from 1
        number: usize,
        /// Text of the rule, with the names that its peers had when it was written
        rule: String,
        /// Text of the rule with the ids of its peers, for sending it back unchanged
        rule_with_ids: String,
        /// Number of flows that the rule has refused since the agent started
        refused_total: u64,
        +
        /// Ids of the peers that the rule names
        peer_ids: Vec<PeerId>,
        /// Reasons why the rule does not do what its text suggests
        warnings: Vec<String>,
    }

    /// An entry of a site's `policy_notes`.
    pub struct RuleNotesView => RuleNotes {
        /// Ids of the peers that the rule names
        peer_ids: Vec<PeerId>,
        /// Reasons why the rule does not do what its text suggests
        warnings: Vec<String>,
    }

    pub struct PolicyView => Policy {
        /// Whether the host has a policy; without one it delivers everywhere
        enabled: bool,
        /// Rules of the policy
        rules: Vec<PolicyRuleView>,
        /// Number of flows that were refused because no rule allows them
        refused_by_default_total: u64,
        ;
        /// Number that identifies these rules, for If-Match
        version: u64,
    }
}
