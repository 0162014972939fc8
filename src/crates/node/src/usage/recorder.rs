//! Feeds the record with the counters of the engines.

use super::{UsageRecord, attribution::Attribution};
use crate::{UplinkStatus, state::EngineHandle};
use arctic_core::model::{UsageByPeer, lock};
use arctic_host::env::{Clock, UsageMeter};
use arctic_store::allowed_to_block;
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

const DRAINING_INTERVAL: Duration = Duration::from_secs(5);

/// Samples the usage. It outlives the node in a draining process, so it must hold neither the store nor the kernel handle, whose
/// monitor would restore the old nftables tables over those of the new process.
pub struct Recorder {
    clock: Arc<dyn Clock>,
    meter: Arc<UsageMeter>,
    engines: Arc<EngineHandle>,
    record: Arc<UsageRecord>,
    state: Mutex<(Attribution, Vec<UplinkStatus>)>,
    wire_while_draining: Mutex<UsageByPeer>,
}

impl Recorder {
    pub fn new(
        clock: Arc<dyn Clock>,
        meter: Arc<UsageMeter>,
        engines: Arc<EngineHandle>,
        record: Arc<UsageRecord>,
    ) -> Self {
        Self { clock, meter, engines, record, state: Mutex::default(), wire_while_draining: Mutex::default() }
    }

    /// Keeps recording in the old process of a reload until `drained`. The new process records the uplinks' own counters.
    pub async fn record_usage_until(self: Arc<Self>, drained: CancellationToken) {
        let mut is_last = false;
        while !is_last {
            is_last = drained.run_until_cancelled(sleep(DRAINING_INTERVAL)).await.is_none();
            self.sample_draining(is_last);
        }
    }

    /// Takes a sample in the old process of a reload.
    pub(crate) fn sample_draining(&self, must_save: bool) {
        allowed_to_block(|| {
            let used = self.meter.take();
            self.sample(&used, None, must_save);
            let mut totals = lock(&self.wire_while_draining);
            used.into_iter().for_each(|(peer, usage)| *totals.entry(peer).or_default() += usage);
        });
    }

    /// Returns what this process has exchanged with each peer since it handed over.
    pub(crate) fn wire_while_draining(&self) -> UsageByPeer {
        lock(&self.wire_while_draining).clone()
    }

    /// Records the traffic since the last sample. If `current` is `None`, the uplinks of the last sample are used.
    pub fn sample(&self, used: &UsageByPeer, current: Option<Vec<UplinkStatus>>, must_save: bool) {
        let Some(engines) = self.engines.questions() else { return };
        let tallies = Vec::from_iter(current.iter().flatten().map(|uplink| (uplink.named.name.clone(), uplink.tally)));
        let (attribution, uplinks) = &mut *lock(&self.state);
        if let Some(current) = current {
            *uplinks = current;
        }
        let sessions = if uplinks.is_empty() { Default::default() } else { engines.sessions() };
        let (mut accounts, counted) = (engines.take_accounts(), std::mem::take(&mut *lock(&self.record.counted)));
        counted.iter().for_each(|(account, bytes)| accounts.add(account.clone(), bytes));
        self.record.add(self.clock.unix(), attribution.divide(accounts, used, &sessions, uplinks), tallies);
        if let Err(error) = self.record.save(self.clock.mono(), must_save) {
            tracing::warn!(%error, "cannot save the usage record, so it stays in memory for now");
        }
    }
}
