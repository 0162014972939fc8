//! The reasons for which an engine refuses a flow, connection, stream or packet, and their counts.

use arctic_core::{
    model::{CollectMap, lock},
    wire::stream::StreamRefusal,
};
use arctic_transport::iptun::TunnelRefusal;
use std::{collections::BTreeMap, fmt, sync::Mutex, time::Duration};
use tokio::time::Instant;

const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The reason why a captured flow, a peer's connection, a stream or a tunnel packet was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    /// A client connected to the TProxy listener directly instead of being captured.
    NotCaptured,
    /// No route matches the captured flow any more.
    NoRoute,
    /// The target is not a trusted peer.
    UnknownTarget,
    /// The service's transport cannot carry the flow, because a transparent service needs `tcp` and is set to `kcp` or
    /// `auto`. The engine does not fall back to another transport.
    TransportUnavailable,
    /// This engine has reached its limit on flows, buffer memory, handshakes, connection attempts or idle connections.
    Busy,
    /// No local port is free for another connection to the remote address.
    NoPort,
    /// The connection to the target peer failed, or the peer presented the wrong key.
    TargetUnreachable,
    /// The connection to the target peer ended or timed out before the peer replied.
    NoReply,
    /// A peer violated the stream protocol.
    Protocol,
    /// A TLS or Noise handshake failed because of an unknown key or the wrong protocol.
    Handshake,
    /// The target peer refused the stream. Both the source peer and the target peer count this.
    Exit(StreamRefusal),
    /// The IP tunnel dropped a packet.
    Tunnel(TunnelRefusal),
}

impl Refusal {
    /// Returns whether the refusal is temporary, and so says nothing about the next connection to the same destination.
    pub(crate) fn is_transient(self) -> bool {
        matches!(self, Self::Busy | Self::NoPort | Self::Exit(StreamRefusal::Busy))
    }

    /// Returns the label value that identifies this reason in metrics.
    pub fn label(self) -> &'static str {
        self.words().0
    }

    fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::NotCaptured => (
                "not_captured",
                "a client connected directly to the TCP proxy's internal port, which accepts only captured connections",
            ),
            Self::NoRoute => ("no_route", "no route matches the flow"),
            Self::UnknownTarget => ("unknown_target", "the target peer is not trusted"),
            Self::TransportUnavailable => ("transport_unavailable", "the service's transport cannot carry the flow"),
            Self::Busy => ("busy", "the agent has reached a limit on connections, handshakes or buffer memory"),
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

/// The count and last log time of each refusal reason. Each reason is logged at most once a minute.
#[derive(Default)]
pub(super) struct Refusals(Mutex<BTreeMap<Refusal, (u64, Instant)>>);

impl Refusals {
    /// Counts a refusal, and returns whether it should be logged.
    pub(crate) fn add(&self, refusal: Refusal, now: Instant) -> bool {
        let mut refusals = lock(&self.0);
        let (count, logged) = refusals.entry(refusal).or_insert((0, now));
        *count += 1;
        let due = *count == 1 || now - *logged >= REFUSAL_LOG_INTERVAL;
        if due {
            *logged = now;
        }
        due
    }

    /// Returns refusal counts by metric label: the counts of IP tunnel drops if `of_tunnel` is set, and otherwise those
    /// of all other refusals.
    pub(crate) fn counts(&self, of_tunnel: bool) -> BTreeMap<&'static str, u64> {
        let refusals = lock(&self.0);
        let wanted = refusals.iter().filter(|(refusal, _)| matches!(refusal, Refusal::Tunnel(_)) == of_tunnel);
        wanted.map(|(refusal, (count, _))| (refusal.label(), *count)).collect_map()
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
