//! The networks that administrators have granted to restricted members (sites.md §3).

use super::{Author, Ledger, LedgerView};
use arctic_core::{
    model::{PeerId, PublicKey, UnixTime},
    wire::record::{GrantBody, Record, kind},
};
use ipnet::IpNet;
use std::{collections::BTreeMap, time::Duration};

/// The networks of each restricted member that has a grant.
pub type Grants = BTreeMap<PeerId, Vec<IpNet>>;

fn latest<'a>(records: impl IntoIterator<Item = &'a Record>) -> Option<GrantBody> {
    records.into_iter().filter_map(|record| record.body_as().ok()).max()
}

fn records_by_id<L: LedgerView>(ledger: &L) -> Result<BTreeMap<String, Vec<Record>>, L::Error> {
    let mut by_id = BTreeMap::<String, Vec<Record>>::new();
    for record in ledger.records_of(kind::GRANT)? {
        by_id.entry(record.key.id.clone()).or_default().push(record);
    }
    Ok(by_id)
}

pub fn grants<L: LedgerView>(ledger: &L) -> Result<Grants, L::Error> {
    let (mut grants, by_id) = (Grants::new(), records_by_id(ledger)?);
    if by_id.is_empty() {
        return Ok(grants);
    }
    for member in ledger.trusted_peers()?.iter().filter(|peer| peer.peer_id.is_restricted()) {
        let grant = by_id.get(&member.public_key.to_string()).and_then(latest);
        grants.extend(grant.and_then(|grant| Some((member.peer_id, grant.networks?))));
    }
    Ok(grants)
}

/// Replaces the grant of the restricted member that has `key`, or removes it if `networks` is `None`.
pub fn set_grant<L: Ledger>(
    ledger: &L,
    author: &Author,
    key: PublicKey,
    networks: Option<Vec<IpNet>>,
    now: UnixTime,
) -> Result<(), L::Error> {
    let id = key.to_string();
    let old = latest(&ledger.records_about(kind::GRANT, &id)?);
    if old.as_ref().and_then(|old| old.networks.as_ref()) == networks.as_ref() {
        return Ok(());
    }
    let granted_at = old.map_or(now, |old| now.max(old.granted_at.plus(Duration::from_millis(1))));
    ledger.put_own(author, kind::GRANT, &id, &GrantBody { granted_at, networks }).map(drop)
}

/// Returns the grants that the host `own` has yet to publish under its own name, by record ID. A peer's records end with
/// its membership, so every administrator keeps a copy of each grant.
pub fn grants_to_copy<L: LedgerView>(ledger: &L, own: PeerId) -> Result<Vec<(String, GrantBody)>, L::Error> {
    let by_id = if own.is_restricted() { BTreeMap::new() } else { records_by_id(ledger)? };
    let missing = |(id, records): (String, Vec<Record>)| {
        let copy = latest(records.iter().filter(|record| record.key.owner == own));
        Some((id, latest(&records).filter(|grant| Some(grant) != copy.as_ref())?))
    };
    Ok(by_id.into_iter().filter_map(missing).collect())
}
