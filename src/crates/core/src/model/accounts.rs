//! Counts of bytes by client, destination, peer and uplink, in bounded space.

use super::PeerId;
use crate::model::{CollectMap, OrderBy};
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
    pub fn of(peer: PeerId, client: IpAddr, destination: IpAddr) -> Self {
        Self {
            uplink: None,
            peer: Some(peer),
            client: Some(client.to_canonical()),
            destination: Some(destination.to_canonical()),
            purpose: None,
        }
    }

    pub fn of_peer(peer: PeerId, purpose: AccountPurpose) -> Self {
        Self { peer: Some(peer), purpose: Some(purpose), ..Self::default() }
    }

    fn details(&self) -> usize {
        usize::from(self.peer.is_some()) + usize::from(self.client.is_some()) + usize::from(self.destination.is_some())
    }

    fn with_less_detail(self) -> Self {
        Self { peer: self.client.and(self.peer), client: self.destination.and(self.client), destination: None, ..self }
    }
}

/// The bytes that the client of each account has sent and received.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(Account, [u64; 2])>", into = "Vec<(Account, [u64; 2])>")]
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
    /// destination first, then their client and then their peer, so that a client with many small destinations stays known. No
    /// byte is lost.
    pub fn shrink(&mut self, count: usize) {
        for (details, kept) in [(3, count * 2 / 5), (2, count * 2 / 5), (1, count / 5)] {
            if self.0.len() <= count {
                return;
            }
            let mut alike = Vec::from_iter(self.0.extract_if(.., |account, _| account.details() == details));
            alike.order_by_key(|(_, [sent, received])| Reverse(sent + received));
            for (rank, (account, bytes)) in alike.into_iter().enumerate() {
                self.insert(if rank < kept { account } else { account.with_less_detail() }, bytes);
            }
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = (&Account, [u64; 2])> {
        self.0.iter().map(|(account, bytes)| (account, *bytes))
    }
}

impl From<Vec<(Account, [u64; 2])>> for Accounts {
    fn from(list: Vec<(Account, [u64; 2])>) -> Self {
        Self(list.into_iter().collect_map())
    }
}

impl From<Accounts> for Vec<(Account, [u64; 2])> {
    fn from(accounts: Accounts) -> Self {
        accounts.0.into_iter().collect()
    }
}
