//! Finds out for `auto` whether UDP is throttled on the path to a target peer (transport.md).
//!
//! `detector` decides when the transports are compared, and `comparison` judges what they deliver. This module feeds
//! both with the data plane's counters, and runs the test transfers, which are those of `arctic perf`.

mod comparison;
mod detector;
#[cfg(test)]
mod tests;

use super::{
    diagnostics::perf::{PerfRunner, send},
    reachability::Reachability,
    state::{EngineHandle, LocalPeer, Shared},
};
use arctic_core::{
    model::{PeerId, TrafficClass, Transport},
    routing::Forwarding,
    wire::perf::{Perf, SECONDS_MAX},
};
use arctic_host::env::{Clock, MeasuredStream, Questions};
use comparison::{Comparison, Outcome, Progress, Sample};
use detector::Detector;
use std::{collections::BTreeMap, io, sync::Arc, time::Duration};
use tokio::{
    io::{copy, sink},
    time::{sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// How often the counters are read between comparisons.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);
/// How often the counters are read during a comparison, which must notice quickly that it slows real flows.
const COMPARE_INTERVAL: Duration = Duration::from_millis(20);
/// The time limit for starting a test transfer.
const START_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) struct ThrottleWatcher {
    clock: Arc<dyn Clock>,
    local: Arc<LocalPeer>,
    engines: Arc<EngineHandle>,
    reachability: Arc<Reachability>,
    perf: Arc<PerfRunner>,
}

impl ThrottleWatcher {
    pub(crate) fn new(shared: &Shared, reachability: &Arc<Reachability>, perf: &Arc<PerfRunner>) -> Arc<Self> {
        Arc::new(Self {
            clock: shared.env.clock.clone(),
            local: shared.local.clone(),
            engines: shared.engines.clone(),
            reachability: reachability.clone(),
            perf: perf.clone(),
        })
    }

    /// Watches the target peers of this agent's `auto` services, and compares the transports to one at a time.
    pub(crate) async fn drive_throttling(self: Arc<Self>, stop: CancellationToken) {
        stop.run_until_cancelled(self.watch()).await;
    }

    async fn watch(&self) {
        let mut forwarding = self.engines.forwarding.subscribe();
        let mut detectors = BTreeMap::<PeerId, Detector>::new();
        let mut targets = BTreeMap::new();
        forwarding.mark_changed();
        loop {
            if targets.is_empty() || forwarding.has_changed().unwrap_or(false) {
                // `self` owns the sender, so the channel stays open.
                let _ = forwarding.changed().await;
                let own = self.local.identity().map(|identity| identity.peer_id);
                targets = auto_targets(&forwarding.borrow_and_update(), own);
            }
            if let Some(engine) = self.engines.questions() {
                for (peer, _) in detectors.extract_if(.., |peer, _| !targets.contains_key(peer)) {
                    engine.set_throttle(peer, None);
                }
                for (peer, allowed) in &targets {
                    if !detectors.contains_key(peer) && self.reachability.is_left_to_anchors(*peer) {
                        continue;
                    }
                    let detector = detectors.entry(*peer).or_default();
                    self.examine(&*engine, *peer, *allowed, detector).await;
                    engine.set_throttle(*peer, detector.throttle());
                }
            }
            if !targets.is_empty() {
                sleep(WATCH_INTERVAL).await;
            }
        }
    }

    /// Gives the detector a sample, and runs a comparison if it asks for one.
    async fn examine(&self, engine: &dyn Questions, peer: PeerId, allowed: f64, detector: &mut Detector) {
        let round_trip = match self.reachability.links.get(peer) {
            Some(link) => {
                if detector.sees_transfer() {
                    link.update(|state, now| state.machine.request_probe(now));
                }
                link.read(|state| state.machine.tcp_round_trip())
            }
            None => self.reachability.view(peer).round_trip,
        };
        if let Some(round_trip) = round_trip {
            detector.handle_tcp_round_trip(round_trip);
        }
        let matters = engine
            .choice(peer, TrafficClass::Normal)
            .is_some_and(|now| now.transport == Transport::Kcp || now.throttle.is_some());
        let delivered = engine.delivered(peer, false).zip(engine.delivered(peer, true));
        let Some(delivered) = delivered.filter(|_| matters && !self.perf.is_measuring()) else {
            return detector.handle_interruption();
        };
        let Some(mut comparison) = detector.handle_sample(self.clock.mono(), delivered.into(), allowed) else { return };
        let outcome = match self.perf.holding_ports(peer, self.compare(engine, peer, &mut comparison)).await {
            Ok(outcome) => outcome,
            // The peer may have begun to try a port before it learned of the comparison.
            Err(e) if e.kind() == io::ErrorKind::Interrupted => return detector.handle_interruption(),
            Err(e) => {
                tracing::debug!(%peer, error = %e, "cannot compare tcp with kcp");
                Outcome::Failed
            }
        };
        tracing::debug!(%peer, ?outcome, suspected = ?comparison.suspected, "compared tcp with kcp");
        detector.handle_outcome(self.clock.mono(), comparison.suspected, outcome);
    }

    async fn compare(&self, engine: &dyn Questions, peer: PeerId, comparison: &mut Comparison) -> io::Result<Outcome> {
        let connect = |transport| {
            let perf = self.perf.clone();
            AbortOnDropHandle::new(tokio::spawn(async move { perf.connect_by(peer, transport).await }))
        };
        let mut ahead = None;
        loop {
            let (transport, max_mbps) = comparison.load();
            let asked = Perf { sends: !comparison.suspected.to_target, bbr: false, seconds: SECONDS_MAX, max_mbps };
            let connecting = ahead.unwrap_or_else(|| connect(transport));
            let starting = async { self.perf.start_transfer(peer, connecting.await??, &asked).await };
            let line = timeout(START_TIMEOUT, starting).await??;
            ahead = comparison.next_transport().map(connect);
            if let Progress::Done(outcome) = self.run_step(engine, peer, line, comparison).await? {
                return Ok(outcome);
            }
        }
    }

    /// Both ends of a transfer can begin a comparison at the same moment, and then end each other's. The one with the lower ID
    /// counts that as an interruption, and so tries again without a backoff.
    fn collision_with(&self, peer: PeerId) -> io::Error {
        let goes_first = self.local.identity().is_some_and(|identity| identity.peer_id < peer);
        let kind = if goes_first { io::ErrorKind::Interrupted } else { io::ErrorKind::Other };
        io::Error::new(kind, "another throughput measurement has started")
    }

    /// Runs the test transfer of the comparison's current step, until the step ends.
    async fn run_step(
        &self,
        engine: &dyn Questions,
        peer: PeerId,
        line: MeasuredStream,
        comparison: &mut Comparison,
    ) -> io::Result<Progress> {
        let ((_, max_mbps), to_target) = (comparison.load(), comparison.suspected.to_target);
        let MeasuredStream { mut stream, counters, delivered: tcp_test } = line;
        let transfer = async {
            if to_target {
                return send(&mut stream, &counters, max_mbps, &*self.clock).await;
            }
            copy(&mut stream, &mut sink()).await.err().unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into())
        };
        let judge = async {
            loop {
                if self.perf.is_measuring() {
                    return Err(self.collision_with(peer));
                }
                let delivered = engine.delivered(peer, to_target).ok_or(io::ErrorKind::Interrupted)?;
                let (at, kcp, tcp_flows) = (self.clock.mono(), delivered.kcp, delivered.tcp);
                if let Some(progress) = comparison.handle_sample(Sample { at, kcp, tcp_flows, tcp_test: tcp_test() }) {
                    return Ok(progress);
                }
                sleep(COMPARE_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            judged = judge => judged,
            e = transfer => Err(e),
        }
    }
}

/// Returns the target peers of this agent's `auto` services, each with the rate in bytes per second that the bandwidth
/// limits of those services allow together.
fn auto_targets(forwarding: &Forwarding, own: Option<PeerId>) -> BTreeMap<PeerId, f64> {
    let mut targets = BTreeMap::new();
    for service in forwarding.services.values().filter(|s| Some(s.source) == own && s.transport == Transport::Auto) {
        let allowed = if service.limit_mbps == 0 { f64::INFINITY } else { f64::from(service.limit_mbps) * 125_000.0 };
        service.targets().for_each(|peer| *targets.entry(peer).or_default() += allowed);
    }
    targets
}
