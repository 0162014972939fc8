//! This agent's local view of its peers: their stored keys, trust and local names.

use super::{StoreError, Tx, View};
use arctic_cluster::membership::PeerRow;
use arctic_core::{
    model::{Finding, PeerId, UnixTime, lock},
    wire::record::kind,
};
use rusqlite::{
    Params, Row, params,
    types::{Value, ValueRef},
};

const COLUMNS: &str = "peer_id, public_key, trusted, endpoints, license_id, local_name, qos_enabled, created_at";

/// A peer, and the columns from which it was parsed. They include the version and hash of its record.
pub(super) struct Parsed {
    columns: Vec<Value>,
    peer: PeerRow,
}

impl Parsed {
    fn is_of(&self, row: &Row<'_>) -> bool {
        self.columns.iter().enumerate().all(|(at, old)| row.get_ref(at).is_ok_and(|new| new == ValueRef::from(old)))
    }
}

pub fn names_of(peers: &[PeerRow]) -> String {
    Vec::from_iter(peers.iter().map(PeerRow::display_name)).join(", ")
}

/// Replaces peer ids with names in the `flows.budget` findings, because the data plane knows only the ids.
pub fn with_names(mut findings: Vec<Finding>, peers: &[PeerRow]) -> Vec<Finding> {
    for Finding { cause, .. } in findings.iter_mut().filter(|finding| finding.id == "flows.budget") {
        peers.iter().for_each(|peer| *cause = cause.replace(&peer.peer_id.to_string(), &peer.display_name()));
    }
    findings
}

impl View<'_> {
    pub(super) fn select_peers(&self, which: &str, parameters: impl Params) -> Result<Vec<PeerRow>, StoreError> {
        let mut statement = self.connection.prepare_cached(&format!(
            "SELECT {COLUMNS}, version, hash FROM peers \
             LEFT JOIN records ON kind = '{}' AND id = peer_id AND owner = peer_id {which}",
            kind::PEER
        ))?;
        let width = statement.column_count();
        let mut rows = statement.query(parameters)?;
        let mut peers = Vec::new();
        while let Some(row) = rows.next()? {
            let id = row.get_ref(0)?.as_str().map_err(rusqlite::Error::from)?;
            if let Some(known) = lock(&self.parsed.peers).get(id).filter(|known| known.is_of(row)) {
                peers.push(known.peer.clone());
                continue;
            }
            let peer = read_peer(row)?;
            let record = self.record(&peer.record_key())?;
            let peer = peer.with_record(record.as_ref());
            let columns = (0..width).map(|at| row.get::<_, Value>(at)).collect::<Result<Vec<_>, _>>()?;
            lock(&self.parsed.peers).insert(id.to_owned(), Parsed { columns, peer: peer.clone() });
            peers.push(peer);
        }
        Ok(peers)
    }

    /// Reads all peers, and forgets the parsed records of those that are gone.
    pub(super) fn all_peers(&self) -> Result<Vec<PeerRow>, StoreError> {
        let peers = self.select_peers("ORDER BY peer_id", [])?;
        let mut parsed = lock(&self.parsed.peers);
        if parsed.len() > peers.len() {
            parsed.retain(|_, known| peers.iter().any(|peer| peer.peer_id == known.peer.peer_id));
        }
        Ok(peers)
    }
}

impl Tx<'_> {
    /// Sets this agent's name and QoS setting for a peer. Returns false if the peer is unknown.
    pub fn set_peer_view(&self, id: PeerId, local_name: Option<&str>, qos: Option<bool>) -> Result<bool, StoreError> {
        let changed = self
            .connection
            .prepare_cached(
                "UPDATE peers SET local_name = coalesce(?2, local_name), qos_enabled = coalesce(?3, qos_enabled) \
                 WHERE peer_id = ?1",
            )?
            .execute(params![id.to_string(), local_name, qos])?;
        Ok(changed > 0)
    }
}

fn read_peer(row: &Row<'_>) -> Result<PeerRow, StoreError> {
    let text = |i: usize| row.get::<_, String>(i);
    let license: Option<String> = row.get(4)?;
    Ok(PeerRow {
        peer_id: text(0)?.parse().map_err(|e| StoreError::corrupt("peer id", e))?,
        public_key: text(1)?.parse().map_err(|e| StoreError::corrupt("public key", e))?,
        trusted: row.get(2)?,
        endpoints: serde_json::from_str(&text(3)?).map_err(|e| StoreError::corrupt("endpoint list", e))?,
        license_id: license.map(|l| l.parse().map_err(|e| StoreError::corrupt("license id", e))).transpose()?,
        local_name: row.get(5)?,
        qos_enabled: row.get(6)?,
        created_at: UnixTime::from_ms(row.get::<_, i64>(7)?.unsigned_abs()),
        body: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Author, Store};
    use arctic_cluster::gossip::{RevocationStatus, Revocations};
    use arctic_core::{
        model::{PublicKey, Rng, SigningKey},
        wire::record::{AnsweredRevocation, ReadmissionBody, Record, RevocationBody, RevocationReason, kind},
    };
    use std::collections::BTreeSet;

    const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

    fn author(seed: u8) -> Author {
        let key = SigningKey::from_seed([seed; 32]);
        Author { peer_id: PeerId::mint(NOW, &mut Rng::from_seed([seed; 32])), key }
    }

    fn revocation(by: &Author, of: &Author, version: u64) -> Record {
        let body = RevocationBody {
            peer_id: Some(of.peer_id),
            public_key: Some(of.key.public()),
            client_id: None,
            reason: RevocationReason::Deleted,
            revoked_at: NOW,
        };
        record(by, kind::REVOCATION, of, version, &body)
    }

    fn readmission(by: &Author, of: &Author, version: u64, answers: &[&Record]) -> Record {
        let answer = |r: &&Record| AnsweredRevocation { issuer: r.key.owner, version: r.version };
        let body = ReadmissionBody {
            peer_id: of.peer_id,
            public_key: of.key.public(),
            answers: answers.iter().map(answer).collect(),
            readmitted_at: NOW,
        };
        record(by, kind::READMISSION, of, version, &body)
    }

    fn record(by: &Author, kind: &str, of: &Author, version: u64, body: &impl serde::Serialize) -> Record {
        let body = serde_json::to_value(body).unwrap();
        Record::sign(&by.key, by.peer_id, kind, &of.peer_id.to_string(), version, body).unwrap()
    }

    async fn revoked(records: Vec<Record>) -> BTreeSet<(PeerId, PublicKey)> {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("arctic.db")).unwrap();
        let write = store.write(move |tx| records.iter().try_for_each(|r| tx.put_verified(r).map(drop)));
        write.await.map_err(|e: StoreError| e).unwrap();
        store.read(|v| v.revoked_identities()).unwrap()
    }

    #[tokio::test]
    async fn cached_peers_follow_changes_to_the_database() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("arctic.db")).unwrap();
        let names = || -> Vec<String> {
            let peers = store.read(|v| v.peers()).unwrap();
            peers.iter().map(PeerRow::display_name).collect()
        };
        assert!(names().is_empty());
        let Author { peer_id: id, key } = author(1);
        let row = PeerRow::trusted(id, key.public(), vec![], NOW);
        store.write::<_, StoreError, _>(move |tx| tx.put_peer(&row)).await.unwrap();
        assert_eq!(names(), [id.to_string()]);
        store.write::<_, StoreError, _>(move |tx| tx.set_peer_view(id, Some("tokyo"), None)).await.unwrap();
        assert_eq!(names(), ["tokyo"]);
        store.write::<_, StoreError, _>(move |tx| tx.forget_peer(id)).await.unwrap();
        assert!(names().is_empty());
    }

    #[tokio::test]
    async fn a_peer_cannot_readmit_itself_and_a_removed_peer_cannot_readmit_another() {
        let (a, b, c) = (author(1), author(2), author(3));
        let identity = |who: &Author| (who.peer_id, who.key.public());
        let of_c = revocation(&a, &c, 1);
        assert_eq!(revoked(vec![of_c.clone()]).await, BTreeSet::from([identity(&c)]));
        let by_itself = readmission(&c, &c, 1, &[&of_c]);
        assert_eq!(revoked(vec![of_c.clone(), by_itself]).await, BTreeSet::from([identity(&c)]));
        let by_b = readmission(&b, &c, 1, &[&of_c]);
        assert_eq!(revoked(vec![of_c.clone(), by_b.clone()]).await, BTreeSet::new());
        let of_b = revocation(&a, &b, 2);
        assert_eq!(revoked(vec![of_c, by_b, of_b]).await, BTreeSet::from([identity(&b), identity(&c)]));
    }

    #[test]
    fn a_second_readmission_also_covers_the_revocations_that_the_first_covered() {
        let (a, b, c) = (author(1), author(2), author(3));
        let of_c = revocation(&b, &c, 3);
        let first = readmission(&a, &c, 5, &[&of_c]);
        let again = revocation(&a, &c, 7);
        let held = Revocations::of([&of_c, &first, &again]);
        let against = held.against(c.peer_id, &c.key.public());
        assert_eq!(against.len(), 2);
        // The second readmission replaces the first, because both have the same kind, id and owner.
        let second = readmission(&a, &c, 8, &[&of_c, &again]);
        assert_eq!(second.key, first.key);
        let answers = second.body_as::<ReadmissionBody>().unwrap().answers;
        assert!(answers.len() == against.len() && against.iter().all(|revocation| answers.contains(revocation)));
        let held = Revocations::of([&of_c, &again, &second]);
        assert_eq!(held.standing(c.peer_id, Some(&c.key.public())), RevocationStatus::Clear);
    }
}
