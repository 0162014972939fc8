//! Coverage marks. `sometimes!("…")` marks a rare situation that a sweep must reach at least occasionally.

use std::{cell::RefCell, collections::BTreeMap};

thread_local! {
    static HITS: RefCell<BTreeMap<&'static str, u64>> = const { RefCell::new(BTreeMap::new()) };
}

/// The names of all coverage marks, which are rare situations that the simulation must reach. A batch of 1,000 or more
/// seeds fails if some mark is reached in none of its runs.
pub const ALL: &[&str] = &[
    "a bootstrap is retried after the faults end",
    "a call fails over to the next endpoint",
    "a call times out",
    "a clock is suspect",
    "a commit fails and is retried",
    "a connection attempt times out in a partition",
    "a copy of an identity is rejected by its peers",
    "a corrupted request fails signature verification",
    "a duplicated request is served only once",
    "a gossip response is rejected",
    "a handshake fails on a signature",
    "a handshake is repeated with a peer that lost its trust",
    "a handshake reaches an agent that is not bootstrapped",
    "a host impersonates a peer in a handshake",
    "a host whose agent is down refuses a connection",
    "a license is in its grace period",
    "a license is in its warning period",
    "a license is read-only",
    "a license is renewed",
    "a license is suspended",
    "a member equivocates",
    "a member forges records of another peer",
    "a member replays records of others",
    "a member sends an oversize record",
    "a member vouches for a peer of another customer",
    "a member withholds its records",
    "a node boots in 1970",
    "a node dies after it has stored a merge",
    "a node dies before it has stored a merge",
    "a node dies in the middle of a write",
    "a node drops the records of a peer that it no longer trusts",
    "a node goes back to an old snapshot",
    "a node joins a peer without an operator",
    "a node learns of its own revocation",
    "a node loses its database and keeps its key",
    "a node recovers its lost version counter",
    "a node renews its vouchers",
    "a node rewrites its records after a data loss",
    "a node starts after a page was flipped",
    "a peer of another customer is rejected",
    "a peer removes itself",
    "a peer turns healthy",
    "a peer turns unhealthy",
    "a record introduces an unknown peer",
    "a removed peer is notified at its last working endpoint",
    "a removed peer learns of its removal from a rejection",
    "a responder is busy",
    "a responder's session has expired",
    "a revocation voids records",
    "a revoked peer is rejected",
    "a service captures traffic",
    "a service is deleted",
    "a start fails with a disk error and is retried",
    "a suspended agent sends no gossip",
    "a trusted peer is not added again",
    "a voucher introduces a peer",
    "a write is blocked by the license",
    "an operator is told that the disk failed",
    "an operator readmits a peer",
    "an operator removes a peer",
    "an oversize record is rejected",
    "an unreachable peer announces new endpoints",
    "healthy nodes converge while one node stays faulty",
    "one-sided trust is withdrawn",
    "the callback of a handshake fails",
    "the larger hash wins between equal versions",
    "the node limit rejects a peer",
    "the service limit rejects a service",
    "the task of a call panics on its response",
    "the wrong peer responds at an endpoint",
    "three attempts at a handshake fail",
    "two clocks are too far apart",
    "two copies of one identity run at once",
    "two running copies of a peer are detected",
    "two services have the same name",
    "updates are merged again in a different order",
];

/// Counts that the simulation has reached the coverage mark `mark`, which must be listed in [`ALL`].
pub fn hit(mark: &'static str) {
    debug_assert!(ALL.contains(&mark), "mark {mark:?} is not listed in marks.rs");
    HITS.with_borrow_mut(|hits| *hits.entry(mark).or_default() += 1);
}

/// Returns how often each coverage mark was reached on this thread since the last call, and resets the counts.
pub fn take() -> BTreeMap<&'static str, u64> {
    HITS.take()
}

/// Declares a coverage mark: a place in the code, optionally with a condition, that at least one seed of a sweep must
/// reach.
#[macro_export]
macro_rules! sometimes {
    ($mark:literal) => {
        $crate::tickless::marks::hit($mark)
    };
    ($condition:expr, $mark:literal) => {
        if $condition {
            $crate::tickless::marks::hit($mark)
        }
    };
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_list_of_marks_matches_the_marks_in_the_code() {
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src/tickless");
        let mut text = String::new();
        let mut dirs = vec![root];
        while let Some(dir) = dirs.pop() {
            for entry in std::fs::read_dir(dir).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    dirs.push(path);
                } else if !path.ends_with("tickless/marks.rs") {
                    text.push_str(&std::fs::read_to_string(path).unwrap());
                }
            }
        }
        let used: std::collections::BTreeSet<&str> = text
            .split("sometimes!(")
            .skip(1)
            .filter_map(|after| after.split(");").next()?.rsplit('"').nth(1))
            .filter(|mark| !mark.contains('…'))
            .collect();
        let listed: std::collections::BTreeSet<&str> = super::ALL.iter().copied().collect();
        assert_eq!(used, listed);
        assert_eq!(listed.len(), super::ALL.len());
        assert!(listed.len() >= 60);
    }
}
