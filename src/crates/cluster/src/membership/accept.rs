//! Stores new peers: as trusted peers after a handshake, or as candidates for a handshake after a voucher
//! (cluster.md §3, §4).

use super::{Author, Ledger, Own, PeerRow, cluster, context::handshake_context, end_approval, ledger::tunnel_keys};
use crate::handshake::{self, Accepted, Reason};
use arctic_core::{
    model::{Code, Endpoint, PeerId, Refused, UnixTime},
    wire::{
        handshake::bounded_endpoints,
        record::{PeerBody, Record, RecordKey, Voucher, kind},
    },
};
use std::{collections::BTreeSet, time::Duration};

/// How often an agent checks whether the vouchers that it issued are past half their lifetime and need renewal.
pub const VOUCHER_CHECK_INTERVAL: Duration = Duration::from_secs(60 * 60);
/// The limit on vouchers that an agent renews in one hourly check. The rest can wait for later checks, because a
/// voucher becomes due for renewal 84 hours before it expires.
const RENEWED_AT_ONCE_MAX: usize = 64;

/// A peer that has passed a handshake and is ready to be stored.
#[derive(Debug, Clone)]
pub struct Acceptance {
    pub accepted: Accepted,
    pub begun: By,
    pub now: UnixTime,
}

/// Who initiated a handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum By {
    /// The remote peer initiated the handshake.
    Peer,
    /// A local operator requested the handshake, optionally with a local name for the peer.
    Operator(Option<String>),
    /// This agent initiated the handshake automatically.
    Agent,
}

/// Stores a peer after a successful handshake: its trust, its record, this agent's voucher for it, and the merged
/// cluster id. Returns the records that the gossip state machine must receive before it learns of the new trust.
///
/// Revocations, the license, the admission mode and the node limits are checked again. They may have changed since the
/// handshake, and two concurrent handshakes may each have passed the limit.
pub fn accept<L: Ledger>(ledger: &L, own: Own<'_>, acceptance: &Acceptance) -> Result<Vec<Record>, Refused> {
    let context = handshake_context(ledger, own).map_err(Into::into)?;
    let context = context.ok_or_else(|| Refused::new(Code::NotBootstrapped, "agent is not bootstrapped"))?;
    let (here, accepted) = (context.here(own), &acceptance.accepted);
    let refused = |reason: Reason| Refused::new(reason.code(), reason.text());
    handshake::judge_again(here, accepted).map_err(refused)?;
    if acceptance.begun == By::Peer && !handshake::is_let_in(here, &accepted.peer_id, &accepted.public_key) {
        return Err(refused(Reason::AwaitingApproval));
    }
    store(ledger, own, &context.local, acceptance).map_err(Into::into)
}

fn store<L: Ledger>(
    ledger: &L,
    own: Own<'_>,
    local: &handshake::Local,
    acceptance: &Acceptance,
) -> Result<Vec<Record>, L::Error> {
    let Acceptance { accepted, begun, now } = acceptance;
    let we_answered = *begun == By::Peer;
    let (peer, key, author) = (accepted.peer_id, accepted.public_key, own.author);
    let mut brought = vec![accepted.record.clone()];
    if accepted.readmitted {
        brought.push(super::readmit(ledger, author, peer, key, *now)?);
    }
    let mut row = PeerRow::trusted(peer, key, accepted.endpoints.clone(), *now);
    row.license_id = Some(accepted.license_id);
    if let By::Operator(name) = begun {
        row.local_name.clone_from(name);
    }
    ledger.put_peer(&row)?;
    ledger.put_verified(&accepted.record)?;
    super::readmission::repeat_readmissions(ledger, author, *now)?;
    end_approval(ledger, author, key)?;
    let voucher = if we_answered {
        accepted.voucher.clone()
    } else {
        handshake::issue_voucher(local, peer, key, accepted.endpoints.clone(), *now)
    };
    vouch(ledger, author, &voucher, *now)?;
    if !peer.is_restricted() {
        cluster::take_ids(ledger, author, &BTreeSet::from([accepted.cluster_id]))?;
        learn_own_endpoints(ledger, own, &accepted.own_endpoints, we_answered)?;
    }
    Ok(brought)
}

/// Stores this agent's voucher for a peer, unless the stored voucher has the same contents and is still fresh.
fn vouch<L: Ledger>(ledger: &L, author: &Author, voucher: &Voucher, now: UnixTime) -> Result<(), L::Error> {
    let peer = voucher.subject_peer_id;
    let is_current = own_voucher(ledger, author, peer)?.is_some_and(|held| {
        held.subject_public_key == voucher.subject_public_key
            && held.subject_endpoints == voucher.subject_endpoints
            && held.customer_id == voucher.customer_id
            && is_fresh(&held, now)
    });
    if !is_current && !author.peer_id.is_restricted() {
        ledger.put_own(author, kind::VOUCHER, &peer.to_string(), voucher)?;
    }
    Ok(())
}

fn own_voucher<L: Ledger>(ledger: &L, author: &Author, peer: PeerId) -> Result<Option<Voucher>, L::Error> {
    let key = RecordKey { kind: kind::VOUCHER.into(), id: peer.to_string(), owner: author.peer_id };
    let held = ledger.record(&key)?.filter(|record| !record.deleted);
    Ok(held.and_then(|record| record.body_as().ok()))
}

/// Returns whether a voucher has more than half its lifetime left and was not issued in the future.
fn is_fresh(voucher: &Voucher, now: UnixTime) -> bool {
    voucher.expires_at > now.plus(handshake::VOUCHER_LIFETIME / 2) && voucher.issued_at <= now
}

/// Renews this agent's vouchers for trusted peers once they are past half their lifetime, and returns how many it
/// renewed. Peers can therefore still introduce new members to each other after a long partition.
///
/// It renews at most `RENEWED_AT_ONCE_MAX` vouchers, lowest peer ids first, and none while peers reject this agent as
/// a duplicate identity.
pub fn renew_vouchers<L: Ledger>(ledger: &L, own: Own<'_>, now: UnixTime) -> Result<usize, L::Error> {
    let Some(context) = handshake_context(ledger, own)? else { return Ok(0) };
    if ledger.is_contested()? || own.author.peer_id.is_restricted() {
        return Ok(0);
    }
    let mut due = Vec::new();
    for peer in ledger.trusted_peers()? {
        if peer.peer_id != own.author.peer_id
            && !own_voucher(ledger, own.author, peer.peer_id)?.is_some_and(|voucher| is_fresh(&voucher, now))
        {
            due.push(peer);
        }
    }
    due.truncate(RENEWED_AT_ONCE_MAX);
    for peer in &due {
        let endpoints = bounded_endpoints(&peer.all_endpoints());
        let voucher = handshake::issue_voucher(&context.local, peer.peer_id, peer.public_key, endpoints, now);
        ledger.put_own(own.author, kind::VOUCHER, &peer.peer_id.to_string(), &voucher)?;
    }
    Ok(due.len())
}

/// Updates this agent's advertised endpoints from `told`, the endpoints at which a peer said in a handshake that it
/// reaches this agent (cluster.md §2). It does nothing if `ADVERTISE_ENDPOINTS` is set.
///
/// If the peer initiated the handshake, `told` is the list given to `peers add`. That list goes in front of the known
/// endpoints, unless a known endpoint would have to be dropped to make room. If this agent initiated the handshake,
/// `told` is the address that the peer saw, and is used only if no endpoint is known.
pub fn learn_own_endpoints<L: Ledger>(
    ledger: &L,
    own: Own<'_>,
    told: &[Endpoint],
    we_answered: bool,
) -> Result<(), L::Error> {
    let Some(row) = ledger.peer(own.author.peer_id)?.filter(|_| !own.endpoints_are_set) else { return Ok(()) };
    let Some(body) = row.body.as_ref().filter(|body| we_answered || body.endpoints.is_empty()) else { return Ok(()) };
    let mut endpoints = bounded_endpoints(told);
    if endpoints.iter().all(|endpoint| body.endpoints.contains(endpoint)) {
        return Ok(());
    }
    let known: Vec<Endpoint> = body.endpoints.iter().filter(|known| !endpoints.contains(known)).cloned().collect();
    endpoints.extend(known);
    if bounded_endpoints(&endpoints) != endpoints {
        return Ok(());
    }
    list_endpoints(ledger, own.author, row, endpoints)
}

/// Publishes another name or other endpoints in this agent's `peer` record, at an operator's request.
pub fn describe_self<L: Ledger>(
    ledger: &L,
    author: &Author,
    name: Option<String>,
    endpoints: Option<Vec<Endpoint>>,
) -> Result<(), L::Error> {
    let Some(mut own) = ledger.peer(author.peer_id)? else { return Ok(()) };
    let endpoints = endpoints.map_or_else(|| own.all_endpoints(), |endpoints| bounded_endpoints(&endpoints));
    if let Some((body, name)) = own.body.as_mut().zip(name) {
        body.name = name;
    }
    list_endpoints(ledger, author, own, endpoints)
}

/// Publishes `endpoints` in this agent's `peer` record. `own` is the ledger's entry for the local peer, which includes
/// the current body of that record.
pub(super) fn list_endpoints<L: Ledger>(
    ledger: &L,
    author: &Author,
    mut own: PeerRow,
    endpoints: Vec<Endpoint>,
) -> Result<(), L::Error> {
    let Some(body) = own.body.take() else { return Ok(()) };
    own.endpoints.clone_from(&endpoints);
    let body = PeerBody { endpoints, ..body };
    ledger.put_peer(&own)?;
    tunnel_keys::publish_peer(ledger, author, body)
}

/// Stores the peer that a voucher names as a candidate, which is known but not trusted yet. Returns its id and the
/// endpoints for a handshake, or `None` if the voucher is invalid or no handshake is needed.
pub fn discovered<L: Ledger>(
    ledger: &L,
    own: Own<'_>,
    voucher: &Voucher,
    now: UnixTime,
) -> Result<Option<(PeerId, Vec<Endpoint>)>, L::Error> {
    let Some(context) = handshake_context(ledger, own)? else { return Ok(None) };
    let (peer, key) = match handshake::accept_voucher(voucher, &context.held, context.local.customer_id, now) {
        Ok(subject) => subject,
        Err(void) => {
            tracing::debug!(peer = %voucher.subject_peer_id, reason = %void, "rejected a voucher");
            return Ok(None);
        }
    };
    if peer == own.author.peer_id || context.held.trusts(&peer) {
        return Ok(None);
    }
    let endpoints = voucher.subject_endpoints.clone();
    // Keep the license id of a peer that completed a handshake in the past.
    let license_id = ledger.peer(peer)?.and_then(|row| row.license_id);
    let row = PeerRow { trusted: false, license_id, ..PeerRow::trusted(peer, key, endpoints.clone(), now) };
    ledger.put_peer(&row)?;
    Ok(Some((peer, endpoints)))
}

/// Forgets each peer that is known only from vouchers, once no unexpired voucher from a trusted peer names its stored
/// key. If a valid voucher names the same peer id with a different key, the peer is stored again with that key. Returns
/// the peers that were stored again, with the endpoints at which to try a handshake.
pub(crate) fn forget_unvouched<L: Ledger>(
    ledger: &L,
    own: Own<'_>,
    now: UnixTime,
) -> Result<Vec<(PeerId, Vec<Endpoint>)>, L::Error> {
    let peers = ledger.peers()?;
    let trusted: BTreeSet<PeerId> = peers.iter().filter(|row| row.trusted).map(|row| row.peer_id).collect();
    let mut met = Vec::new();
    for candidate in peers.iter().filter(|row| row.is_candidate() && row.peer_id != own.author.peer_id) {
        let vouchers = vouchers_for(ledger, candidate.peer_id, &trusted, now)?;
        if vouchers.iter().any(|voucher| voucher.subject_public_key == candidate.public_key) {
            continue;
        }
        ledger.forget_peer(candidate.peer_id)?;
        for voucher in vouchers {
            met.extend(discovered(ledger, own, &voucher, now)?);
        }
    }
    Ok(met)
}

/// Returns the unexpired vouchers for `peer` that trusted peers have issued.
fn vouchers_for<L: Ledger>(
    ledger: &L,
    peer: PeerId,
    trusted: &BTreeSet<PeerId>,
    now: UnixTime,
) -> Result<Vec<Voucher>, L::Error> {
    let records = ledger.records_about(kind::VOUCHER, &peer.to_string())?;
    let live = records.iter().filter(|record| !record.deleted && trusted.contains(&record.key.owner));
    let vouchers = live.filter_map(|record| record.body_as().ok());
    Ok(vouchers.filter(|voucher: &Voucher| voucher.subject_peer_id == peer && voucher.expires_at > now).collect())
}
