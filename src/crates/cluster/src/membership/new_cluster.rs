//! Turns an agent into a new cluster of one peer (api.md §8, `cluster/init`).

use super::{Author, ClusterFacts, Ledger};
use arctic_core::{
    model::{ClientId, ClusterId, PeerId, UnixTime},
    wire::record::{ClusterBody, CredentialBody, Record, RecordKey, kind},
};

/// Returns the peer that created the cluster with this id, if its `cluster` record is among `records`.
pub fn creator_of(records: &[Record], id: ClusterId) -> Option<PeerId> {
    let made = records.iter().find(|r| r.key.kind == kind::CLUSTER && !r.deleted && r.key.id == id.to_string());
    made.map(|r| r.key.owner)
}

/// Starts a new cluster with the given id. It deletes all other peers, all their records and all of this peer's
/// services, but keeps this peer's credentials and revocations. `foreign` must list the keys of all records that other
/// peers own.
pub fn start_new_cluster<L: Ledger>(
    ledger: &L,
    author: &Author,
    foreign: &[RecordKey],
    id: ClusterId,
    now: UnixTime,
) -> Result<(), L::Error> {
    for peer in ledger.peers()?.into_iter().filter(|p| p.peer_id != author.peer_id) {
        ledger.forget_peer(peer.peer_id)?;
    }
    foreign.iter().try_for_each(|key| ledger.forget_record(key))?;
    let client_id = own_client(ledger, author)?;
    for gone in [
        kind::SERVICE,
        kind::STATUS,
        kind::VOUCHER,
        kind::CLUSTER,
        kind::LOCK,
        kind::APPROVAL,
        kind::ADMISSION,
        kind::GRANT,
    ] {
        for record in ledger.records_of(gone)?.iter().filter(|r| r.key.owner == author.peer_id && !r.deleted) {
            ledger.delete_own(author, gone, &record.key.id)?;
        }
    }
    if let Some(client_id) = client_id {
        let body = ClusterBody { cluster_id: id, created_at: now, client_id, aliases: Vec::new() };
        ledger.put_own(author, kind::CLUSTER, &id.to_string(), &body)?;
    }
    ledger.set_cluster(&ClusterFacts { cluster_id: id, created_at: now, aliases: Vec::new() })
}

/// Returns this peer's oldest credential, which becomes the new cluster's shared credential.
fn own_client<L: Ledger>(ledger: &L, author: &Author) -> Result<Option<ClientId>, L::Error> {
    let records = ledger.records_of(kind::CREDENTIAL)?;
    let own = records.iter().filter(|r| r.key.owner == author.peer_id && !r.deleted);
    Ok(own.filter_map(|r| r.body_as::<CredentialBody>().ok()).map(|body| body.client_id).min())
}
