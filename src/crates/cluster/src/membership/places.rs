//! Where the host of this agent is, and was: the own record follows it, also over a restart (cluster.md §2).

use super::{Ledger, Own, accept::list_endpoints};
use arctic_core::{model::Endpoint, wire::handshake::bounded_endpoints};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, net::IpAddr, num::NonZeroU16};

/// So many endpoints that lead here no more are listed still: each costs who looks for this agent the time of an attempt.
const OLD_PLACES: usize = 2;

/// What is kept of the addresses of this host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Places {
    /// Those that it has, and those that it had and an endpoint still names.
    addresses: BTreeSet<IpAddr>,
    /// For which the record was written.
    api_port: Option<NonZeroU16>,
}

/// The host as it is now.
#[derive(Debug, Clone)]
pub struct Whereabouts {
    /// Those that other hosts may reach.
    pub addresses: BTreeSet<IpAddr>,
    pub api_port: NonZeroU16,
    /// Those by which it calls its peers; needed where it [has moved](Places::has_moved).
    pub towards_peers: Vec<IpAddr>,
}

impl Whereabouts {
    fn has(&self, endpoint: &Endpoint) -> bool {
        endpoint.ip().is_some_and(|ip| self.addresses.contains(&ip))
    }
}

impl Places {
    /// Whether the host has another port, or has lost an address that is listed before one that it has.
    pub fn has_moved(&self, listed: &[Endpoint], host: &Whereabouts) -> bool {
        let last = listed.iter().rposition(|endpoint| host.has(endpoint)).unwrap_or(listed.len());
        self.api_port.is_some_and(|port| port != host.api_port) || listed[..last].iter().any(|e| self.has_lost(e, host))
    }

    fn has_lost(&self, endpoint: &Endpoint, host: &Whereabouts) -> bool {
        !host.has(endpoint) && self.knows(endpoint)
    }

    /// Whether the host has this address, or had it.
    pub fn knows(&self, endpoint: &Endpoint) -> bool {
        endpoint.ip().is_some_and(|ip| self.addresses.contains(&ip))
    }

    /// What the own record lists from now on: where the host has moved, the addresses by which it calls its peers stand in
    /// the place of what leads here no more. That comes last, for peers that know it would tell it anew as the place where
    /// they found this agent, and the address may return. A name, or the outer address of a router, may lead here as before.
    pub fn follow(&mut self, listed: &[Endpoint], host: &Whereabouts) -> Vec<Endpoint> {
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
            old.truncate(OLD_PLACES);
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

/// Brings the own record to where the host is now; gives what is to be kept of that.
pub fn follow_host<L: Ledger>(
    ledger: &L,
    own: Own<'_>,
    mut places: Places,
    host: &Whereabouts,
) -> Result<Places, L::Error> {
    let Some(row) = ledger.peer(own.author.peer_id)? else { return Ok(places) };
    let listed = row.all_endpoints();
    let endpoints = places.follow(&listed, host);
    if endpoints != listed {
        list_endpoints(ledger, own.author, row, endpoints)?;
    }
    Ok(places)
}
