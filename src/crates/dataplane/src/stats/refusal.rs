//! The reasons for which an engine refuses something, and their counts.

use arctic_core::{model::lock, wire::stream::StreamRefusal};
use arctic_transport::iptun::TunnelRefusal;
use std::{collections::BTreeMap, fmt, sync::Mutex, time::Duration};
use tokio::time::Instant;

const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(60);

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
            Self::NotCaptured => ("not_captured", "a client connected directly to the proxy's internal port"),
            Self::NoRoute => ("no_route", "no route matches the flow"),
            Self::UnknownTarget => ("unknown_target", "the target peer is not trusted"),
            Self::TransportUnavailable => ("transport_unavailable", "transport not available"),
            Self::Busy => ("busy", "reached a limit on concurrent connections"),
            Self::NoPort => ("no_port", "no free local port is left (see net.ipv4.ip_local_port_range)"),
            Self::TargetUnreachable => ("target_unreachable", "cannot connect to the target peer"),
            Self::NoReply => ("no_reply", "the target peer did not reply"),
            Self::Protocol => ("protocol", "the peer violated the stream protocol"),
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
pub(super) struct Refusals(Mutex<BTreeMap<Refusal, (u64, Instant)>>);

impl Refusals {
    /// Counts one; whether it is to be logged.
    pub fn add(&self, refusal: Refusal, now: Instant) -> bool {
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
    pub fn counts(&self, of_tunnel: bool) -> BTreeMap<&'static str, u64> {
        let refusals = lock(&self.0);
        let wanted = refusals.iter().filter(|(refusal, _)| matches!(refusal, Refusal::Tunnel(_)) == of_tunnel);
        wanted.map(|(refusal, (count, _))| (refusal.label(), *count)).collect()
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
