//! Tracks this host's current and former addresses, so that the endpoints in its `peer` record follow address changes,
//! even across a restart (cluster.md §2).

use super::{Ledger, Own, accept::list_endpoints};
use arctic_core::{model::Endpoint, wire::handshake::bounded_endpoints};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, net::IpAddr, num::NonZeroU16};

/// The limit on former addresses that stay among this agent's advertised endpoints. Each one can cost other peers a
/// failed connection attempt.
const STALE_ENDPOINTS_MAX: usize = 2;

/// This host's current and former IP addresses and its API port, which are saved to detect an address change across a
/// restart.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AddressHistory {
    /// The host's current addresses, plus former addresses that are still among this agent's advertised endpoints.
    addresses: BTreeSet<IpAddr>,
    /// The API port that the agent used when it last wrote its `peer` record.
    api_port: Option<NonZeroU16>,
}

/// The host's current addresses and API port.
#[derive(Debug, Clone)]
pub struct HostAddresses {
    /// The host's addresses that other hosts may be able to reach.
    pub addresses: BTreeSet<IpAddr>,
    pub api_port: NonZeroU16,
    /// The source addresses that the host uses to reach its peers. They replace advertised endpoints that [are out of
    /// date](AddressHistory::has_moved), and are not needed otherwise.
    pub towards_peers: Vec<IpAddr>,
}

impl HostAddresses {
    fn has(&self, endpoint: &Endpoint) -> bool {
        endpoint.ip().is_some_and(|ip| self.addresses.contains(&ip))
    }
}

impl AddressHistory {
    /// Returns whether the advertised endpoints `listed` are out of date, because the API port has changed or the host
    /// has lost a listed address. Lost addresses at the end of the list do not count, as long as the host still has an
    /// address that is listed before them.
    pub fn has_moved(&self, listed: &[Endpoint], host: &HostAddresses) -> bool {
        let last = listed.iter().rposition(|endpoint| host.has(endpoint)).unwrap_or(listed.len());
        self.api_port.is_some_and(|port| port != host.api_port) || listed[..last].iter().any(|e| self.has_lost(e, host))
    }

    fn has_lost(&self, endpoint: &Endpoint, host: &HostAddresses) -> bool {
        !host.has(endpoint) && self.knows(endpoint)
    }

    /// Returns whether the endpoint's address is a current or remembered former address of this host.
    pub fn knows(&self, endpoint: &Endpoint) -> bool {
        endpoint.ip().is_some_and(|ip| self.addresses.contains(&ip))
    }

    /// Returns the endpoints that the `peer` record should list from now on. If the host has moved, the source
    /// addresses that it uses to reach its peers replace the stale endpoints.
    ///
    /// Stale endpoints move to the end rather than being dropped, because peers that know them would report them again,
    /// and the address may come back. Names and a router's external address stay in place, because they may still lead
    /// to this host.
    pub fn follow(&mut self, listed: &[Endpoint], host: &HostAddresses) -> Vec<Endpoint> {
        let old_port = self.api_port.unwrap_or(host.api_port);
        let mut endpoints = listed.to_vec();
        if self.has_moved(listed, host) && !host.towards_peers.is_empty() {
            let is_old = |e: &Endpoint| {
                self.has_lost(e, host) || (host.has(e) && old_port != host.api_port && e.port() == old_port.get())
            };
            let place = listed.iter().position(is_old).unwrap_or(listed.len());
            let (mut old, mut current): (Vec<_>, Vec<_>) = endpoints.into_iter().partition(is_old);
            let own =
                host.towards_peers.iter().filter_map(|ip| Endpoint::new(&ip.to_string(), host.api_port.get()).ok());
            let own: Vec<Endpoint> = own.filter(|endpoint| host.has(endpoint)).collect();
            current.splice(place..place, own);
            old.truncate(STALE_ENDPOINTS_MAX);
            endpoints = bounded_endpoints(&[current, old].concat());
        }
        if self.api_port.is_none() || !host.towards_peers.is_empty() {
            self.api_port = Some(host.api_port);
        }
        self.addresses.retain(|ip| endpoints.iter().any(|endpoint| endpoint.ip() == Some(*ip)));
        self.addresses.extend(&host.addresses);
        endpoints
    }
}

/// Updates the endpoints in this agent's `peer` record to the host's current addresses, and returns the address history
/// that the caller must save.
pub fn follow_host<L: Ledger>(
    ledger: &L,
    own: Own<'_>,
    mut places: AddressHistory,
    host: &HostAddresses,
) -> Result<AddressHistory, L::Error> {
    let Some(row) = ledger.peer(own.author.peer_id)? else { return Ok(places) };
    let listed = row.all_endpoints();
    let endpoints = places.follow(&listed, host);
    if endpoints != listed {
        list_endpoints(ledger, own.author, row, endpoints)?;
    }
    Ok(places)
}
