//! Keeps the loss, the rates and the bytes on the wire of each peer, and their history with that of the RTT. The API, the
//! metrics and the dashboard all read them here (operations.md §4).

mod ledger;
mod transfer;

pub(crate) use ledger::IntervalFigures;
pub use ledger::{PeerFigures, bits_per_s};
pub use transfer::Transfer;

use crate::{
    events::history::History,
    reachability::Reachability,
    state::{EngineHandle, Shared, SharedMember, peers},
    uplinks::Uplinks,
    usage::Recorder,
};
use arctic_core::model::{Mono, PeerId, UnixTime, Usage, UsageByPeer, lock};
use arctic_host::env::{Clock, UsageMeter};
use arctic_store::{Store, allowed_to_block};
use ledger::{Interval, Ledger};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use transfer::{Sample, TransferGauge};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
const HISTORY_INTERVAL: Duration = Duration::from_secs(5 * 60);
const HISTORY_SPAN: Duration = Duration::from_secs(24 * 60 * 60);
/// A day has 288 intervals, and each restart adds a short one.
const INTERVALS_MAX: usize = 400;
/// If no peer has exchanged more bytes than this, the interval is saved only with a later one, to limit flash wear.
const IDLE_MAX_BYTES: u64 = 1_000_000;

/// One interval in the history of one peer.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PeerInterval {
    pub ended_at: UnixTime,
    pub duration: Duration,
    pub figures: IntervalFigures,
}

pub struct Figures {
    clock: Arc<dyn Clock>,
    store: Store,
    member: Arc<SharedMember>,
    reachability: Arc<Reachability>,
    usage: Arc<UsageMeter>,
    engines: Arc<EngineHandle>,
    ledger: Mutex<Ledger>,
    transfers: Mutex<BTreeMap<PeerId, TransferGauge>>,
    history: History<Interval>,
    uplinks: Arc<Uplinks>,
    recorder: Arc<Recorder>,
}

impl Figures {
    pub fn new(shared: &Shared, reachability: &Arc<Reachability>, uplinks: &Arc<Uplinks>) -> Arc<Self> {
        Arc::new(Self {
            clock: shared.env.clock.clone(),
            store: shared.store.clone(),
            member: shared.member.clone(),
            reachability: reachability.clone(),
            usage: shared.usage.clone(),
            uplinks: uplinks.clone(),
            engines: shared.engines.clone(),
            transfers: Mutex::default(),
            recorder: shared.recorder.clone(),
            ledger: Mutex::new(Ledger::new(shared.env.clock.mono())),
            history: History::open_with_capacity(shared.config.data_dir.join("peer-history.jsonl"), INTERVALS_MAX),
        })
    }

    /// Returns the figures as of the last sample, or `None` if nothing has been exchanged with the peer.
    pub fn of(&self, peer: PeerId) -> Option<PeerFigures> {
        lock(&self.ledger).figures(peer)
    }

    /// Returns the counts from which the loss on the way to a peer is estimated.
    pub(crate) fn packets_of(&self, peer: PeerId) -> Usage {
        lock(&self.ledger).packets(peer)
    }

    /// Returns the figures of what this host sends to a peer, if that is a transfer at a steady rate.
    pub(crate) fn transfer_to(&self, peer: PeerId) -> Option<Transfer> {
        lock(&self.transfers).get(&peer)?.transfer()
    }

    /// Returns the intervals of the last 24 hours, oldest first. The last one is still open.
    pub fn history_of(&self, peer: PeerId) -> Vec<PeerInterval> {
        self.intervals(|peers| peers.iter().find(|(id, _)| *id == peer).map(|(_, figures)| *figures))
    }

    /// Returns the same intervals with the bytes of all peers together.
    pub fn total_history(&self) -> Vec<PeerInterval> {
        self.intervals(|peers| {
            (!peers.is_empty()).then(|| IntervalFigures {
                bytes_sent: peers.iter().map(|(_, figures)| figures.bytes_sent).sum(),
                bytes_received: peers.iter().map(|(_, figures)| figures.bytes_received).sum(),
                loss_percent: None,
                rtt_ms: None,
            })
        })
    }

    fn intervals(&self, select: impl Fn(&[(PeerId, IntervalFigures)]) -> Option<IntervalFigures>) -> Vec<PeerInterval> {
        let now = self.clock.unix();
        // Read the closed intervals first, so that one which closes between the two reads is omitted instead of listed twice.
        let closed = self.history.after(0);
        let open = lock(&self.ledger).open_interval((self.clock.mono(), now));
        let intervals = closed.iter().map(|numbered| &numbered.entry).chain([&open]);
        let selected = |Interval { ended_at, duration_ms, peers }: &Interval| {
            let figures = select(peers)?;
            Some(PeerInterval { ended_at: *ended_at, duration: Duration::from_millis(*duration_ms), figures })
        };
        let is_shown = |interval: &&Interval| interval.duration_ms > 0 && interval.ended_at > now.minus(HISTORY_SPAN);
        intervals.filter(is_shown).filter_map(selected).collect()
    }

    /// Samples the meter until the agent stops, and then saves the open interval.
    pub(crate) async fn drive_figures(self: Arc<Self>, stop: CancellationToken) {
        if stop.run_until_cancelled(self.usage.first_source()).await.is_none() {
            return;
        }
        *lock(&self.ledger) = Ledger::new(self.clock.mono());
        loop {
            let is_stopping = stop.run_until_cancelled(sleep(SAMPLE_INTERVAL)).await.is_none();
            let closed = allowed_to_block(|| self.sample(is_stopping));
            let closed = closed.filter(|closed| !closed.peers.is_empty());
            let mut peers = closed.iter().flat_map(|closed| &closed.peers);
            if is_stopping || peers.any(|(_, used)| used.bytes_sent + used.bytes_received > IDLE_MAX_BYTES) {
                self.history.record(closed);
            } else {
                self.history.record_in_memory(closed);
            }
            if is_stopping {
                return;
            }
        }
    }

    /// Takes a sample, and returns the interval that ends with it, if any.
    fn sample(&self, is_last: bool) -> Option<Interval> {
        let (mut used, now) = (self.usage.take(), self.clock.mono());
        self.recorder.sample(&used, Some(self.uplinks.statuses()), is_last);
        self.sample_transfers(&used, now);
        // Draining processes write to the usage record themselves, so their bytes are added only now.
        for (peer, usage) in self.engines.draining.take_wire() {
            *used.entry(peer).or_default() += usage;
        }
        // Ignore the RTT of an unhealthy peer, because its link keeps the last RTT through an outage.
        let round_trip = |peer| self.reachability.view(peer).round_trip.filter(|_| self.member.is_healthy(peer));
        let mut ledger = lock(&self.ledger);
        ledger.handle_sample(used, round_trip, now);
        (is_last || ledger.interval_length() >= HISTORY_INTERVAL).then(|| {
            ledger.retain(|peer| peers::is_trusted(&self.store, peer));
            ledger.close_interval((now, self.clock.unix()))
        })
    }

    fn sample_transfers(&self, used: &UsageByPeer, now: Mono) {
        let elapsed = now - lock(&self.ledger).sampled_at();
        let sample = |(peer, usage): (&PeerId, &Usage)| {
            let bps = Some(bits_per_s(usage.bytes_sent, elapsed)).filter(|bps| TransferGauge::is_transfer(*bps))?;
            let queue_delay = self.engines.questions()?.session(*peer)?.queue_delay()?;
            Some((*peer, Sample { bps, usage: *usage, queue_delay }))
        };
        let samples = BTreeMap::from_iter(used.iter().filter_map(sample));

        let mut gauges = lock(&self.transfers);
        for peer in samples.keys() {
            gauges.entry(*peer).or_default();
        }
        gauges.retain(|peer, gauge| {
            gauge.handle_sample(now, samples.get(peer).copied());
            !gauge.is_empty()
        });
    }
}
