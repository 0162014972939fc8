//! Holds the license and the time against which its expiry is checked (the effective time), accepts renewals, and
//! publishes what the license allows (licensing.md §3-5).

use crate::state::{LocalPeer, Shared, SharedMember};
use arctic_cluster::{
    license::{
        ClockSnapshot, EffectiveClock, Entitlement, LicenseDocument, MARK_PERSIST_INTERVAL, State, TICK_INTERVAL,
        check_admission,
    },
    membership,
};
use arctic_core::model::{Code, Refused, UnixTime, lock};
use arctic_host::env::Clock;
use arctic_store::{Store, StoreError};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};
use tokio_util::sync::CancellationToken;

/// How often the warnings about a license that needs renewal are logged again (licensing.md §3).
const WARNING_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
/// The shortest pause between two checks of the license's expiry. It prevents a busy loop if the wall clock stands
/// still just before the license would change state.
const TICK_PAUSE_MIN: Duration = Duration::from_secs(1);

/// This agent's license, and the license clock, which is the time against which the license's expiry is checked.
pub struct Licensed {
    document: Arc<LicenseDocument>,
    clock: EffectiveClock,
    /// When the warnings about license renewal were last logged, according to the clock against which the license's
    /// expiry is checked.
    warned_at: Option<UnixTime>,
}

/// The licensing state that is persisted across restarts: the clock against which expiry is checked, and the time of
/// the last renewal warning.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptLicensing {
    #[serde(flatten)]
    clock: ClockSnapshot,
    #[serde(default)]
    warned_at: Option<UnixTime>,
}

impl Licensed {
    /// Creates the licensing state at bootstrap. The clock against which the license's expiry is checked starts from
    /// the host's wall clock, which is trusted at that point.
    pub fn new(document: Arc<LicenseDocument>, clock: EffectiveClock) -> Self {
        Self { document, clock, warned_at: None }
    }

    fn entitlement(&self) -> Arc<Entitlement> {
        Arc::new(Entitlement::new(self.document.clone(), &self.clock))
    }

    pub fn kept(&self) -> KeptLicensing {
        KeptLicensing { clock: self.clock.snapshot(), warned_at: self.warned_at }
    }

    /// Logs the license warnings once a day, and whenever the state of the license changes.
    fn warn(&mut self, entitlement: &Entitlement, state_changed: bool) {
        let (now, warnings) = (entitlement.effective_time, entitlement.warnings());
        // The last warning may lie in the future if the wall clock jumped ahead and was then corrected. Warn again in
        // that case.
        let due = self.warned_at.is_none_or(|at| now < at || now.saturating_since(at) >= WARNING_INTERVAL);
        if warnings.is_empty() || !(state_changed || due) {
            return;
        }
        self.warned_at = Some(now);
        for warning in warnings {
            tracing::warn!(license = %entitlement.document.license_id(), "{warning}");
        }
    }
}

/// Owns the license and the clock against which its expiry is checked, and publishes the entitlement in [`LocalPeer`].
pub struct Licensing {
    clock: Arc<dyn Clock>,
    store: Store,
    local: Arc<LocalPeer>,
    member: Arc<SharedMember>,
    /// The license, or `None` while this agent belongs to no cluster.
    licensed: Mutex<Option<Licensed>>,
}

impl Licensing {
    pub fn new(shared: &Shared) -> Arc<Self> {
        Arc::new(Self {
            clock: shared.env.clock.clone(),
            store: shared.store.clone(),
            local: shared.local.clone(),
            member: shared.member.clone(),
            licensed: Mutex::default(),
        })
    }

    /// Restores the licensing state that the agent had reached before its restart.
    pub fn resumed(&self, document: Arc<LicenseDocument>, kept: Option<KeptLicensing>) -> Licensed {
        let (now, mono) = (self.clock.unix(), self.clock.mono());
        match kept {
            Some(KeptLicensing { clock, warned_at }) => {
                Licensed { document, clock: EffectiveClock::resume(&clock, now, mono), warned_at }
            }
            None => Licensed::new(document, EffectiveClock::start(now, mono)),
        }
    }

    /// Puts the license into force when this agent becomes a member of a cluster or resumes its membership.
    pub(crate) fn begin_license(&self, licensed: Licensed) {
        let entitlement = licensed.entitlement();
        tracing::info!(license = %entitlement.document.license_id(), state = %entitlement.state,
            since = %entitlement.state_since, "license state");
        self.local.set_entitlement(Some(entitlement));
        *self.licensed() = Some(licensed);
    }

    pub(crate) fn end_license(&self) {
        *self.licensed() = None;
        self.local.set_entitlement(None);
    }

    fn licensed(&self) -> MutexGuard<'_, Option<Licensed>> {
        lock(&self.licensed)
    }

    /// Replaces the license immediately with another license of the same customer (licensing.md §5). A dry run only
    /// validates the new license, and returns what that license would allow.
    pub async fn update_license(
        self: &Arc<Self>,
        document: &Value,
        dry_run: bool,
    ) -> Result<Arc<Entitlement>, Refused> {
        let _guard = self.local.membership_lock().await;
        self.tick_license().await;
        let offered = Arc::new(LicenseDocument::from_value(document)?);
        let (identity, customer, clock) = {
            let licensed = self.licensed();
            let current = self.local.identity().zip(licensed.as_ref());
            let (identity, current) = current.ok_or_else(|| {
                Refused::new(Code::NotBootstrapped, "cannot update the license because this agent is not bootstrapped")
            })?;
            (identity, current.document.customer_id(), current.clock.clone())
        };
        check_admission(&offered, self.local.trust_roots(), Some(customer), &clock)?;
        if dry_run {
            return Ok(Arc::new(Entitlement::new(offered, &clock)));
        }
        let (this, license) = (self.clone(), offered.clone());
        self.store
            .write_as_member(move |tx| -> Result<(), StoreError> {
                tx.set_license(license.as_value())?;
                this.write_kept(tx)?;
                let Some(mut own) = tx.peer(identity.peer_id)? else { return Ok(()) };
                own.license_id = Some(license.license_id());
                tx.put_peer(&own)?;
                membership::publish_settings(tx, &identity, own, &this.local.own_settings(), license.license_id())
            })
            .await?;
        let entitlement = self.adopt(offered)?;
        tracing::info!(license = %entitlement.document.license_id(), state = %entitlement.state,
            expires_at = %entitlement.document.expires_at(), "license updated");
        Ok(entitlement)
    }

    /// Puts a newly stored license into effect.
    fn adopt(&self, document: Arc<LicenseDocument>) -> Result<Arc<Entitlement>, Refused> {
        let mut licensed = self.licensed();
        let licensed = licensed.as_mut().ok_or_else(|| {
            Refused::new(Code::NotBootstrapped, "cannot update the license because this agent has left its cluster")
        })?;
        licensed.document = document;
        let entitlement = licensed.entitlement();
        self.local.set_entitlement(Some(entitlement.clone()));
        Ok(entitlement)
    }

    /// Advances the clock against which the license's expiry is checked, and updates what the license allows. The
    /// licensing state is saved to the database immediately if the license has changed state, if the host's wall clock
    /// has become suspect or trusted again, or if a renewal warning was logged.
    pub async fn tick_license(self: &Arc<Self>) {
        if self.tick_clock() {
            self.persist_license_clock().await;
        }
    }

    /// Advances the clock against which the license's expiry is checked, and returns whether the licensing state must
    /// be saved to the database.
    fn tick_clock(&self) -> bool {
        let (now, mono) = (self.clock.unix(), self.clock.mono());
        let median = self.member.lock().as_ref().and_then(|member| member.median_peer_time(mono));
        let mut licensed = self.licensed();
        let Some(licensed) = licensed.as_mut() else { return false };
        let (was_suspect, warned_at) = (licensed.clock.is_suspect(), licensed.warned_at);
        licensed.clock.handle_tick(now, mono, median);
        let entitlement = licensed.entitlement();
        let before = self.local.set_entitlement(Some(entitlement.clone()));
        let before = before.map_or(State::Valid, |b| b.state);
        let changed = before != entitlement.state;
        if changed {
            tracing::info!(license = %entitlement.document.license_id(), state = %entitlement.state,
                since = %entitlement.state_since, "license state");
        }
        licensed.warn(&entitlement, changed);
        changed || was_suspect != entitlement.clock_suspect || warned_at != licensed.warned_at
    }

    pub async fn persist_license_clock(self: &Arc<Self>) {
        let this = self.clone();
        if let Err(e) = self.store.write(move |tx| this.write_kept(tx)).await {
            tracing::error!(error = %e, "cannot save the license clock to the database; it is tried again later");
        }
    }

    /// Persists the licensing state. The state is read inside the transaction, so that the last commit always writes
    /// the newest state.
    fn write_kept(&self, tx: &arctic_store::Tx<'_>) -> Result<(), StoreError> {
        let kept = self.licensed().as_ref().map(Licensed::kept);
        kept.map_or(Ok(()), |kept| tx.set_license_clock(&kept))
    }

    pub(crate) async fn drive_license(self: Arc<Self>, stop: CancellationToken) {
        let mut entitlement = self.local.entitlement_watch();
        let mut persisted = self.clock.mono();
        loop {
            self.tick_license().await;
            if self.clock.mono() - persisted >= MARK_PERSIST_INTERVAL {
                persisted = self.clock.mono();
                self.persist_license_clock().await;
            }
            let next_state = entitlement.borrow_and_update().as_ref().and_then(|e| e.until_next_state());
            let wait = next_state.map_or(TICK_INTERVAL, |wait| wait.clamp(TICK_PAUSE_MIN, TICK_INTERVAL));
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                // After a renewal, the next change of the license state may come sooner.
                changed = entitlement.changed() => if changed.is_err() { break },
                () = tokio::time::sleep(wait) => {}
            }
        }
        self.persist_license_clock().await;
    }
}
