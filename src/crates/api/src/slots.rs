//! Limits concurrent API connections or request bodies to a fixed number of slots, which source addresses share fairly.
//!
//! One source may use every slot while no other source needs one. When all slots are taken, a new request evicts the
//! oldest slot of the source that holds the most. No client can therefore lock others out, not even a peer that
//! connects from the same address.

use arctic_cluster::handshake::SourcePrefix;
use arctic_core::model::lock;
use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex},
};
use tokio_util::sync::CancellationToken;

pub(super) struct Slots {
    capacity: usize,
    table: Arc<Mutex<Table>>,
}

#[derive(Default)]
struct Table {
    /// The slots that each source (an IPv4 address or an IPv6 /64) holds, oldest first. A slot stands for a connection
    /// or a request body.
    by_source: BTreeMap<SourcePrefix, BTreeMap<u64, CancellationToken>>,
    taken: usize,
    last_serial: u64,
}

/// One occupied slot for an API connection or a request body, which is freed when it is dropped.
pub(super) struct Slot {
    table: Arc<Mutex<Table>>,
    source: SourcePrefix,
    serial: u64,
    evicted: CancellationToken,
}

impl Slots {
    pub(super) fn new(capacity: usize) -> Self {
        Self { capacity, table: Arc::default() }
    }

    /// Takes a slot for an API connection or request body from the address `source`. If no slot is free, evicts the
    /// oldest slot of the address that holds the most. Returns `None` if no slot is free and no address holds more than
    /// one.
    pub(super) fn take(&self, source: IpAddr) -> Option<Slot> {
        let mut table = lock(&self.table);
        if table.taken >= self.capacity {
            let (busiest, oldest) = table.oldest_of_busiest()?;
            table.free(busiest, oldest)?.cancel();
        }
        table.taken += 1;
        table.last_serial += 1;
        let (source, serial, evicted) = (source.into(), table.last_serial, CancellationToken::new());
        table.by_source.entry(source).or_default().insert(serial, evicted.clone());
        Some(Slot { table: self.table.clone(), source, serial, evicted })
    }
}

impl Table {
    /// Returns the connection or request body slot to evict, which is the oldest slot of the source address that holds
    /// the most. A source's only slot is never evicted.
    fn oldest_of_busiest(&self) -> Option<(SourcePrefix, u64)> {
        let (source, slots) = self.by_source.iter().max_by_key(|(_, slots)| slots.len())?;
        slots.keys().next().filter(|_| slots.len() > 1).map(|serial| (*source, *serial))
    }

    fn free(&mut self, source: SourcePrefix, serial: u64) -> Option<CancellationToken> {
        let slots = self.by_source.get_mut(&source)?;
        let evicted = slots.remove(&serial)?;
        if slots.is_empty() {
            self.by_source.remove(&source);
        }
        self.taken -= 1;
        Some(evicted)
    }
}

impl Slot {
    /// Runs `work` while holding this connection or request body slot. If the slot is evicted first, drops the work and
    /// returns `None`.
    pub(super) async fn run<T>(self, work: impl Future<Output = T>) -> Option<T> {
        self.evicted.run_until_cancelled(work).await
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        lock(&self.table).free(self.source, self.serial);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(slots: &Slots, source: &str) -> Option<Slot> {
        slots.take(source.parse().unwrap())
    }

    #[test]
    fn a_flood_from_one_prefix_evicts_only_its_own_oldest_slots() {
        let slots = Slots::new(4);
        let peer = take(&slots, "192.0.2.1").unwrap();
        let flood: Vec<Slot> = (1..=10).map(|n| take(&slots, &format!("2001:db8::{n}")).unwrap()).collect();
        let newcomer = take(&slots, "192.0.2.2").unwrap();
        let evicted: Vec<bool> = flood.iter().map(|slot| slot.evicted.is_cancelled()).collect();
        assert_eq!(evicted, [[true; 8].as_slice(), &[false; 2]].concat());
        assert!(!peer.evicted.is_cancelled() && !newcomer.evicted.is_cancelled());
        assert_eq!(lock(&slots.table).taken, 4);
        drop((peer, flood, newcomer));
        let table = lock(&slots.table);
        assert_eq!((table.taken, table.by_source.len()), (0, 0));
    }

    #[test]
    fn a_source_keeps_its_only_slot() {
        let slots = Slots::new(2);
        let [first, _second] = ["192.0.2.1", "192.0.2.2"].map(|source| take(&slots, source).unwrap());
        assert!(take(&slots, "192.0.2.3").is_none());
        drop(first);
        assert!(take(&slots, "192.0.2.3").is_some());
    }
}
