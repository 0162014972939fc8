//! Lets this host's services carry TCP as packets while its kernel cannot run the proxy (dataplane.md §3).
//!
//! A target peer accepts such packets only if a service's record announces them, so the agent notes that in the record.

use crate::state::LocalPeer;
use arctic_cluster::license::{IP_TUNNEL, LicenseDocument};
use arctic_core::model::{PeerId, ServiceBody, ServiceRecord};
use arctic_host::kernel::{Intercept, Ruleset};
use arctic_reconcile::{Effect, Status};
use arctic_store::{Store, StoreError, View};
use std::sync::Arc;
use tokio::sync::watch;

/// Keeps the records in line with the kernel. It never returns.
pub(super) async fn announce_packets(store: &Store, local: &LocalPeer, mut status: watch::Receiver<Status>) {
    // The status also changes with each change of the store.
    while status.changed().await.is_ok() {
        let ruleset = status.borrow_and_update().ruleset.clone();
        let has_rules = ruleset.intercept != Intercept::default();
        if has_rules && let Err(e) = update(store, local, ruleset).await {
            tracing::debug!("cannot record yet which services carry TCP as packets: {e}");
        }
    }
    std::future::pending().await
}

async fn update(store: &Store, local: &LocalPeer, ruleset: Arc<Effect>) -> Result<(), StoreError> {
    let Some((author, entitlement)) = local.identity().zip(local.entitlement()) else { return Ok(()) };
    if store.read(|view| changes(view, author.peer_id, &ruleset, &entitlement.document))?.is_empty() {
        return Ok(());
    }

    let writing = store.write(move |tx| {
        let changed = changes(tx, author.peer_id, &ruleset, &entitlement.document)?;
        changed.into_iter().try_for_each(|record| tx.put_service_record(&author, record).map(drop))
    });
    writing.await
}

/// Returns the new versions of the records that must change.
fn changes(
    view: &View<'_>,
    own: PeerId,
    ruleset: &Ruleset,
    license: &LicenseDocument,
) -> Result<Vec<ServiceRecord>, StoreError> {
    let mut changed = vec![];
    for record in view.service_records()?.iter().filter(|record| record.body.source_peer_id == own) {
        // A proxy that cannot hold back its SYN-ACKs would accept connections for a dead server.
        let would_guess = !ruleset.can_log && !record.options.answer_early;
        let is_wanted = (ruleset.tcp_lacks().is_some() || would_guess)
            && !record.options.tcp_as_packets
            && obstacle_to_packets(&record.body, ruleset, license).is_none();

        // Another peer may have a newer version of a recovered record.
        if record.options.lacks_proxy != is_wanted && !view.recovered(own)?.contains(&record.id.to_string()) {
            let mut record = ServiceRecord::clone(record);
            record.options.lacks_proxy = is_wanted;
            changed.push(record);
        }
    }
    Ok(changed)
}

/// Returns why a service of this host cannot carry TCP as packets.
pub(crate) fn obstacle_to_packets(
    service: &ServiceBody,
    ruleset: &Ruleset,
    license: &LicenseDocument,
) -> Option<String> {
    if !license.features().allows(IP_TUNNEL) {
        Some(format!("the license needs the feature {IP_TUNNEL}"))
    } else if !ruleset.has_labels {
        Some("the kernel needs CONFIG_NF_CONNTRACK_LABELS".to_owned())
    } else {
        service.requires_interface.then(|| "the service must have no interface".to_owned())
    }
}
