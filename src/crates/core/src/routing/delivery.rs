//! Decides whether this host delivers the traffic that a peer sends it (sites.md §2).

use super::{Consent, Forwarding, Offerers, is_private, is_routable_host};
use crate::model::{Denial, Destination, PeerId, Policy, PolicyRule, Sender};
use ipnet::IpNet;
use std::{collections::BTreeSet, net::IpAddr};

/// What limits a host's deliveries besides its own policy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeliveryLimits {
    pub cluster_policy: Option<Policy>,
    /// The peers that offer each network. This is empty unless a policy names source networks.
    pub offerers: Offerers,
    /// See [`super::OwnSite::unrouted`].
    pub unrouted: BTreeSet<IpNet>,
    /// The host's own addresses, including public ones behind NAT. `allow to internet` does not admit them.
    pub own_addresses: BTreeSet<IpAddr>,
    pub consent: Consent,
}

impl DeliveryLimits {
    /// Returns whether a policy decides what the host delivers, in place of its offers.
    pub fn has_widening_policy(&self, own_policy: Option<&Policy>) -> bool {
        own_policy.is_some() || self.cluster_policy.is_some() && !self.consent.obeys_only_root
    }
}

/// Why a host does not deliver traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Withheld {
    ByHost(Denial),
    ByCluster(Denial),
    /// The host has no policy, and its offers do not cover the destination.
    NotAgreed,
    /// The host offers the address, but has only a default route for it, which would send the traffic to its internet provider.
    NoRoute,
    SiteDown,
}

impl Withheld {
    pub fn is_by_policy(self) -> bool {
        matches!(self, Self::ByHost(_) | Self::ByCluster(_) | Self::NotAgreed)
    }

    /// Returns the reason in terms of the host's own policy.
    pub fn denial(self) -> Denial {
        if let Self::ByHost(denial) = self { denial } else { Denial::NotAllowed }
    }
}

impl Forwarding {
    /// Returns whether delivering to this address, after NAT, would hand a private destination to the provider.
    pub fn is_unrouted(&self, ip: IpAddr) -> bool {
        self.unrouted.iter().any(|network| network.contains(&ip))
    }

    /// Returns this host's own addresses, as far as its deliveries need them.
    pub fn own_addresses(&self) -> &BTreeSet<IpAddr> {
        &self.sites.limits.own_addresses
    }

    /// Like [`Self::check_delivery`], for a client whose address is not known.
    pub fn check_policy(&self, from: PeerId, to: Destination) -> Result<(), Denial> {
        self.check_delivery(from, None, to).map_err(Withheld::denial)
    }

    /// Checks whether this host may deliver the traffic of a client behind the peer `from`.
    pub fn check_delivery(&self, from: PeerId, client: Option<IpAddr>, to: Destination) -> Result<(), Withheld> {
        let DeliveryLimits { cluster_policy, offerers, unrouted, own_addresses, consent } = &self.sites.limits;
        let check = |policy: &Policy| {
            let sender = offerers.sender(from, self.peers.get(&from).ok_or(Denial::NotAllowed)?.public_key, client);
            let mut addresses = [to.ip].into_iter().chain(self.sites.host_behind(to.ip));
            let decide = |ip| {
                policy.decide(&Sender { targets_host: own_addresses.contains(&ip), ..sender }, Destination { ip, ..to })
            };
            addresses.try_for_each(|ip| decide(ip).map(drop)).map(|()| sender)
        };
        let sender = self.policy.as_deref().map(check).transpose().map_err(Withheld::ByHost)?;
        // A restricted member's traffic for another site needs a rule that names the member. That site would see this host as
        // the sender, and so could not apply its own rules for the member.
        let needs_own_rule =
            from.is_restricted() && (self.sites.is_at_another_site(to.ip) || self.passes_on(from, to.ip));
        if needs_own_rule && !self.policy.as_deref().zip(sender).is_some_and(|(own, sender)| names(own, &sender, to)) {
            // If the destination's site is down, the member has only fallen back to this host's wider offer. Report the
            // outage as the cause, and not the policy.
            let is_down = self.select(to.ip, to.ip, None).is_some_and(|route| self.unreachable.contains(&route.target));
            return Err(if is_down { Withheld::SiteDown } else { Withheld::ByHost(Denial::NotAllowed) });
        }
        cluster_policy.as_ref().map(check).transpose().map_err(Withheld::ByCluster)?;
        let is_own = own_addresses.contains(&to.ip) || self.sites.host_behind(to.ip).next().is_some();
        let is_relayed = || consent.may_relay() && self.sites.is_at_another_site(to.ip) && self.passes_on(from, to.ip);
        let has_policy = self.sites.limits.has_widening_policy(self.policy.as_deref());
        if !has_policy && !consent.covers(from, to, is_own) && !is_relayed() {
            return Err(Withheld::NotAgreed);
        }
        let is_unrouted = unrouted.range(..=IpNet::from(to.ip)).next_back().is_some_and(|net| net.contains(&to.ip));
        if is_unrouted && !self.passes_on(from, to.ip) { Err(Withheld::NoRoute) } else { Ok(()) }
    }

    /// Returns the rule under which a refused flow is counted, if a policy refused it, and a sentence that explains why.
    pub fn explain_withheld(&self, why: Withheld) -> (Option<String>, String) {
        match (why, &self.sites.limits.cluster_policy) {
            (Withheld::ByHost(denial), _) => {
                let (rule, reason) = self.explain_denial(denial);
                (Some(rule), reason)
            }
            (Withheld::ByCluster(denial), Some(policy)) => {
                (Some(policy.cluster_rule_of(denial)), policy.describe(denial, "the cluster"))
            }
            (Withheld::NotAgreed, _) => {
                let reason =
                    "this host has not agreed to deliver there; `arctic doctor` there names the rules that allow it";
                (Some(Policy::default().rule_of(Denial::NotAllowed)), reason.to_owned())
            }
            (Withheld::SiteDown, _) => (None, "the address is at another site, which is down".to_owned()),
            _ => (None, "this host offers the address, but has only a default route for it".to_owned()),
        }
    }

    /// Returns the rule behind a result of [`Self::check_policy`], and a sentence that explains it.
    pub(crate) fn explain_denial(&self, denial: Denial) -> (String, String) {
        let none = Policy::default();
        let policy = self.policy.as_deref().unwrap_or(&none);
        let reason = match self.policy {
            Some(_) if denial == Denial::NotAllowed && self.peers.keys().any(|peer| peer.is_restricted()) => format!(
                "{}; a restricted member's traffic for another site needs a rule that names the member",
                policy.describe(denial, "this host")
            ),
            Some(_) => policy.describe(denial, "this host"),
            None => "this host has no policy that lets it pass a restricted member's traffic on to another peer".into(),
        };
        (policy.rule_of(denial), reason)
    }
}

/// Returns whether this host's firewall may see the address that the peer `from` claims for its client. Unlike in a plain tunnel,
/// a peer that forges the address still gets the replies, so it could abuse firewall rules that trust the address's real owner.
pub fn is_credible_client(forwarding: &Forwarding, from: PeerId, client: IpAddr) -> bool {
    let sites = &forwarding.sites;
    let is_unclaimed = || is_private(client) && !sites.is_at_another_site(client);
    is_routable_host(client)
        && !sites.is_at_this_site(client)
        && (!from.is_restricted() || sites.belongs_to(from, client) || is_unclaimed())
}

/// Returns whether an `allow` rule for this traffic names the sending peer.
fn names(policy: &Policy, sender: &Sender, to: Destination) -> bool {
    let names_it = |rule: &PolicyRule| {
        let covers = rule.to.is_empty() || rule.to.iter().any(|net| net.contains(&to.ip));
        rule.allows && rule.from.contains(&sender.peer) && covers && rule.ports.may_match(to)
    };
    policy.peers.get(&sender.peer).is_some_and(|named| named.public_key == sender.key)
        && policy.rules.iter().any(names_it)
}
