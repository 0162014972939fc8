//! Attributes the bytes of each sample to the uplinks, in proportion to how much of that peer's traffic each has carried.

use super::Period;
use crate::UplinkStatus;
use arctic_core::model::{Account, Accounts, CollectMap, InterfaceId, Path, PeerId, SessionReport, UsageByPeer};
use std::collections::BTreeMap;

#[derive(Default)]
pub(crate) struct Attribution {
    /// The sessions' counters at the last sample.
    counted: BTreeMap<PeerId, BTreeMap<InterfaceId, u64>>,
    /// The bytes of each peer by uplink, in the last sample that had any.
    shares: BTreeMap<PeerId, BTreeMap<String, u64>>,
}

impl Attribution {
    pub(crate) fn divide(
        &mut self,
        accounts: Accounts,
        used: &UsageByPeer,
        sessions: &BTreeMap<PeerId, SessionReport>,
        uplinks: &[UplinkStatus],
    ) -> Period {
        let name = |is_it: &dyn Fn(&UplinkStatus) -> bool| {
            uplinks.iter().find(|uplink| is_it(uplink)).map(|uplink| uplink.named.name.clone()).unwrap_or_default()
        };
        let path = |peer: &PeerId| Some(sessions.get(peer)?.paths.first()?.path);
        let carrier = |peer: PeerId| if let Some(Path::Relayed { relay }) = path(&peer) { relay } else { peer };
        let mut shares = BTreeMap::<PeerId, BTreeMap<String, u64>>::new();
        for (peer, session) in sessions {
            for (index, bytes) in &session.uplink_bytes {
                let before =
                    self.counted.get(peer).and_then(|known| known.get(index)).filter(|before| *before <= bytes);
                *shares.entry(*peer).or_default().entry(name(&|uplink| uplink.index() == *index)).or_default() +=
                    bytes - before.unwrap_or(&0);
            }
        }
        self.counted = sessions.iter().map(|(peer, session)| (*peer, session.uplink_bytes.clone())).collect_map();
        // What the session has not carried went by TCP, which takes the preferred uplink unless the peer is on another interface.
        let mut totals = BTreeMap::<PeerId, u64>::new();
        used.iter().for_each(|(peer, usage)| {
            *totals.entry(carrier(*peer)).or_default() += usage.bytes_sent + usage.bytes_received
        });
        for (peer, total) in totals {
            let (is_near, share) =
                (matches!(path(&peer), Some(Path::Udp { uplink: None, .. })), shares.entry(peer).or_default());
            let rest = total.saturating_sub(share.values().sum());
            *share.entry(name(&|uplink| uplink.is_preferred && !is_near)).or_default() += rest;
        }
        shares.retain(|_, share| {
            share.retain(|_, bytes| *bytes > 0);
            !share.is_empty()
        });

        let mut period = Period::default();
        shares.values().flatten().for_each(|(uplink, bytes)| *period.wire.entry(uplink.clone()).or_default() += bytes);
        self.shares.extend(shares);
        let unknown = BTreeMap::from([(name(&|uplink| uplink.is_preferred), 1)]);
        for (account, mut left) in accounts.iter() {
            let share = account.peer.and_then(|peer| self.shares.get(&carrier(peer))).unwrap_or(&unknown);
            let mut weight_left: u64 = share.values().sum();
            for (uplink, weight) in share {
                let part = left.map(|bytes| scaled(bytes, *weight, weight_left));
                (left, weight_left) = ([0, 1].map(|way| left[way] - part[way]), weight_left - weight);
                period
                    .accounts
                    .add(Account { uplink: (!uplink.is_empty()).then(|| uplink.clone()), ..account.clone() }, part);
            }
        }
        period
    }
}

pub(super) fn scaled(bytes: u64, part: u64, whole: u64) -> u64 {
    (u128::from(bytes) * u128::from(part) / u128::from(whole.max(1))) as u64
}
