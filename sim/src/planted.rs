//! Bugs that are planted on purpose to check that the simulator finds them (simulation.md §5). Each thread enables its
//! own set of bugs. `sim/planted.patch` adds the bugs to a copy of the product, which includes this file as a module.

use std::cell::Cell;

thread_local! {
    static PLANTED: Cell<u32> = const { Cell::new(0) };
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// Planted bug: a record is accepted without comparing its version with the stored one.
    VersionCheckSkipped,
    /// Planted bug: the wall-clock time of a write decides which of two versions wins.
    WallClockDecidesOrder,
    /// Planted bug: a node forgets its tombstones when it starts.
    TombstonesForgotten,
    /// Planted bug: a signed request from a peer is accepted again when it is replayed.
    ReplayCheckOff,
    /// Planted bug: a write is acknowledged before it is on disk.
    AckBeforeCommit,
    /// Planted bug: an unhealthy peer gets no more heartbeats.
    UnhealthyPeersNotCalled,
    /// Planted bug: only half of a new nftables ruleset is applied.
    HalfARulesetApplied,
    /// Planted bug: the handshake does not compare the customers of the two licenses.
    ForeignCustomerMerged,
    /// Planted bug: an unknown host may open any number of handshake sessions.
    NoRateLimit,
    /// Planted bug: signature verification is not strict, so some invalid signatures pass.
    LaxSignatureCheck,
    /// Planted bug: the nonces of signed requests between peers repeat.
    NonceReused,
    /// Planted bug: a revocation rejects a peer only if both its peer id and its key match, so a removed peer can
    /// return by changing one of them.
    RevocationByBlobHash,
    /// Planted bug: the handshake signature does not cover the responder's random challenge, whose purpose is to
    /// prevent replays.
    FieldLeftUnsigned,
    /// Planted bug: the responder in a handshake does not verify the initiator's signature.
    HandshakeSignatureSkipped,
    /// Planted bug: the responder in a handshake sends its license, member list and peer record even if its own
    /// connection back to the initiator's address has failed.
    ToldBeforeCallBack,
    /// Planted bug: the keys of an expired handshake are kept until the process ends.
    KeysOutliveHandshake,
    /// Planted bug: the responder verifies one more signature than necessary for a handshake that fails, so an
    /// unauthenticated host can waste its CPU time.
    StrangerCostsTwice,
    /// Planted bug: if two records have the same version, the one with the smaller hash wins.
    SmallerHashWins,
    /// Planted bug: when a handshake merges two clusters, a node does not store the other cluster's id.
    MergeForgetsId,
    /// Planted bug: operators can still write after the license's grace period has ended.
    WritesPastGrace,
    /// Planted bug: a node starts on a damaged database instead of setting it aside.
    DamageServed,
    /// Planted bug: a new process numbers its aliases from 1 again while conntrack still has the old ones, so a client
    /// gets the replies for another. Only harness B runs this code.
    SwappedClients,
}

impl Bug {
    pub const ALL: [Bug; 22] = [
        Bug::VersionCheckSkipped,
        Bug::WallClockDecidesOrder,
        Bug::TombstonesForgotten,
        Bug::ReplayCheckOff,
        Bug::AckBeforeCommit,
        Bug::UnhealthyPeersNotCalled,
        Bug::HalfARulesetApplied,
        Bug::ForeignCustomerMerged,
        Bug::NoRateLimit,
        Bug::LaxSignatureCheck,
        Bug::NonceReused,
        Bug::RevocationByBlobHash,
        Bug::FieldLeftUnsigned,
        Bug::HandshakeSignatureSkipped,
        Bug::ToldBeforeCallBack,
        Bug::KeysOutliveHandshake,
        Bug::StrangerCostsTwice,
        Bug::SmallerHashWins,
        Bug::MergeForgetsId,
        Bug::WritesPastGrace,
        Bug::DamageServed,
        Bug::SwappedClients,
    ];

    /// Returns whether this planted bug is enabled on the current thread.
    pub fn is_planted(self) -> bool {
        PLANTED.get() & (1 << self as u32) != 0
    }

    /// Returns the name that `scripts/sweep --plant` takes for this bug.
    pub fn name(self) -> &'static str {
        match self {
            Bug::VersionCheckSkipped => "version-check-skipped",
            Bug::WallClockDecidesOrder => "wall-clock-decides-order",
            Bug::TombstonesForgotten => "tombstones-forgotten",
            Bug::ReplayCheckOff => "replay-check-off",
            Bug::AckBeforeCommit => "ack-before-commit",
            Bug::UnhealthyPeersNotCalled => "unhealthy-peers-not-called",
            Bug::HalfARulesetApplied => "half-a-ruleset-applied",
            Bug::ForeignCustomerMerged => "foreign-customer-merged",
            Bug::NoRateLimit => "no-rate-limit",
            Bug::LaxSignatureCheck => "lax-signature-check",
            Bug::NonceReused => "nonce-reused",
            Bug::RevocationByBlobHash => "revocation-by-blob-hash",
            Bug::FieldLeftUnsigned => "field-left-unsigned",
            Bug::HandshakeSignatureSkipped => "handshake-signature-skipped",
            Bug::ToldBeforeCallBack => "told-before-call-back",
            Bug::KeysOutliveHandshake => "keys-outlive-handshake",
            Bug::StrangerCostsTwice => "stranger-costs-twice",
            Bug::SmallerHashWins => "smaller-hash-wins",
            Bug::MergeForgetsId => "merge-forgets-id",
            Bug::WritesPastGrace => "writes-past-grace",
            Bug::DamageServed => "damage-served",
            Bug::SwappedClients => "swapped-clients",
        }
    }
}

/// Enables the given planted bugs on the current thread, and disables all others.
pub fn plant(bugs: &[Bug]) {
    PLANTED.set(bugs.iter().fold(0, |set, bug| set | 1 << *bug as u32));
}
