//! Limits the streams that are opened before their clients finish the handshake, so that a scan or SYN flood cannot take them
//! all.

use crate::permits::{Permit, Permits};
use std::{net::IpAddr, sync::Arc};

const PER_CLIENT: usize = 256;
/// The streams of a client that has completed a handshake before. They cover all connections that it opens within one RTT.
const PER_PROVEN_CLIENT: usize = 4096;
/// The extra streams for each server that a client gets after it has used up `PER_CLIENT`. A scan whose streams all wait for
/// dead hosts can then still find live ones.
const PER_SERVER: usize = 2;
const BEYOND_SHARES_MAX: usize = 1024;
/// The limit on streams for all clients together that have never completed a handshake, and whose addresses may be forged.
const UNPROVEN_MAX: usize = 4 * PER_CLIENT;

pub(super) struct Shares {
    proven: Arc<Permits<IpAddr>>,
    unproven: Arc<Permits<IpAddr>>,
    beyond: Arc<Permits<(IpAddr, IpAddr)>>,
}

#[expect(dead_code, reason = "the permits are only held")]
pub(super) enum Share {
    Own(Permit<IpAddr>),
    Beyond(Permit<(IpAddr, IpAddr)>),
}

impl Default for Shares {
    fn default() -> Self {
        Self {
            proven: Permits::new(PER_PROVEN_CLIENT, usize::MAX),
            unproven: Permits::new(PER_CLIENT, UNPROVEN_MAX),
            beyond: Permits::new(PER_SERVER, BEYOND_SHARES_MAX),
        }
    }
}

impl Shares {
    pub(crate) fn take(&self, client: IpAddr, is_proven: bool, server: IpAddr) -> Option<Share> {
        let own = if is_proven { &self.proven } else { &self.unproven };
        own.take(client).map(Share::Own).or_else(|| self.beyond.take((client, server)).map(Share::Beyond))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    #[test]
    fn a_flood_leaves_streams_for_other_clients_and_other_servers() {
        let (shares, host) = (Shares::default(), |n: u32| IpAddr::from(Ipv4Addr::from(n)));
        let flood: Vec<_> = (0..5000).filter_map(|_| shares.take(host(1), false, host(9))).collect();
        assert_eq!(flood.len(), PER_CLIENT + PER_SERVER);
        assert!(shares.take(host(2), false, host(9)).is_some() && shares.take(host(1), false, host(8)).is_some());
        let forged: Vec<_> = (10..5000).filter_map(|n| shares.take(host(n), false, host(9))).collect();
        assert_eq!(flood.len() + forged.len(), UNPROVEN_MAX + BEYOND_SHARES_MAX);
        assert!(shares.take(host(2), true, host(9)).is_some());
    }
}
