//! This host's own metadata, such as its cluster, its license and its counters.

use super::{StoreError, Tx, View};
use arctic_cluster::handshake::InvitationBook;
use arctic_cluster::membership::{AddressHistory, PendingConfirm, published_policy};
use arctic_core::model::{
    DeliveryMode, NamedUplink, OptionsByService, PeerId, Policy, ServiceId, Tally, TcpCapture, UnixTime,
};
use arctic_core::routing::Offer;
use ipnet::IpNet;
use rusqlite::OptionalExtension;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

pub(super) const CLUSTER: &str = "cluster";
const LICENSE: &str = "license";
const LICENSE_CLOCK: &str = "license_clock";
pub(super) const OWN_VERSION: &str = "own_version";
pub(super) const START_COUNTER: &str = "start_counter";
const FOUNDER: &str = "founder";
const LEAVING: &str = "leaving";
pub(super) const CONTESTED: &str = "contested";
const PENDING_CONFIRM: &str = "pending_confirm";
const RESTORED_FROM: &str = "restored_from";
const PLACES: &str = "places";
const MARKS: &str = "marks";
const TCP_CAPTURE: &str = "tcp_capture";
const DELIVERY_MODE: &str = "delivery_mode";
const DELIVERY_IS_CHOSEN: &str = "delivery_is_chosen";
const POLICY: &str = "policy";
const EXEMPT_FROM_HOLD: &str = "exempt_from_hold";
const HELD_NETWORKS: &str = "held_networks";
const INVITATIONS: &str = "invitations";
const UPLINKS: &str = "uplinks";
const UPLINK_TALLIES: &str = "uplink_tallies";

/// The services' earlier options, which are stored in the same JSON object as the fields of [`PendingConfirm`].
#[derive(Default, Deserialize)]
#[serde(default)]
struct KeptClasses {
    classes: OptionsByService,
}

impl View<'_> {
    pub(super) fn meta<T: DeserializeOwned>(&self, key: &'static str) -> Result<Option<T>, StoreError> {
        let text: Option<String> = self
            .connection
            .prepare_cached("SELECT value FROM meta WHERE key = ?1")?
            .query_row([key], |row| row.get(0))
            .optional()?;
        let read = |text: String| {
            serde_json::from_str(&text).map_err(|e| match e.is_data() {
                true => StoreError::NewerFact { what: key, text: e.to_string() },
                false => StoreError::corrupt(key, e),
            })
        };
        text.map(read).transpose()
    }

    /// Checks that the metadata entries for the cluster, the license and the counters can be parsed.
    pub(super) fn check_facts(&self) -> Result<(), StoreError> {
        self.cluster()?;
        self.license()?;
        self.license_clock::<Value>()?;
        self.starts()?;
        self.own_version().map(drop)
    }

    /// Returns the license document exactly as it was supplied.
    pub fn license(&self) -> Result<Option<Value>, StoreError> {
        self.meta(LICENSE)
    }

    /// Returns the saved state of the license clock, which is the time against which the license's expiry is checked.
    pub fn license_clock<T: DeserializeOwned>(&self) -> Result<Option<T>, StoreError> {
        self.meta(LICENSE_CLOCK)
    }

    /// Returns the address that has bootstrapped this agent, unless that caller was root on this host or had the recovery token.
    pub fn founder(&self) -> Result<Option<IpAddr>, StoreError> {
        self.meta(FOUNDER)
    }

    /// Returns whether this peer has announced that it is leaving the cluster but has not cleared its state yet.
    pub fn is_leaving(&self) -> Result<bool, StoreError> {
        Ok(self.meta(LEAVING)?.unwrap_or(false))
    }

    /// Returns the pending change to this peer's services, if there is one. The agent reverts the change unless an
    /// operator confirms it in time (compose.md §5).
    pub fn pending_confirm(&self) -> Result<Option<PendingConfirm>, StoreError> {
        Ok(self.meta::<Option<PendingConfirm>>(PENDING_CONFIRM)?.flatten())
    }

    /// Returns the options, such as traffic classes, that the services of [`Self::pending_confirm`] had before the change.
    pub(crate) fn kept_classes(&self) -> Result<OptionsByService, StoreError> {
        Ok(self.meta::<Option<KeptClasses>>(PENDING_CONFIRM)?.flatten().unwrap_or_default().classes)
    }

    /// Returns the time at which the backup was taken, if this database was restored from one and has not caught up
    /// with the cluster yet. Otherwise returns `None`.
    pub fn restored_from(&self) -> Result<Option<UnixTime>, StoreError> {
        Ok(self.meta::<Option<UnixTime>>(RESTORED_FROM)?.flatten())
    }

    /// Fails if the database was restored from a backup and has not caught up with the cluster yet. Call this before
    /// changing one of this peer's records, because other peers may have a newer version of that record.
    pub fn check_caught_up(&self) -> Result<(), StoreError> {
        self.restored_from()?.map_or(Ok(()), |saved_at| Err(StoreError::Behind { saved_at }))
    }

    /// Returns what is known about the current and previous addresses of this host.
    pub fn places(&self) -> Result<AddressHistory, StoreError> {
        Ok(self.meta(PLACES)?.unwrap_or_default())
    }

    /// Returns the policy that limits what this host delivers. After the loss of the database, the copy that the host had
    /// published applies as soon as a peer returns it.
    pub fn policy(&self, own: PeerId) -> Result<Option<Policy>, StoreError> {
        self.meta(POLICY)?.map_or_else(|| published_policy(self, own), Ok)
    }

    /// Returns the attached networks whose traffic passes although they are held.
    pub fn exempt_from_hold(&self) -> Result<Vec<IpNet>, StoreError> {
        Ok(self.meta(EXEMPT_FROM_HOLD)?.unwrap_or_default())
    }

    /// Returns the networks whose traffic this host drops although it has no route for them, or `None` if its accepted
    /// offers do not fail closed.
    pub fn held_networks(&self) -> Result<Option<BTreeSet<Offer>>, StoreError> {
        let held = self.meta::<Option<Vec<(IpNet, PeerId)>>>(HELD_NETWORKS)?.flatten();
        Ok(held.map(|held| held.into_iter().map(|(network, peer)| Offer { network, peer }).collect()))
    }

    pub fn invitations(&self) -> Result<InvitationBook, StoreError> {
        Ok(self.meta(INVITATIONS)?.unwrap_or_default())
    }

    pub fn uplinks(&self) -> Result<Vec<NamedUplink>, StoreError> {
        Ok(self.meta(UPLINKS)?.unwrap_or_default())
    }

    /// Returns how much each uplink had carried when that was last saved, by the name of its interface.
    pub fn uplink_tallies(&self) -> Result<BTreeMap<String, Tally>, StoreError> {
        Ok(self.meta(UPLINK_TALLIES)?.unwrap_or_default())
    }

    /// Returns how this host captures TCP, or `None` if that has not been decided yet.
    pub fn tcp_capture(&self) -> Result<Option<TcpCapture>, StoreError> {
        self.meta(TCP_CAPTURE)
    }

    /// Returns this host's delivery mode, or `None` if that has not been decided yet.
    pub fn delivery_mode(&self) -> Result<Option<DeliveryMode>, StoreError> {
        self.meta(DELIVERY_MODE)
    }

    /// Returns whether the operator has chosen the delivery mode, as opposed to the agent.
    pub fn is_delivery_mode_chosen(&self) -> Result<bool, StoreError> {
        Ok(self.meta(DELIVERY_IS_CHOSEN)?.unwrap_or(false))
    }

    /// Returns the saved assignment of fwmarks to this host's services.
    pub fn marks(&self) -> Result<BTreeMap<u32, ServiceId>, StoreError> {
        Ok(self.meta(MARKS)?.unwrap_or_default())
    }
}

impl Tx<'_> {
    pub(super) fn set_meta(&self, key: &'static str, value: &impl Serialize) -> Result<(), StoreError> {
        let text = serde_json::to_string(value).map_err(|e| StoreError::corrupt(key, e))?;
        self.connection
            .prepare_cached(
                "INSERT INTO meta (key, value) VALUES (?1, ?2) \
                 ON CONFLICT (key) DO UPDATE SET value = excluded.value WHERE value <> excluded.value",
            )?
            .execute([key, text.as_str()])?;
        Ok(())
    }

    pub fn set_license(&self, document: &Value) -> Result<(), StoreError> {
        self.set_meta(LICENSE, document)
    }

    pub fn set_license_clock(&self, snapshot: &impl Serialize) -> Result<(), StoreError> {
        self.set_meta(LICENSE_CLOCK, snapshot)
    }

    /// Increments and returns the number of times that an agent has started on this database (cluster.md §7). Also
    /// clears the flag that says that another agent uses the same identity, because a conflict that still exists is
    /// detected again after the start.
    pub fn count_start(&self) -> Result<u64, StoreError> {
        let count = self.starts()? + 1;
        self.set_meta(START_COUNTER, &count)?;
        if self.is_contested()? {
            self.set_contested(false)?;
        }
        Ok(count)
    }

    /// Records in the database that this peer is leaving the cluster, so that the decision survives a crash of the
    /// agent.
    pub fn set_leaving(&self) -> Result<(), StoreError> {
        self.set_meta(LEAVING, &true)
    }

    /// Empties the database, so that the agent is no longer bootstrapped. The counters are kept, so that any record
    /// that the agent writes after rejoining is newer than its earlier records. The policy is kept too, because only root may
    /// remove it, and so are the capture and delivery modes, which belong to the host's firewall.
    pub fn clear_membership(&self) -> Result<(), StoreError> {
        let tables: Vec<String> = self
            .connection
            .prepare("SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite_%'")?
            .query_map([], |row| row.get(0))?
            .collect::<Result<_, _>>()?;
        for table in tables.iter().filter(|name| *name != "meta") {
            self.connection.execute(&format!("DELETE FROM \"{table}\""), [])?;
        }
        self.connection.execute(
            "DELETE FROM meta WHERE key NOT IN (?1, ?2, ?3, ?4, ?5, ?6)",
            [OWN_VERSION, START_COUNTER, POLICY, TCP_CAPTURE, DELIVERY_MODE, DELIVERY_IS_CHOSEN],
        )?;
        Ok(())
    }

    pub fn set_pending_confirm(&self, pending: Option<&PendingConfirm>) -> Result<(), StoreError> {
        let mut stored = serde_json::json!(pending);
        if let Some(pending) = pending {
            // Save each service's options for the revert. Options that an earlier call has saved are not overwritten.
            let (earlier, current) = (self.kept_classes()?, self.service_options()?);
            let ids = pending.kept.iter().filter_map(|kept| Some(kept.was.as_ref()?.id));
            let classes = ids.map(|id| (id, earlier.get(&id).or(current.get(&id)).cloned().unwrap_or_default()));
            stored["classes"] = serde_json::json!(OptionsByService::from_iter(classes));
        } else {
            self.forget_kept()?;
        }
        self.set_meta(PENDING_CONFIRM, &stored)
    }

    pub fn set_founder(&self, address: IpAddr) -> Result<(), StoreError> {
        self.set_meta(FOUNDER, &address)
    }

    pub fn set_restored_from(&self, saved_at: Option<UnixTime>) -> Result<(), StoreError> {
        self.set_meta(RESTORED_FROM, &saved_at)
    }

    pub fn set_held_networks(&self, held: Option<&BTreeSet<Offer>>) -> Result<(), StoreError> {
        self.set_meta(
            HELD_NETWORKS,
            &held.map(|held| Vec::from_iter(held.iter().map(|held| (held.network, held.peer)))),
        )
    }

    pub fn set_exempt_from_hold(&self, networks: &[IpNet]) -> Result<(), StoreError> {
        self.set_meta(EXEMPT_FROM_HOLD, &networks)
    }

    pub fn set_invitations(&self, book: &InvitationBook) -> Result<(), StoreError> {
        self.set_meta(INVITATIONS, book)
    }

    pub fn set_uplinks(&self, uplinks: &[NamedUplink]) -> Result<(), StoreError> {
        self.set_meta(UPLINKS, &uplinks)
    }

    pub fn set_uplink_tallies(&self, tallies: &BTreeMap<String, Tally>) -> Result<(), StoreError> {
        self.set_meta(UPLINK_TALLIES, tallies)
    }

    pub fn set_places(&self, places: &AddressHistory) -> Result<(), StoreError> {
        self.set_meta(PLACES, places)
    }

    pub fn set_policy(&self, policy: Option<&Policy>) -> Result<(), StoreError> {
        self.set_meta(POLICY, &policy)
    }

    pub fn set_tcp_capture(&self, capture: TcpCapture) -> Result<(), StoreError> {
        self.set_meta(TCP_CAPTURE, &capture)
    }

    pub fn set_delivery_mode(&self, mode: DeliveryMode) -> Result<(), StoreError> {
        self.set_meta(DELIVERY_MODE, &mode)
    }

    /// Stores a delivery mode as the operator's choice.
    pub fn choose_delivery_mode(&self, mode: DeliveryMode) -> Result<(), StoreError> {
        self.set_delivery_mode(mode)?;
        self.set_meta(DELIVERY_IS_CHOSEN, &true)
    }

    pub fn set_marks(&self, marks: &BTreeMap<u32, ServiceId>) -> Result<(), StoreError> {
        self.set_meta(MARKS, marks)
    }
}
