//! Gives each remote client an alias: an address that represents it in the target peer's kernel.
//!
//! Conntrack sends a server's packets to an alias for as long as it has an entry for their flow, and the server alone can
//! keep that entry alive. An alias is therefore never evicted, and expires only after its last entry has.

use arctic_core::model::{Family, Mono, PeerId, alias_network};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

/// The number of aliases for all source peers and both families together. It is half of the IPv4 alias network, minus
/// the first and last address. The other half is `kernel::onward_network`.
pub(super) const MAX_ALIASES: u16 = 32_766;
/// The number of aliases that are reserved for the peers in equal shares.
const RESERVED: usize = MAX_ALIASES as usize / 2;
/// A peer may exceed its reserved share up to this many aliases, but only while more than `RESERVED` aliases are free.
pub(super) const BORROWING_LIMIT: usize = 4096;
/// The bit that a target peer sets in a remote client's alias address if the packet must continue through another
/// service. It moves the address into `kernel::onward_network`, which the nftables rules capture again.
const ONWARD_BIT: u16 = 0x8000;

/// The remote client that an alias represents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Owner {
    pub peer: PeerId,
    pub client: IpAddr,
}

#[derive(Debug)]
struct Alias {
    /// `None` if an earlier process assigned the alias, and did not record to whom.
    owner: Option<Owner>,
    used: Mono,
}

#[derive(Debug, Default)]
pub(super) struct Aliases {
    by_number: BTreeMap<u16, Alias>,
    by_owner: BTreeMap<Owner, u16>,
    counts: BTreeMap<PeerId, usize>,
    /// The number that was assigned last. Numbers are assigned round-robin, so that none is reused sooner than necessary.
    pub last: u16,
    /// When each peer was last refused an alias.
    pub refused: BTreeMap<PeerId, Mono>,
}

impl Aliases {
    /// Returns a client's alias, and assigns one if necessary. Returns `None` if its peer, which is one of `peers`, may
    /// have no more.
    pub(crate) fn of(&mut self, owner: Owner, peers: usize, now: Mono) -> Option<IpAddr> {
        if let Some(alias) = self.existing(owner.peer, owner.client) {
            self.touch(alias, now);
            return Some(alias);
        }
        let taken = self.counts.get(&owner.peer).copied().unwrap_or(0);
        let free = usize::from(MAX_ALIASES) - self.by_number.len();
        let may_borrow = taken < BORROWING_LIMIT && free > RESERVED;
        if free == 0 || (taken >= RESERVED / peers.max(1) && !may_borrow) {
            self.refused.insert(owner.peer, now);
            return None;
        }
        loop {
            self.last = self.last % MAX_ALIASES + 1;
            if self.claim(self.last, Some(owner), now) {
                return Some(address(self.last, owner.client));
            }
        }
    }

    /// Assigns `number` to `owner` and returns true, unless the number is invalid or taken, or the owner already has one.
    pub(crate) fn claim(&mut self, number: u16, owner: Option<Owner>, now: Mono) -> bool {
        let is_free = (1..=MAX_ALIASES).contains(&number) && !self.by_number.contains_key(&number);
        if !is_free || owner.is_some_and(|owner| self.by_owner.contains_key(&owner)) {
            return false;
        }
        self.by_number.insert(number, Alias { owner, used: now });
        if let Some(owner) = owner {
            self.by_owner.insert(owner, number);
            *self.counts.entry(owner.peer).or_default() += 1;
        }
        true
    }

    pub(crate) fn existing(&self, peer: PeerId, client: IpAddr) -> Option<IpAddr> {
        self.by_owner.get(&Owner { peer, client }).map(|number| address(*number, client))
    }

    pub(crate) fn owner(&self, alias: IpAddr) -> Option<Owner> {
        let owner = self.by_number.get(&number_of(alias)?)?.owner?;
        (owner.client.is_ipv4() == alias.is_ipv4()).then_some(owner)
    }

    pub(crate) fn owners(&self) -> impl Iterator<Item = (u16, Owner)> {
        self.by_owner.iter().map(|(owner, number)| (*number, *owner))
    }

    pub(crate) fn touch(&mut self, alias: IpAddr, now: Mono) {
        if let Some(alias) = number_of(alias).and_then(|number| self.by_number.get_mut(&number)) {
            alias.used = now;
        }
    }

    pub(crate) fn has_idle(&self, idle: Duration, now: Mono) -> bool {
        self.by_number.values().any(|alias| now.saturating_since(alias.used) >= idle)
    }

    /// Frees the idle aliases whose numbers are not `tracked`, and returns whether there were any.
    pub(crate) fn expire(&mut self, tracked: &BTreeSet<u16>, idle: Duration, now: Mono) -> bool {
        let before = self.by_number.len();
        let is_over =
            |number: &u16, alias: &mut Alias| now.saturating_since(alias.used) >= idle && !tracked.contains(number);
        for owner in self.by_number.extract_if(.., is_over).filter_map(|(_, alias)| alias.owner) {
            self.by_owner.remove(&owner);
            self.counts.entry(owner.peer).and_modify(|count| *count -= 1);
        }
        self.counts.retain(|_, count| *count > 0);
        self.by_number.len() < before
    }
}

/// Returns the alias with this number in the family of `client`.
fn address(number: u16, client: IpAddr) -> IpAddr {
    match alias_network(Family::of(client)).network() {
        IpAddr::V4(net) => Ipv4Addr::from(net.to_bits() | u32::from(number)).into(),
        IpAddr::V6(net) => Ipv6Addr::from(net.to_bits() | u128::from(number)).into(),
    }
}

/// Returns the number of an alias, which is the same in both halves of its network. Returns `None` for other addresses.
pub fn number_of(ip: IpAddr) -> Option<u16> {
    let alias = with_onward(ip, false);
    let number = match alias {
        IpAddr::V4(v4) => v4.to_bits() as u16,
        IpAddr::V6(v6) => v6.to_bits() as u16,
    };
    (address(number, ip) == alias).then_some(number)
}

/// Returns a remote client's alias address with the bit set or cleared that moves it into `kernel::onward_network`. The
/// nftables rules capture a packet from that network again, so that it continues through one of this peer's own
/// services.
pub(super) fn with_onward(alias: IpAddr, is_onward: bool) -> IpAddr {
    let bit = if is_onward { ONWARD_BIT } else { 0 };
    match alias {
        IpAddr::V4(v4) => Ipv4Addr::from((v4.to_bits() & !u32::from(ONWARD_BIT)) | u32::from(bit)).into(),
        IpAddr::V6(v6) => Ipv6Addr::from((v6.to_bits() & !u128::from(ONWARD_BIT)) | u128::from(bit)).into(),
    }
}

/// Returns whether an address lies in the network of aliases, which represent remote clients on a target peer.
pub(super) fn is_alias(ip: IpAddr) -> bool {
    alias_network(Family::of(ip)).contains(&ip)
}
