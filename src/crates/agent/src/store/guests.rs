//! The guest networks that stay outside this host's routes for everything. They are local, and no part of any route.

use super::{StoreError, Tx, View};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

const GUESTS: &str = "guests";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct GuestList {
    /// The sources of the routes for everything whose guests have been decided. A route without a source has its whole family.
    pub decided: Vec<IpNet>,
    pub guests: Vec<Guest>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Guest {
    pub interface: String,
    /// The exempt addresses. This is a whole address family, unless the interface also has networks that are no guests.
    pub within: IpNet,
}

impl View<'_> {
    pub(crate) fn guests(&self) -> Result<GuestList, StoreError> {
        Ok(self.meta(GUESTS)?.unwrap_or_default())
    }
}

impl Tx<'_> {
    pub(crate) fn set_guests(&self, guests: &GuestList) -> Result<(), StoreError> {
        self.set_meta(GUESTS, guests)
    }

    /// Forgets the decisions if a release that ignores them has run since. Such a release leaves every network to plain routing
    /// that the firewall keeps from the tunnel, so deciding again keeps things as they are. Call this before the agent publishes
    /// its own version.
    pub(super) fn forget_outdated_guests(&self) -> Result<(), StoreError> {
        for row in self.peers()? {
            let is_earlier = row.body.as_ref().is_some_and(|body| ignores_guests(&body.version));
            // Only this host's own record was not received from a peer.
            if is_earlier && !self.taken_of(row.peer_id)?.contains(&row.record_key()) {
                self.connection.execute("DELETE FROM meta WHERE key = ?1", [GUESTS])?;
            }
        }
        Ok(())
    }
}

fn ignores_guests(version: &str) -> bool {
    let minor = version.strip_prefix("v0.").and_then(|rest| rest.split('.').next()?.parse::<u32>().ok());
    minor.is_some_and(|minor| minor < 6)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{PeerRow, Store};
    use arctic_cluster::membership::Origin;
    use arctic_core::{
        model::{ApiAccess, DataPorts, LicenseId, PeerId, Rng, SigningKey, UnixTime},
        wire::record::{Record, kind},
    };
    use serde_json::json;

    /// Starts with one peer record of this version in the database, and returns whether the guests are still decided.
    async fn stays_decided(version: &str, origin: Origin) -> bool {
        let (now, key, mut rng) = (UnixTime::from_secs(1), SigningKey::from_seed([1; 32]), Rng::from_seed([1; 32]));
        let id = PeerId::mint(now, &mut rng);
        let body = json!({
            "name": "tokyo", "public_key": key.public(), "x25519_key": key.x25519_public(), "endpoints": [],
            "data_ports": DataPorts::default(), "api_access": ApiAccess::default(), "version": version,
            "license_id": LicenseId::mint(now, &mut rng), "created_at": now,
        });
        let record = Record::sign(&key, id, kind::PEER, &id.to_string(), 1, body).unwrap();

        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("arctic.db")).unwrap();
        let prepare = store.write(move |tx| {
            tx.put_peer(&PeerRow::trusted(id, key.public(), vec![], now))?;
            tx.put_record(&record, origin)?;
            tx.set_guests(&GuestList { decided: vec![IpNet::default()], guests: vec![] })
        });
        prepare.await.unwrap();

        store.write(|tx| tx.count_start()).await.unwrap();
        !store.read(|v| v.guests()).unwrap().decided.is_empty()
    }

    #[tokio::test]
    async fn guests_are_decided_again_only_after_this_host_has_run_a_release_that_ignores_them() {
        assert!(!stays_decided("v0.5.0", Origin::Written).await);
        assert!(stays_decided("v0.5.0", Origin::Taken).await);
        assert!(stays_decided("v0.6.0", Origin::Written).await);
        assert!(stays_decided("v1.0.0", Origin::Written).await);
    }
}
