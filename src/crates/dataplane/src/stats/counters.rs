//! What the engine carried and what it refused, and why; read by metrics and status.

use crate::{flows::FlowTable, iptun::TunnelRefusal, limits::REFUSAL_LOG_INTERVAL, meter::Meter};
use arctic_core::{
    model::{PeerId, ServiceId, lock},
    routing::Forwarding,
    wire::stream::StreamRefusal,
};
use arctic_host::env::{ServiceTraffic, Traffic};
use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};
use tokio::time::Instant;

/// Why a captured flow, a connection of another engine, or a stream was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    /// The intercept listener was dialled directly.
    NotCaptured,
    /// No route covers the captured flow any more.
    NoRoute,
    /// The target is not a trusted peer.
    UnknownTarget,
    /// The service asks for a transport that this engine does not have; it is not carried over another one.
    TransportUnavailable,
    /// This engine is at its limit of flows, handshakes or idle connections.
    Busy,
    /// Every local port is taken for the other end.
    NoPort,
    /// The target could not be connected, or proved another key.
    TargetUnreachable,
    /// The connection to the target ended before the exit answered.
    NoReply,
    /// A peer broke the protocol of streams.
    Protocol,
    /// A handshake of TLS or Noise failed: unknown key, or another protocol.
    Handshake,
    /// The exit said no: counted at the source and at the exit.
    Exit(StreamRefusal),
    /// A packet of the IP tunnel.
    Tunnel(TunnelRefusal),
}

impl Refusal {
    /// Whether it says nothing of the next connection to the same destination.
    pub(crate) fn is_passing(self) -> bool {
        matches!(self, Self::Busy | Self::NoPort | Self::Exit(StreamRefusal::Busy))
    }

    /// The word for metrics.
    pub fn label(self) -> &'static str {
        self.words().0
    }

    fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::NotCaptured => ("not_captured", "connection was not captured but dialled directly"),
            Self::NoRoute => ("no_route", "no route covers the flow"),
            Self::UnknownTarget => ("unknown_target", "target is not a trusted peer"),
            Self::TransportUnavailable => ("transport_unavailable", "transport not available"),
            Self::Busy => ("busy", "limit of concurrent connections reached"),
            Self::NoPort => ("no_port", "no local port is left (net.ipv4.ip_local_port_range)"),
            Self::TargetUnreachable => ("target_unreachable", "target peer could not be connected"),
            Self::NoReply => ("no_reply", "connection to the target ended before it answered"),
            Self::Protocol => ("protocol", "peer broke the stream protocol"),
            Self::Handshake => ("handshake", "handshake failed"),
            Self::Exit(refusal) => (refusal.label(), refusal.text()),
            Self::Tunnel(refusal) => (refusal.label(), refusal.text()),
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.words().1)
    }
}

/// How often each reason was counted, and when it was logged last: a flood writes one line of a reason a minute.
#[derive(Default)]
struct Refusals(Mutex<BTreeMap<Refusal, (u64, Instant)>>);

impl Refusals {
    /// Counts one; whether it is to be logged.
    fn add(&self, refusal: Refusal, now: Instant) -> bool {
        let mut refusals = lock(&self.0);
        let (count, logged) = refusals.entry(refusal).or_insert((0, now));
        *count += 1;
        let due = *count == 1 || now - *logged >= REFUSAL_LOG_INTERVAL;
        if due {
            *logged = now;
        }
        due
    }

    /// By their words: those of packets of the IP tunnel, or the others.
    fn counts(&self, of_tunnel: bool) -> BTreeMap<&'static str, u64> {
        let refusals = lock(&self.0);
        let wanted = refusals.iter().filter(|(refusal, _)| matches!(refusal, Refusal::Tunnel(_)) == of_tunnel);
        wanted.map(|(refusal, (count, _))| (refusal.label(), *count)).collect()
    }
}

/// Of one service, as seen by this peer as its source or its target. Bytes are payload.
#[derive(Default)]
pub struct ServiceCounters {
    pub(crate) meter: Meter,
    pub(crate) opened: AtomicU64,
    pub(crate) active: AtomicU64,
    pub(crate) tunnel_packets: AtomicU64,
    pub(crate) tunnel_repaired: AtomicU64,
    pub(crate) tunnel_parity_bytes: AtomicU64,
    refused: Refusals,
}

/// Of the engine.
#[derive(Default)]
pub struct Counters {
    services: Mutex<BTreeMap<ServiceId, Arc<ServiceCounters>>>,
    pub(crate) flows: Arc<FlowTable>,
    /// Refusals that belong to no known service.
    other: Refusals,
}

impl Counters {
    pub fn services(&self) -> Traffic {
        self.lock().iter().map(|(id, counters)| (*id, counters.traffic())).collect()
    }

    /// What was refused and belongs to no known service.
    pub fn refused(&self) -> BTreeMap<&'static str, u64> {
        self.other.counts(false)
    }

    /// Call only with ids of known services: the map is bounded by them.
    pub(crate) fn service(&self, id: ServiceId) -> Arc<ServiceCounters> {
        self.lock().entry(id).or_default().clone()
    }

    /// Forgets services that are gone and carry nothing.
    pub(crate) fn prune(&self, forwarding: &Forwarding) {
        self.lock().retain(|id, c| forwarding.services.contains_key(id) || Arc::strong_count(c) > 1);
    }

    pub(crate) fn refuse(&self, refusal: Refusal, detail: fmt::Arguments<'_>) {
        if self.other.add(refusal, Instant::now()) {
            tracing::warn!(reason = refusal.label(), "refused: {refusal}: {detail}");
        }
    }

    pub(crate) fn refuse_service(&self, id: ServiceId, peer: PeerId, refusal: Refusal, detail: fmt::Arguments<'_>) {
        if self.service(id).refused.add(refusal, Instant::now()) {
            tracing::warn!(service = %id, peer = %peer, reason = refusal.label(), "flow refused: {refusal}: {detail}");
        }
    }

    /// So that rates can be told. For whoever does so every [`LOOK_INTERVAL`](super::meter::LOOK_INTERVAL).
    pub(crate) fn look(&self) {
        let now = Instant::now();
        self.lock().values().for_each(|service| service.meter.look(now));
        self.flows.look(now);
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<ServiceId, Arc<ServiceCounters>>> {
        lock(&self.services)
    }
}

impl ServiceCounters {
    fn traffic(&self) -> ServiceTraffic {
        ServiceTraffic {
            carried: self.meter.read(Instant::now()),
            opened: self.opened.load(Relaxed),
            active: self.active.load(Relaxed),
            tunnel_packets: self.tunnel_packets.load(Relaxed),
            tunnel_repaired: self.tunnel_repaired.load(Relaxed),
            tunnel_parity_bytes: self.tunnel_parity_bytes.load(Relaxed),
            tunnel_drops: self.refused.counts(true),
            refused: self.refused.counts(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_refusal_has_its_own_label() {
        use Refusal::*;
        let own = [NotCaptured, NoRoute, UnknownTarget, TransportUnavailable, Busy, NoPort, TargetUnreachable, NoReply];
        let of_streams = StreamRefusal::ALL.map(Exit).into_iter().chain([Protocol, Handshake]);
        let all: Vec<_> = own.into_iter().chain(of_streams).chain(TunnelRefusal::ALL.map(Tunnel)).collect();
        assert_eq!(all.iter().map(|r| r.label()).collect::<BTreeSet<_>>().len(), all.len());
    }

    #[test]
    fn a_repeated_refusal_is_logged_once_a_minute() {
        let (refusals, start) = (Refusals::default(), Instant::now());
        assert!(refusals.add(Refusal::Busy, start));
        assert!(!refusals.add(Refusal::Busy, start));
        assert!(refusals.add(Refusal::NoRoute, start));
        assert!(!refusals.add(Refusal::NoRoute, start));
        assert!(!refusals.add(Refusal::Busy, start));
        assert!(refusals.add(Refusal::NoRoute, start + REFUSAL_LOG_INTERVAL));
        assert_eq!(refusals.counts(false), BTreeMap::from([("no_route", 3), ("busy", 3)]));
    }
}
