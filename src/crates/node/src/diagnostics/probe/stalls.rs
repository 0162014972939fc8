//! Finds out whether the host's firewall is why handshakes of the proxy have stalled, by repeating some as probes
//! (operations.md §4).
//!
//! Most handshakes fail for other reasons, such as a closed port. Each probe takes two nftables transactions, and any transaction
//! restarts a running `nft`, so probes that find nothing are rationed.

use super::{DIAL_STEPS, DROPPED_AFTER, Fate, ProbeRunner};
use crate::diagnostics::doctor::{Occasion, REPORTED_FOR, RuleChange};
use arctic_core::{
    model::{Destination, OrderBy},
    wire::ip::TCP,
};
use arctic_host::{
    env::{Handshake, HandshakeLog},
    kernel::{Counts, KernelError, Milestone, ProbePacket, Trace},
};
use std::{cmp::Reverse, collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep_until};

const STALLED_AFTER: Duration = Duration::from_millis(250);
const PROBES_PER_ROUND: usize = 3;
/// How long a probe that has found no drop is remembered. No round begins in the background meanwhile.
const CLEARED_FOR: Duration = Duration::from_secs(600);
/// With this many such probes, commands begin no round either, because a monitoring system may run them all the time.
const CLEARED_MAX: usize = 12;
/// The pause after a probe has found a drop. It ends early enough to renew the finding before that expires.
const PAUSE_AFTER_DROP: Duration = Duration::from_secs(180);

/// The other end of the proxy's handshakes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Side {
    Clients,
    Servers,
}

/// What the probes of one side have found under the firewall's present rules.
#[derive(Default)]
pub(super) struct History {
    rules: Option<RuleChange>,
    cleared: BTreeMap<Handshake, Instant>,
    last_drop: Option<Instant>,
}

impl History {
    fn expire(&mut self, rules: Option<RuleChange>, now: Instant) {
        if self.rules != rules {
            *self = Self { rules, ..Self::default() };
        }
        self.cleared.retain(|_, at| now - *at < CLEARED_FOR);
        self.last_drop.take_if(|at| now - *at >= PAUSE_AFTER_DROP);
    }

    /// Returns the incomplete handshakes that may be probed now, the latest first.
    fn suspects(&self, log: &HandshakeLog, occasion: Occasion, now: Instant) -> Vec<(Handshake, Instant)> {
        let may_probe = match occasion {
            Occasion::Command => self.cleared.len() < CLEARED_MAX,
            Occasion::Background => self.cleared.is_empty(),
        };
        if !may_probe || self.last_drop.is_some() {
            return vec![];
        }

        let is_current = |at| now - at < REPORTED_FOR && self.rules.is_none_or(|change| at >= change.earliest);
        let mut suspects = Vec::from_iter(log.incomplete());
        suspects.retain(|(handshake, at)| is_current(*at) && !self.cleared.contains_key(handshake));
        suspects.order_by_key(|(_, at)| Reverse(*at));
        suspects
    }
}

impl ProbeRunner {
    /// Repeats some stalled handshakes as probes. The checks of the firewall then report the drops that these have found.
    pub(crate) async fn probe_stalls(&self, occasion: Occasion) {
        let Some(handshakes) = self.doctor.handshakes() else { return };
        let mut histories = self.stalls.lock().await;
        let rules = self.doctor.note_drops().await;

        for (side, log) in [(Side::Clients, &handshakes.with_clients), (Side::Servers, &handshakes.with_servers)] {
            let history = histories.entry(side).or_default();
            history.expire(rules, Instant::now());
            if let Err(e) = self.probe_round(side, log, history, occasion).await {
                tracing::warn!("cannot tell whether the host's firewall has stalled a TCP handshake: {e}");
            }
        }
    }

    async fn probe_round(
        &self,
        side: Side,
        log: &HandshakeLog,
        history: &mut History,
        occasion: Occasion,
    ) -> Result<(), KernelError> {
        let Some(observer) = self.kernel.observer() else { return Ok(()) };
        let mut suspects = history.suspects(log, occasion, Instant::now());
        let Some(&(_, latest)) = suspects.first() else { return Ok(()) };
        if observer.read_chains().await?.is_empty() || !observer.can_count().await? {
            return Ok(());
        }

        sleep_until(latest + STALLED_AFTER).await;
        let incomplete = log.incomplete();
        suspects.retain(|(handshake, _)| incomplete.contains_key(handshake));

        for (handshake, _) in suspects.into_iter().take(PROBES_PER_ROUND) {
            let fate = match side {
                Side::Clients => self.repeat_as_client(handshake).await,
                Side::Servers => self.repeat_dial(handshake).await,
            };
            log.forget(handshake);
            if matches!(&fate, Ok(Some(Fate::Dropped(blockage))) if blockage.leg.is_detour()) {
                history.cleared.clear();
                history.last_drop = Some(Instant::now());
                break;
            }
            history.cleared.insert(handshake, Instant::now());
            fate?;
        }
        Ok(())
    }

    /// Returns `None` if no route leads the client to the proxy any more.
    async fn repeat_as_client(&self, Handshake { client, dest }: Handshake) -> Result<Option<Fate>, KernelError> {
        let forwarding = self.engines.forwarding.borrow().clone();
        let to = Destination::tcp(dest);
        let route = forwarding.route_for(client, to, None).or_else(|| forwarding.route_of_interfaces_for(client, to));
        let service = route.map(|route| route.service).filter(|service| !forwarding.tcp_as_packets.contains(service));
        let Some(service) = service else { return Ok(None) };

        self.send(service, TCP, (client, self.next_port()).into(), dest).await.map(Some)
    }

    /// Returns `None` if the probe was not sent, or has left and got no SYN-ACK.
    async fn repeat_dial(&self, Handshake { client, dest }: Handshake) -> Result<Option<Fate>, KernelError> {
        // A route that was added since must not be bypassed by the probe.
        let forwarding = self.engines.forwarding.borrow().clone();
        if forwarding.services.values().any(|service| forwarding.passes_on(service.source, dest.ip())) {
            return Ok(None);
        }

        let starting = self.start(|chains, device| Trace::at_target(chains, device, TCP, 0, dest));
        let Some(running) = starting.await? else { return Ok(None) };

        let has_replied = |counts: &Counts| (Trace::reached(counts, Milestone::Replied) > 0).then_some(Fate::Passed);
        running.tracer.send(ProbePacket::Dial, (client, 0).into(), dest).await?;
        let fate = running.wait(&DIAL_STEPS, has_replied, DROPPED_AFTER).await;
        running.tracer.close().await;

        if let Ok(Some(Fate::Dropped(blockage))) = &fate {
            self.doctor.note_dropped_probe(TCP, blockage).await;
        }
        fate
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_that_find_nothing_are_rationed_until_the_rules_change() {
        let to_port = |port| Handshake { client: [10, 0, 0, 1].into(), dest: ([10, 0, 1, 1], port).into() };
        let now = Instant::now();
        let log = HandshakeLog::default();
        (0..20).for_each(|port| log.begin(to_port(port), now));
        let suspects = |history: &History| {
            [Occasion::Background, Occasion::Command].map(|occasion| history.suspects(&log, occasion, now).len())
        };

        let mut history = History::default();
        history.cleared.insert(to_port(0), now);
        assert_eq!(suspects(&history), [0, 19]);

        history.cleared.extend((0..).take(CLEARED_MAX).map(|port| (to_port(port), now)));
        assert_eq!(suspects(&history), [0, 0]);

        history.expire(Some(RuleChange { earliest: now, latest: now }), now);
        assert_eq!(suspects(&history), [20, 20]);
    }
}
