//! Remembers which destinations accept connections, so that clients can get their SYN-ACK before the target peer has connected.

use super::guesses::Guesses;
use arctic_core::{model::lock, routing::ForwardedService};
use arctic_host::kernel::VOUCHED_FOR;
use arctic_transport::recent::Recent;
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Mutex,
    time::Duration,
};
use tokio::time::Instant;

/// The time within which a client is expected to complete the TCP handshake after its SYN-ACK, unless it has abandoned
/// the connection.
const CLIENT_WITHIN: Duration = Duration::from_secs(1);
/// The maximum number of destinations that are remembered as open, and as closed.
const MAX_KNOWN: usize = 32_768;
/// The number of consecutive connections that a destination must accept to count as reliable. The source peer's kernel
/// may then send SYN-ACKs to that destination's clients without waiting for the agent. A pause of `VOUCHED_FOR` between
/// two connections restarts the count.
const STEADY_FROM: u32 = 8;
const MAX_STEADY: usize = 4096;

pub(crate) struct Destinations {
    known: Mutex<Known>,
    /// For each destination, when the agent began to send SYN-ACKs to clients early, before the target peer had
    /// connected. The entry is removed when a client completes its TCP handshake. If no client does so within
    /// `CLIENT_WITHIN`, the next SYN-ACK waits until the target peer has connected. Otherwise a health check that never
    /// completes the handshake would always see an open port.
    early_synacks: Mutex<BTreeMap<(u32, SocketAddr), Instant>>,
    /// The number of consecutive connections that each destination has accepted, and the time of the last one.
    taken: Mutex<BTreeMap<(u32, SocketAddr), (u32, Instant)>>,
}

/// The destinations by the result of their last connection. Each entry is a service's fwmark and an address.
struct Known {
    open: Recent<(u32, SocketAddr)>,
    closed: Recent<(u32, SocketAddr)>,
    guesses: Guesses,
}

impl Known {
    fn accepts(&self, key: &(u32, SocketAddr)) -> Option<bool> {
        if self.open.contains(key) { Some(true) } else { self.closed.contains(key).then_some(false) }
    }
}

impl Default for Destinations {
    fn default() -> Self {
        let known = Known { open: Recent::new(MAX_KNOWN), closed: Recent::new(MAX_KNOWN), guesses: Guesses::default() };
        Self { known: Mutex::new(known), early_synacks: Mutex::default(), taken: Mutex::default() }
    }
}

impl Destinations {
    /// Records whether the target peer could connect to a destination.
    pub(crate) fn learn(
        &self,
        service: &ForwardedService,
        client: IpAddr,
        dest: SocketAddr,
        answers: bool,
        now: Instant,
    ) {
        let Some(mark) = service.mark else { return };
        let mut taken = lock(&self.taken);
        if taken.len() >= MAX_STEADY {
            taken.clear();
        }
        let (in_a_row, last) = taken.entry((mark, dest)).or_insert((0, now));
        let before = if now - *last < VOUCHED_FOR { *in_a_row } else { 0 };
        *in_a_row = if answers { before.saturating_add(1) } else { 0 };
        *last = now;
        drop(taken);
        let known = &mut *lock(&self.known);
        if dest.is_ipv4() && known.accepts(&(mark, dest)).is_none() {
            known.guesses.handle_result(mark, client, dest, answers, now);
        }
        let (from, to) =
            if answers { (&mut known.closed, &mut known.open) } else { (&mut known.open, &mut known.closed) };
        from.remove(&(mark, dest));
        to.insert((mark, dest));
    }

    /// Records that a client has completed its TCP handshake for a destination.
    pub(crate) fn client_connected(&self, service: &ForwardedService, dest: SocketAddr) {
        if let Some(mark) = service.mark {
            lock(&self.early_synacks).remove(&(mark, dest));
        }
    }

    pub(crate) fn may_send_synack_early(&self, mark: u32, client: IpAddr, dest: SocketAddr, now: Instant) -> bool {
        let mut known = lock(&self.known);
        match known.accepts(&(mark, dest)) {
            Some(true) => drop(known),
            Some(false) => return false,
            None => return dest.is_ipv4() && known.guesses.try_guess(mark, client, dest, now),
        }
        let mut early_synacks = lock(&self.early_synacks);
        if early_synacks.len() >= MAX_KNOWN {
            early_synacks.clear();
        }
        let since = *early_synacks.entry((mark, dest)).or_insert(now);
        let may = now - since < CLIENT_WITHIN;
        if !may {
            early_synacks.remove(&(mark, dest));
        }
        may
    }

    pub(crate) fn is_in_steady_use(&self, mark: u32, dest: SocketAddr, now: Instant) -> bool {
        let taken = lock(&self.taken);
        taken.get(&(mark, dest)).is_some_and(|(in_a_row, last)| *in_a_row >= STEADY_FROM && now - *last < VOUCHED_FOR)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use arctic_core::model::{PeerId, Rng, Transport, UnixTime};

    pub(crate) const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));

    pub(crate) fn service() -> ForwardedService {
        let peer = |n| PeerId::mint(UnixTime::from_ms(n), &mut Rng::from_seed([1; 32]));
        ForwardedService {
            source: peer(1),
            target: peer(2),
            other_targets: vec![],
            transport: Transport::Tcp,
            transparent: false,
            avoids_metered: false,
            limit_mbps: 0,
            mark: Some(1),
            routes: vec![],
            whole_interface: false,
            port_routes: Vec::new(),
        }
    }

    #[test]
    fn steady_use_starts_at_eight_connections_and_ends_on_a_pause_or_refusal() {
        let (destinations, service, dest) = (Destinations::default(), service(), "192.0.2.1:80".parse().unwrap());
        let mut now = Instant::now();
        let mut is_steady_after = |times, every_ms, answers| {
            for _ in 0..times {
                now += Duration::from_millis(every_ms);
                destinations.learn(&service, CLIENT, dest, answers, now);
            }
            assert!(!destinations.is_in_steady_use(2, dest, now), "another service leads to another site");
            assert!(!destinations.is_in_steady_use(1, dest, now + Duration::from_millis(200)));
            destinations.is_in_steady_use(1, dest, now)
        };
        assert!(!is_steady_after(7, 199, true));
        assert!(is_steady_after(1, 199, true));
        assert!(!is_steady_after(1, 1, false));
        assert!(!is_steady_after(7, 1, true));
        assert!(!is_steady_after(20, 200, true));
    }

    #[test]
    fn early_synacks_stop_for_a_closed_port_and_need_a_success_on_ipv6() {
        let (destinations, service) = (Destinations::default(), service());
        let [v4, v6]: [SocketAddr; 2] = ["192.0.2.1:80", "[2001:db8::1]:80"].map(|dest| dest.parse().unwrap());
        let start = Instant::now();
        let promises = |mark, now| [v4, v6].map(|dest| destinations.may_send_synack_early(mark, CLIENT, dest, now));
        assert_eq!(promises(1, start), [true, false]);
        for answers in [false, true, false] {
            [v4, v6].into_iter().for_each(|dest| destinations.learn(&service, CLIENT, dest, answers, start));
            assert_eq!(promises(1, start), [answers; 2]);
            assert_eq!(promises(2, start), [true, false], "another service leads to another site");
        }
        [v4, v6].into_iter().for_each(|dest| destinations.learn(&service, CLIENT, dest, true, start));
        let later = start + CLIENT_WITHIN;
        assert_eq!(promises(1, later), [false; 2], "no client has completed a handshake");
        assert_eq!(promises(1, later), [true; 2], "the target peer has tested the destination");
        [v4, v6].into_iter().for_each(|dest| destinations.client_connected(&service, dest));
        assert_eq!(promises(1, later + CLIENT_WITHIN), [true; 2]);
    }
}
