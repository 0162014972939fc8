//! Checks that a crash leaves no partial transaction on a node's disk, and that a restarted node serves no corrupted
//! record.

use super::super::world::{World, derive};
use crate::sometimes;
use arctic_core::{
    model::Rng,
    wire::record::{Record, RecordKey},
};
use serde_json::{Value, json};

impl World {
    /// Checks D2: after a crash during a transaction, the disk holds all of the transaction or none of it. Returns
    /// whether node `n` crashed during a transaction.
    pub(super) fn check_whole_transaction(&mut self, n: usize) -> bool {
        let Some((before, after)) = self.nodes[n].disk.take_dying() else { return false };
        let is_whole = self.nodes[n].disk.read(|s| s.holds_the_same(&before) || s.holds_the_same(&after));
        if !is_whole {
            self.violate("D2", format!("n{} crashed during a transaction, and its disk holds only part of it", n + 1));
        }
        true
    }

    /// Corrupts a database page of node `n`: one record's body changes, but its stored hash does not.
    pub(in super::super) fn flip_page(&mut self, n: usize) {
        let mut rng = Rng::from_seed(derive(self.options.seed, "page", self.steps));
        let held: Vec<RecordKey> = self.nodes[n].disk.read(|s| s.records.keys().cloned().collect());
        if held.is_empty() {
            return;
        }
        let key = held[rng.below(held.len() as u64) as usize].clone();
        self.nodes[n].disk.damage(&key, |record| Record { body: flipped(&record.body), ..record.clone() });
        self.checker.flipped.entry(n).or_default().insert(key);
    }

    /// Checks D3: a process never serves a record that was corrupted before the process started.
    pub(super) fn check_disk_is_sound(&mut self, n: usize) {
        let Some(flipped) = self.checker.flipped.get(&n) else { return };
        sometimes!("a node starts after a page was flipped");
        let disk = &self.nodes[n].disk;
        let is_whole = |key: &&RecordKey| {
            disk.read(|s| s.records.get(*key).is_none_or(|held| held.record.head().is_ok_and(|head| head == held.head)))
        };
        if let Some(key) = flipped.iter().find(|key| !is_whole(key)) {
            let what = format!("n{} serves a damaged {} record after starting", n + 1, key.kind);
            self.violate("D3", what);
        }
    }
}

/// Returns an altered copy of a record's body, to simulate disk corruption. The copy is still valid JSON.
fn flipped(body: &Value) -> Value {
    match body {
        Value::Object(fields) => {
            let mut fields = fields.clone();
            fields.insert("flipped".to_owned(), json!(true));
            Value::Object(fields)
        }
        other => json!([other, "flipped"]),
    }
}
