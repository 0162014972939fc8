//! Decides whether a gateway's /32 is the address of its site's router (sites.md §1).
//!
//! Other sites deliver through the gateway that publishes such an address. A /32 may as well belong to a name server on the
//! standby. One that the agent has not seen arrive is therefore only a *claim*, until the LAN's traffic or keepalived's checks
//! confirm it.

use crate::state::{EngineHandle, Shared};
use arctic_core::{
    model::{Mono, UnixTime, lock},
    routing::is_single_address,
};
use arctic_host::env::{Clock, FlowFilter};
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::time::sleep;

/// This many calls of `health --gateway` within `CHECKS_WITHIN` come from keepalived, and not from an operator who tries it.
const CHECKS_MIN: usize = 3;
const CHECKS_WITHIN: Duration = Duration::from_secs(30);
/// How long a new process keeps the claims that its predecessor has published, so that a reload moves no traffic.
const INHERITED_FOR: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How many of the latest flows each poll examines.
const FLOWS_MAX: usize = 64;

pub struct RouterClaims {
    clock: Arc<dyn Clock>,
    engines: Arc<EngineHandle>,
    state: Mutex<Claims>,
}

#[derive(Default)]
struct Claims {
    /// The host's addresses in the networks that it shares with another gateway.
    addresses: Vec<IpNet>,
    claims: BTreeMap<IpNet, Claim>,
    /// The addresses that the host has had ever since this process became a member.
    standing: Option<BTreeSet<IpNet>>,
    /// The times of the latest calls of `health --gateway`.
    checks: VecDeque<Mono>,
    first_review: Option<Mono>,
    /// The unconfirmed claims at the last review or poll.
    withheld: BTreeSet<IpNet>,
}

struct Claim {
    since: UnixTime,
    is_inherited: bool,
    /// Whether a host of the LAN has sent a flow through this gateway since then.
    has_clients: bool,
    /// Whether the other gateway has listed a /32 meanwhile. keepalived checks both, so its checks then confirm nothing.
    is_contested: bool,
}

impl RouterClaims {
    pub fn new(shared: &Shared) -> Self {
        Self { clock: shared.env.clock.clone(), engines: shared.engines.clone(), state: Mutex::default() }
    }

    pub fn note_health_check(&self) {
        lock(&self.state).note_check(self.clock.mono());
    }

    pub(crate) fn has_seen_host(&self) -> bool {
        lock(&self.state).standing.is_some()
    }

    /// Takes all of the host's present addresses.
    pub(crate) fn note_addresses(&self, present: BTreeSet<IpNet>) {
        lock(&self.state).note_addresses(present);
    }

    /// Takes the host's `addresses` in shared networks, those that its record lists, and those that the other members' records
    /// list. Returns those that it must not list.
    pub fn review(&self, addresses: Vec<IpNet>, published: &[IpNet], of_others: &[IpNet]) -> BTreeSet<IpNet> {
        let now = self.clock.mono();
        let mut state = lock(&self.state);
        state.follow(addresses, published, now, self.clock.unix());
        state.note_others(of_others);
        state.withheld = state.unconfirmed(now);
        state.withheld.clone()
    }

    /// Waits until another review would have another result.
    pub async fn changed(&self) {
        while lock(&self.state).lacks_clients() {
            if self.poll() {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
        std::future::pending().await
    }

    /// Looks for clients among the latest flows, and returns whether the unconfirmed claims have changed.
    fn poll(&self) -> bool {
        let filter = FlowFilter { service: None, state: None, busiest: false, limit: FLOWS_MAX };
        let latest = self.engines.questions().map(|engines| engines.flows(&filter)).unwrap_or_default();

        let mut state = lock(&self.state);
        latest.flows.iter().for_each(|flow| state.note_flow(flow.ends.client.ip(), flow.started_at));
        let unconfirmed = state.unconfirmed(self.clock.mono());
        std::mem::replace(&mut state.withheld, unconfirmed) != state.withheld
    }
}

impl Claims {
    fn note_addresses(&mut self, mut present: BTreeSet<IpNet>) {
        present.retain(|address| self.standing.as_ref().is_none_or(|standing| standing.contains(address)));
        self.standing = Some(present);
    }

    fn follow(&mut self, addresses: Vec<IpNet>, published: &[IpNet], now: Mono, since: UnixTime) {
        // If the address that has left was the router's, the clients say nothing about those that remain.
        if self.addresses.iter().any(|before| is_single_address(*before) && !addresses.contains(before)) {
            self.claims.clear();
        }

        let is_first = self.first_review.is_none();
        self.first_review.get_or_insert(now);
        let is_standing = |address: &&IpNet| self.standing.as_ref().is_none_or(|standing| standing.contains(address));
        for &address in addresses.iter().filter(|address| is_single_address(**address)).filter(is_standing) {
            let is_inherited = is_first && published.contains(&address);
            self.claims.entry(address).or_insert(Claim {
                since,
                is_inherited,
                has_clients: false,
                is_contested: false,
            });
        }
        self.addresses = addresses;
    }

    fn note_others(&mut self, listed: &[IpNet]) {
        let is_rival =
            |other: &IpNet| is_single_address(*other) && self.addresses.iter().any(|lan| lan.contains(other));
        if listed.iter().any(is_rival) {
            self.claims.values_mut().for_each(|claim| claim.is_contested = true);
        }
    }

    fn note_check(&mut self, now: Mono) {
        if self.checks.len() == CHECKS_MIN {
            self.checks.pop_front();
        }
        self.checks.push_back(now);
    }

    fn note_flow(&mut self, client: IpAddr, started_at: UnixTime) {
        let client = client.to_canonical();
        let is_own = self.addresses.iter().any(|own| own.addr() == client);
        if !is_own && self.addresses.iter().any(|lan| lan.contains(&client)) {
            self.claims.values_mut().for_each(|claim| claim.has_clients |= started_at >= claim.since);
        }
    }

    fn lacks_clients(&self) -> bool {
        self.claims.values().any(|claim| !claim.has_clients)
    }

    fn unconfirmed(&self, now: Mono) -> BTreeSet<IpNet> {
        let is_checked =
            self.checks.iter().filter(|at| now.saturating_since(**at) < CHECKS_WITHIN).count() == CHECKS_MIN;
        let is_new = self.first_review.is_some_and(|at| now.saturating_since(at) < INHERITED_FOR);
        let holds =
            |claim: &Claim| is_checked && !claim.is_contested || claim.has_clients || claim.is_inherited && is_new;
        self.claims.iter().filter(|(_, claim)| !holds(claim)).map(|(address, _)| *address).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUTER: &str = "10.71.1.1/32";
    const NAME_SERVER: &str = "10.71.1.53/32";

    fn at(second: u64) -> Mono {
        Mono::from_ms(second * 1000)
    }

    impl Claims {
        fn set(&mut self, second: u64, singles: &[&str], is_published: bool) {
            let addresses = Vec::from_iter(singles.iter().chain(&["10.71.1.3/24"]).map(|text| text.parse().unwrap()));
            let published = if is_published { addresses.clone() } else { vec![] };
            self.follow(addresses, &published, at(second), UnixTime::from_secs(second));
        }

        fn carry(&mut self, second: u64, client: &str) {
            self.note_flow(client.parse().unwrap(), UnixTime::from_secs(second));
        }

        fn is_confirmed(&self, second: u64) -> bool {
            self.unconfirmed(at(second)).is_empty()
        }
    }

    #[test]
    fn only_a_new_flow_from_another_host_of_the_lan_confirms_a_claim() {
        let mut claims = Claims::default();
        claims.set(10, &[ROUTER, NAME_SERVER], false);
        for (second, client) in [(9, "10.71.1.10"), (11, "10.71.1.3"), (11, "10.71.1.53"), (11, "10.71.2.10")] {
            claims.carry(second, client);
            assert!(!claims.is_confirmed(11), "{client}");
        }

        claims.carry(11, "10.71.1.10");
        assert!(claims.is_confirmed(1000));

        claims.set(1000, &[NAME_SERVER], true);
        assert!(!claims.is_confirmed(1000));
    }

    #[test]
    fn an_address_that_is_seen_to_arrive_needs_no_confirmation() {
        let mut claims = Claims::default();
        let [router, name_server] = [ROUTER, NAME_SERVER].map(|text| text.parse::<IpNet>().unwrap());
        claims.note_addresses([name_server].into());
        claims.note_addresses([router, name_server].into());
        claims.set(10, &[ROUTER, NAME_SERVER], false);
        assert_eq!(claims.unconfirmed(at(10)), [name_server].into());
    }

    #[test]
    fn health_checks_confirm_a_claim_only_while_they_are_regular() {
        let mut claims = Claims::default();
        claims.set(0, &[ROUTER], false);
        for (second, is_confirmed) in [(1, false), (3, false), (60, false), (62, false), (64, true), (66, true)] {
            claims.note_check(at(second));
            assert_eq!(claims.is_confirmed(second), is_confirmed, "{second}");
        }
        assert!(!claims.is_confirmed(100));
    }

    #[test]
    fn a_standby_with_another_single_address_is_no_master_before_or_after_a_failover() {
        let mut claims = Claims::default();
        let router = ROUTER.parse().unwrap();
        claims.note_addresses([NAME_SERVER.parse().unwrap()].into());
        claims.set(0, &[NAME_SERVER], false);
        claims.note_others(&[router]);
        [1, 3, 5].into_iter().for_each(|second| claims.note_check(at(second)));
        assert!(!claims.is_confirmed(5));

        claims.set(6, &[NAME_SERVER, ROUTER], false);
        claims.carry(7, "10.71.1.10");
        claims.set(8, &[NAME_SERVER], true);
        claims.note_others(&[router]);
        assert!(!claims.is_confirmed(8));
    }

    #[test]
    fn the_claim_of_an_earlier_process_lapses_without_confirmation() {
        let mut claims = Claims::default();
        claims.set(5, &[NAME_SERVER], true);
        claims.set(14, &[NAME_SERVER], true);
        assert_eq!([14, 15].map(|second| claims.is_confirmed(second)), [true, false]);
    }
}
