//! Filters and groups the recorded hours.

use super::{Period, attribution::scaled};
use arctic_api_types::{queries::Dimension, responses::RowKind};
use arctic_core::model::{Account, AccountPurpose, OrderBy, UnixTime};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

/// The most groups in memory. Beyond that, the smaller half of them is merged into groups of the kind `Other`.
const GROUPS_MAX: usize = 24_000;

pub struct UsageQuery {
    pub since: UnixTime,
    pub until: UnixTime,
    pub by: Vec<Dimension>,
    /// An absent field matches everything.
    pub filter: Account,
    /// The most groups of the kind `traffic`.
    pub limit: usize,
}

#[derive(Debug, PartialEq)]
pub struct Group {
    pub time: Option<UnixTime>,
    pub kind: RowKind,
    pub account: Account,
    /// The bytes that the clients have sent and received. The kinds `Overhead` and `Bypass` have only a total, in `bytes[0]`.
    pub bytes: [u64; 2],
}

pub struct UsageAnswer {
    /// The groups in the order in which they are shown.
    pub groups: Vec<Group>,
    /// Whether traffic that may belong to a group has lost the detail by which the query selects or groups.
    pub is_lower_bound: bool,
    /// Whether every hour had a named uplink, whose counter shows the traffic outside Arctic.
    pub counts_bypass: bool,
}

pub(super) struct Summary<'a> {
    is_lower_bound: bool,
    counts_bypass: bool,
    query: &'a UsageQuery,
    groups: BTreeMap<(Option<UnixTime>, RowKind, Account), [u64; 2]>,
}

impl<'a> Summary<'a> {
    pub(crate) fn new(query: &'a UsageQuery) -> Self {
        Self { query, groups: BTreeMap::new(), is_lower_bound: false, counts_bypass: true }
    }

    pub(crate) fn add(&mut self, hour: u64, Period { accounts, wire, totals }: &Period) {
        self.counts_bypass &= !totals.is_empty();
        let used = accounts.iter().map(|(account, _)| account.uplink.as_deref().unwrap_or_default());
        for name in BTreeSet::from_iter(used.chain(wire.keys().chain(totals.keys()).map(String::as_str))) {
            let whole = Account { uplink: (!name.is_empty()).then(|| name.to_owned()), ..Account::default() };
            let own = || accounts.iter().filter(|(account, _)| account.uplink == whole.uplink);
            let payload: u64 = own().flat_map(|(_, bytes)| bytes).sum();
            let of_arctic = wire.get(name).map_or(payload, |wire| payload.max(*wire));
            let total = totals.get(name).copied().unwrap_or(of_arctic);
            // Scale the payload down to the uplink's total, because datagrams dropped in the agent's queue never reached it.
            own().for_each(|(account, bytes)| {
                let kind = match account.purpose {
                    None => RowKind::Traffic,
                    Some(AccountPurpose::Relayed) => RowKind::Relayed,
                    Some(AccountPurpose::SpeedTest) => RowKind::SpeedTest,
                };
                self.count(hour, kind, account, bytes.map(|bytes| scaled(bytes, payload.min(total), payload)))
            });
            self.count(hour, RowKind::Overhead, &whole, [of_arctic.min(total).saturating_sub(payload), 0]);
            self.count(hour, RowKind::Bypass, &whole, [total.saturating_sub(of_arctic), 0]);
        }
        if self.groups.len() > GROUPS_MAX {
            self.keep_largest(GROUPS_MAX / 2);
        }
    }

    fn count(&mut self, hour: u64, kind: RowKind, account: &Account, bytes: [u64; 2]) {
        fn fits<T: PartialEq>(wanted: &Option<T>, found: &Option<T>) -> bool {
            wanted.is_none() || wanted == found
        }
        let (Account { uplink, peer, client, destination, port, .. }, UsageQuery { filter, by, .. }) =
            (account, self.query);
        let by = |dimension| by.contains(&dimension);
        let may_fit = fits(&filter.uplink, uplink)
            && (peer.is_none() || fits(&filter.peer, peer))
            && (client.is_none() || fits(&filter.client, client))
            && (destination.is_none() || fits(&filter.destination, destination));
        let lacks_address = (client.is_none() && (filter.client.is_some() || by(Dimension::Client)))
            || (destination.is_none() && (filter.destination.is_some() || by(Dimension::Destination)))
            || (port.is_none() && by(Dimension::Port));
        let lacks_peer = peer.is_none() && (filter.peer.is_some() || by(Dimension::Peer));
        self.is_lower_bound |=
            may_fit && ((kind == RowKind::Traffic && lacks_address) || (kind < RowKind::Overhead && lacks_peer));
        if !(fits(&filter.uplink, uplink)
            && fits(&filter.peer, peer)
            && fits(&filter.client, client)
            && fits(&filter.destination, destination))
        {
            return;
        }
        let is_vague = by(Dimension::Peer) && peer.is_none()
            || by(Dimension::Client) && client.is_none()
            || by(Dimension::Destination) && destination.is_none()
            || by(Dimension::Port) && port.is_none();
        let start = if by(Dimension::Hour) { Some(hour) } else { by(Dimension::Day).then_some(hour - hour % 24) };
        let account = Account {
            uplink: uplink.clone().filter(|_| by(Dimension::Uplink)),
            peer: peer.filter(|_| by(Dimension::Peer)),
            client: client.filter(|_| by(Dimension::Client)),
            destination: destination.filter(|_| by(Dimension::Destination)),
            port: port.filter(|_| by(Dimension::Port)),
            purpose: None,
        };
        let kind = if is_vague { kind.max(RowKind::Other) } else { kind };
        self.insert(Group { time: start.map(|hour| UnixTime::from_secs(hour * 3600)), kind, account, bytes });
    }

    fn insert(&mut self, Group { time, kind, account, bytes }: Group) {
        if bytes != [0; 2] {
            let sum = self.groups.entry((time, kind, account)).or_default();
            *sum = [sum[0] + bytes[0], sum[1] + bytes[1]];
        }
    }

    fn take_by_size(&mut self) -> Vec<Group> {
        let mut all =
            Vec::from_iter(std::mem::take(&mut self.groups).into_iter().map(|((time, kind, account), bytes)| Group {
                time,
                kind,
                account,
                bytes,
            }));
        all.order_by_key(|group| Reverse(group.bytes[0] + group.bytes[1]));
        all
    }

    /// Keeps the `count` largest groups, and merges the others into groups of the kind `Other`. Those are still separated by time
    /// and uplink, so that the totals for each stay correct.
    fn keep_largest(&mut self, mut count: usize) {
        for group in self.take_by_size() {
            let rest = Account { uplink: group.account.uplink.clone(), ..Account::default() };
            if group.account == rest {
                self.insert(group);
            } else if count == 0 {
                self.insert(Group { kind: group.kind.max(RowKind::Other), account: rest, ..group });
            } else {
                count -= 1;
                self.insert(group);
            }
        }
    }

    pub(crate) fn finish(mut self) -> UsageAnswer {
        self.keep_largest(self.query.limit);
        let mut all = self.take_by_size();
        all.order_by_key(|group| (group.time, group.kind));
        UsageAnswer { groups: all, is_lower_bound: self.is_lower_bound, counts_bypass: self.counts_bypass }
    }
}
