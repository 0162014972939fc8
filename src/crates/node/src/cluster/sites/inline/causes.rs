//! Puts into words why the traffic with an address of an inline server stays on the wire, and what the operator can do.

use crate::cluster::reinstalled::{reinstall_advice, succeeds};
use arctic_core::model::{InlineState, OnWire, PeerId, ServiceId, shell_word};
use arctic_host::inline::InlineStatus;
use arctic_store::{InlineBar, PeerOffers, PeerRow};
use std::{collections::BTreeMap, net::IpAddr};

const CARRY_ANYWAY: &str = "To have it encrypted all the same, run `arctic sites update --carry-near`.";

/// Why traffic stays on the wire.
#[derive(Debug, Clone)]
pub struct Cause {
    /// A clause that follows "because".
    pub reason: String,
    /// A command or a sentence, as in [`Finding::fix`](arctic_core::model::Finding::fix).
    pub fix: String,
    pub(super) weight: Weight,
}

/// Of the causes of a peer's addresses, the first in this order stands for the peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Weight {
    Paused,
    Problem,
    /// The wire is the better way, or the operator has chosen it.
    Intended,
    /// It is a problem only if none of the peer's addresses is carried, because servers often have addresses that others cannot reach.
    Minor,
    /// It will pass by itself in a moment.
    Transient,
    /// The address is of a family that this host lacks, so there is no traffic with it.
    Unreachable,
}

impl Weight {
    pub(super) fn state(self) -> InlineState {
        match self {
            Self::Paused => InlineState::Paused,
            Self::Problem | Self::Minor => InlineState::Failed,
            Self::Intended | Self::Unreachable => InlineState::Bypassed,
            Self::Transient => InlineState::Starting,
        }
    }
}

pub(super) fn cause(weight: Weight, reason: impl Into<String>, fix: impl Into<String>) -> Cause {
    Cause { reason: reason.into(), fix: fix.into(), weight }
}

pub(super) fn direct_route() -> Cause {
    cause(Weight::Intended, "a direct route covers it", "arctic routes list")
}

fn lacking_family(address: IpAddr) -> Cause {
    let family = if address.is_ipv4() { "IPv4" } else { "IPv6" };
    let reason = format!("this host has no {family} address on an inline interface");
    cause(Weight::Unreachable, reason, "Arctic carries it once this host has one.")
}

/// The facts from which the causes follow.
pub(super) struct Judge<'a> {
    pub own: PeerId,
    /// The addresses that this host offers.
    pub own_addresses: Vec<IpAddr>,
    pub members: &'a [PeerRow],
    pub status: &'a InlineStatus,
    /// Whether the operator wants the encryption, and so must hear of all that takes the wire.
    pub carries_near: bool,
    /// The names of the services that are paused one by one.
    pub paused_services: BTreeMap<ServiceId, String>,
}

impl Judge<'_> {
    fn member(&self, peer: PeerId) -> Option<&PeerRow> {
        self.members.iter().find(|member| member.peer_id == peer)
    }

    pub(super) fn name(&self, peer: PeerId) -> String {
        self.member(peer).map_or_else(|| peer.to_string(), PeerRow::display_name)
    }

    /// Returns why an address stays on the wire, if it does.
    pub(super) fn judge(
        &self,
        peer: PeerId,
        offers: &PeerOffers,
        address: IpAddr,
        bar: Option<&InlineBar>,
    ) -> Option<Cause> {
        let name = self.name(peer);
        if let Some(bar) = bar {
            return Some(self.explain_bar(peer, address, bar));
        }
        if !self.own_addresses.is_empty() && self.own_addresses.iter().all(|own| own.is_ipv4() != address.is_ipv4()) {
            return Some(lacking_family(address));
        }

        match self.status.addresses.get(&(peer, address)) {
            Some(state) => state.map(|state| self.explain(peer, offers, state)),
            None if offers.outgoing.is_none() => Some(cause(
                Weight::Transient,
                format!("this host has no service to {name} yet"),
                "arctic license status",
            )),
            None if offers.incoming.is_none() => {
                let fix = format!("If this lasts, run `arctic sites list` on {name}.");
                Some(cause(Weight::Transient, format!("{name} has no service to this host yet"), fix))
            }
            None => Some(self.explain(peer, offers, OnWire::Starting)),
        }
    }

    /// Says what to do if two members that offer the same address are identities of one host.
    fn explain_reinstall(&self, one: PeerId, other: PeerId) -> Option<Cause> {
        let (one, other) = (self.member(one)?, self.member(other)?);
        let (new, old) = [(one, other), (other, one)].into_iter().find(|(new, old)| succeeds(new, old))?;
        let name = new.display_name();
        Some(cause(Weight::Minor, format!("two identities of {name} offer it"), reinstall_advice(&name, old.peer_id)))
    }

    fn explain_bar(&self, peer: PeerId, address: IpAddr, bar: &InlineBar) -> Cause {
        let name = &self.name(peer);
        let (reason, fix) = match bar {
            InlineBar::NotGranted => (
                format!("{name} is a restricted member without a grant for it"),
                format!(
                    "Name it with that member's other networks: `arctic sites grant {} {address}`.",
                    shell_word(name)
                ),
            ),
            InlineBar::Shared(other) => {
                let reason = format!("{} offers it too", self.name(*other));
                let shared = cause(Weight::Minor, reason, "Remove the address from one of the two servers.");
                return self.explain_reinstall(peer, *other).unwrap_or(shared);
            }
            InlineBar::FailClosed(service) => (
                format!("the fail-closed service {service} covers it"),
                "Delete that route, or run `arctic up --host-to-host` on both servers.".to_owned(),
            ),
        };
        cause(Weight::Problem, reason, fix)
    }

    fn explain_pause(&self, offers: &PeerOffers) -> Cause {
        let own = self.name(self.own);
        match offers.outgoing.and_then(|service| self.paused_services.get(&service)) {
            Some(service) => {
                let fix = format!("Run `arctic services resume {service}` on {own}.");
                cause(Weight::Paused, format!("the service {service} is paused"), fix)
            }
            None => cause(Weight::Paused, format!("{own} is paused"), format!("Run `arctic up` on {own}.")),
        }
    }

    fn explain(&self, peer: PeerId, offers: &PeerOffers, state: OnWire) -> Cause {
        let name = self.name(peer);
        let port =
            self.member(peer).and_then(|row| row.body.as_ref()).map(|body| body.data_ports).unwrap_or_default().iptun;
        let problem = |reason: String, fix: String| cause(Weight::Problem, reason, fix);
        match state {
            OnWire::Starting => cause(Weight::Transient, "its first test is under way", "arctic sites list"),
            OnWire::Paused => self.explain_pause(offers),
            OnWire::PeerPaused => cause(
                Weight::Paused,
                format!("{name} is paused"),
                format!("Run `arctic up` on {name}, or resume the service that is paused there."),
            ),
            OnWire::PeerStopped => {
                problem(format!("the agent of {name} has stopped"), format!("Start the agent on {name}."))
            }
            OnWire::Silent => problem(
                format!("the agent of {name} has stopped responding there"),
                format!(
                    "Check that the agent of {name} runs, and that the firewalls between the servers allow UDP port {port}."
                ),
            ),
            OnWire::HoldDown => problem(
                format!("{name} has only just begun to respond again"),
                "Wait 10 s, after which Arctic carries it again.".to_owned(),
            ),
            OnWire::Unproven => cause(
                Weight::Minor,
                format!("the agent of {name} does not respond there"),
                format!("Open UDP port {port} of that agent. If {name} is behind 1:1 NAT, give it `--public-address`."),
            ),
            OnWire::NoDirectPath => problem(
                format!("the session with {name} does not use UDP on an inline interface"),
                format!(
                    "Open UDP port {port} between the two servers, or name the interface between them with `--inline=INTERFACE`."
                ),
            ),
            OnWire::NotCaptured => match self.status.faults.iter().flatten().next() {
                Some(fault) => problem("this host cannot capture packets".to_owned(), fault.fix.clone()),
                None => cause(
                    Weight::Minor,
                    "its route leaves by another interface, or IPsec or another program's tc filter takes its packets first",
                    "Name that interface with `--inline=INTERFACE`, or end that filter's action with `continue`.",
                ),
            },
            OnWire::NotAccepted => cause(
                Weight::Minor,
                format!("{name} does not take this host's matching address"),
                format!("Run `arctic sites list` on {name} for the reason."),
            ),
            OnWire::PeerTooOld => problem(
                format!("{name} runs 0.7.0, which would pass the provider's firewall"),
                format!("Upgrade {name}."),
            ),
            OnWire::SmallMtu => cause(
                if self.carries_near { Weight::Problem } else { Weight::Intended },
                format!("the path to {name} drops packets of 1,280 bytes"),
                "Arctic carries it once the path passes them.",
            ),
            OnWire::Near => {
                cause(Weight::Intended, format!("{name} is near, and the path loses nothing"), CARRY_ANYWAY)
            }
            OnWire::Throttled => cause(Weight::Intended, format!("the path to {name} throttles UDP"), CARRY_ANYWAY),
            OnWire::Direct => direct_route(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // accepts: 127-4
    #[test]
    fn an_address_of_a_family_that_this_host_lacks_is_not_blamed_on_a_closed_port() {
        let [own, peer] = [1, 2].map(|byte| PeerId::from_bytes([byte; 16]));
        let [v4, v6] = ["203.0.113.20", "2001:db8::20"].map(|address| address.parse::<IpAddr>().unwrap());
        let addresses = [v4, v6].map(|address| ((peer, address), Some(OnWire::Unproven))).into();
        let judge = Judge {
            own,
            own_addresses: vec![IpAddr::from([198, 51, 100, 10])],
            members: &[],
            status: &InlineStatus { addresses, ..InlineStatus::default() },
            carries_near: false,
            paused_services: BTreeMap::new(),
        };

        let [of_v4, of_v6] = [v4, v6].map(|address| judge.judge(peer, &PeerOffers::default(), address, None).unwrap());
        assert!(of_v4.fix.starts_with("Open UDP port"));
        assert_eq!(of_v6.reason, "this host has no IPv6 address on an inline interface");
        assert!(of_v4.weight < of_v6.weight && of_v6.weight.state() == InlineState::Bypassed);
    }
}
