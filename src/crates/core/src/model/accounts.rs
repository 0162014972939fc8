//! Counts of bytes by client, destination, port, peer and uplink, in bounded space.

use super::{PeerId, Port};
use crate::model::OrderBy;
use serde::{Deserialize, Serialize};
use std::{cmp::Reverse, collections::BTreeMap, net::IpAddr};

/// The most accounts in memory.
const ACCOUNTS_MAX: usize = 4096;

/// The key under which bytes are counted. When small accounts are merged to save space, the merged one lacks some fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Account {
    /// The named uplink, if the traffic took one.
    pub uplink: Option<String>,
    pub peer: Option<PeerId>,
    pub client: Option<IpAddr>,
    pub destination: Option<IpAddr>,
    /// The server's port. `Stored` keeps it.
    #[serde(skip)]
    pub port: Option<Port>,
    /// What the bytes were for, unless they are the traffic of a service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub purpose: Option<AccountPurpose>,
}

/// A use of a line that has a peer but no client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccountPurpose {
    Relayed,
    SpeedTest,
}

impl Account {
    pub fn of(peer: PeerId, client: IpAddr, destination: IpAddr, port: Port) -> Self {
        Self {
            uplink: None,
            peer: Some(peer),
            client: Some(client.to_canonical()),
            destination: Some(destination.to_canonical()),
            port: Some(port),
            purpose: None,
        }
    }

    pub fn of_peer(peer: PeerId, purpose: AccountPurpose) -> Self {
        Self { peer: Some(peer), purpose: Some(purpose), ..Self::default() }
    }

    /// Ranks the account by the detail that it would lose next, from 4 for its port to 1 for its peer.
    fn details(&self) -> usize {
        if self.port.is_some() {
            return 4;
        }
        usize::from(self.peer.is_some()) + usize::from(self.client.is_some()) + usize::from(self.destination.is_some())
    }

    fn with_less_detail(self) -> Self {
        if self.port.is_some() {
            return Self { port: None, ..self };
        }
        Self { peer: self.client.and(self.peer), client: self.destination.and(self.client), destination: None, ..self }
    }
}

/// The bytes that the client of each account has sent and received.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(Stored, [u64; 2])>", into = "Vec<(Stored, [u64; 2])>")]
pub struct Accounts(BTreeMap<Account, [u64; 2]>);

impl Accounts {
    pub fn add(&mut self, account: Account, bytes: [u64; 2]) {
        if bytes != [0; 2] {
            self.insert(account, bytes);
        }
        if self.0.len() > ACCOUNTS_MAX {
            self.shrink(ACCOUNTS_MAX / 2);
        }
    }

    fn insert(&mut self, account: Account, bytes: [u64; 2]) {
        let sum = self.0.entry(account).or_default();
        *sum = [0, 1].map(|way| sum[way].saturating_add(bytes[way]));
    }

    /// Merges small accounts until at most `count` remain, plus one per uplink and purpose for the rest. Small accounts lose their
    /// port first, then their destination, their client and their peer, so that a client with many small destinations stays known.
    /// No byte is lost.
    pub fn shrink(&mut self, count: usize) {
        let mut room = 0;
        for (details, share) in [(4, count / 5), (3, count / 5), (2, count * 2 / 5), (1, count / 5)] {
            if self.0.len() <= count {
                return;
            }
            let mut alike = Vec::from_iter(self.0.extract_if(.., |account, _| account.details() == details));
            alike.order_by_key(|(_, [sent, received])| Reverse(sent + received));
            // The places that accounts with more detail have left unused go to these.
            room += share;
            for (account, bytes) in alike {
                self.insert(if room > 0 { account } else { account.with_less_detail() }, bytes);
                room = room.saturating_sub(1);
            }
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = (&Account, [u64; 2])> {
        self.0.iter().map(|(account, bytes)| (account, *bytes))
    }
}

/// An account in a file, where its ports break down its total. Release 0.7.0 adds to the same files while it drains after an
/// upgrade, and would keep only one of several entries that differ in nothing but their port.
#[derive(Serialize, Deserialize)]
struct Stored {
    #[serde(flatten)]
    account: Account,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    ports: BTreeMap<Port, [u64; 2]>,
}

impl From<Vec<(Stored, [u64; 2])>> for Accounts {
    fn from(list: Vec<(Stored, [u64; 2])>) -> Self {
        let mut accounts = Self::default();
        for (Stored { account, ports }, mut rest) in list {
            for (port, bytes) in ports {
                rest = [0, 1].map(|way| rest[way].saturating_sub(bytes[way]));
                accounts.add(Account { port: Some(port), ..account.clone() }, bytes);
            }
            accounts.add(account, rest);
        }
        accounts
    }
}

impl From<Accounts> for Vec<(Stored, [u64; 2])> {
    fn from(accounts: Accounts) -> Self {
        let mut totals = Accounts::default();
        let mut ports = BTreeMap::<Account, BTreeMap<Port, [u64; 2]>>::new();
        for (mut account, bytes) in accounts.0 {
            if let Some(port) = account.port.take() {
                ports.entry(account.clone()).or_default().insert(port, bytes);
            }
            totals.insert(account, bytes);
        }
        let stored = |(account, bytes)| (Stored { ports: ports.remove(&account).unwrap_or_default(), account }, bytes);
        totals.0.into_iter().map(stored).collect()
    }
}
