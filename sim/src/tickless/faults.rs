//! The kinds of fault in simulation.md §3, and the list of timed faults that a seed draws. The faults form a list so
//! that a failing run can be reduced to the faults that cause the failure.

use arctic_core::model::{Mono, Rng};
use std::{fmt, time::Duration};

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident = $number:literal, $name:literal;)*) => {
        /// A kind of fault, with its number in simulation.md §3.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Kind {
            $($(#[$doc])* $kind = $number,)*
        }

        impl Kind {
            /// All kinds of fault that the state-machine simulator injects. Torn disk writes (fault 38 in
            /// simulation.md §3) are left to tests on a real disk. To a checksummed log they look like a loss of
            /// unsynced writes, which is simulated.
            pub const ALL: &[Kind] = &[$(Kind::$kind),*];

            pub fn name(self) -> &'static str {
                match self {
                    $(Kind::$kind => $name,)*
                }
            }
        }
    };
}

kinds! {
    /// A fault in which `amount` percent of the messages are lost.
    Loss = 1, "loss";
    /// A fault that delays each message by a random time of up to `amount` milliseconds. A few messages are delayed ten
    /// times as long.
    Latency = 2, "latency";
    Reorder = 3, "reorder";
    /// A fault in which `amount` percent of the requests arrive twice.
    Duplicate = 4, "duplicate";
    /// A fault in which the nodes in the bit mask `amount` are cut off from the others.
    Partition = 5, "partition";
    /// A fault in which nothing that the nodes in the bit mask `amount` send reaches the others.
    OneWay = 6, "one-way";
    Isolate = 7, "isolate";
    /// A fault in which the cluster is split into two halves, and only `node` reaches both.
    Bridge = 8, "bridge";
    /// A fault in which messages to `node` are held back, and then delivered all at once.
    Clog = 9, "clog";
    /// A fault in which messages to all nodes are held back, and the nodes are released in random order.
    Swizzle = 10, "swizzle-clog";
    /// A fault in which a connection is reset after the receiver has read the request.
    Reset = 11, "reset";
    /// A fault in which requests are read, but responses never arrive.
    HalfOpen = 12, "half-open";
    /// A fault that stands for responses that trickle in byte by byte. It delays each response by 8 s.
    Drip = 13, "byte-drip";
    Truncate = 14, "truncate";
    BitFlip = 15, "bit-flip";
    /// A fault in which messages larger than `amount` bytes are lost.
    Mtu = 16, "mtu";
    /// A fault in which `node` gets a new address, and its first address becomes unreachable.
    AddressChange = 17, "address-change";
    /// A fault in which requests from `node` come from a source address at which it cannot be reached.
    NatRebind = 18, "nat-rebind";
    /// A fault in which the host name of `node` does not resolve, or resolves to another node.
    BadDns = 19, "bad-dns";
    Crash = 20, "crash";
    CrashInWrite = 21, "crash-in-write";
    OldSnapshot = 22, "old-snapshot";
    WipedDatabase = 23, "wiped-database";
    ClonedDisk = 24, "cloned-disk";
    Pause = 25, "pause";
    /// A fault in which `node` takes `amount` times as long to serve a request.
    SlowCpu = 26, "slow-cpu";
    /// A fault in which `node` reports a different minor version of the agent than its peers.
    Minor = 27, "minor";
    /// A fault in which `node` never processes the response to `amount` percent of its requests, as if the task that
    /// waits for the response had panicked.
    Panic = 28, "panic";
    /// A fault in which `node` rejects requests because its queue is full.
    FullQueue = 29, "full-queue";
    Skew = 30, "skew";
    Back = 31, "clock-back";
    Forward = 32, "clock-forward";
    Boot1970 = 33, "boot-1970";
    Drift = 34, "drift";
    /// A fault in which the disk is full, so that every write fails.
    NoSpace = 35, "enospc";
    /// A fault in which `amount` percent of the disk writes fail. Half of the failed writes reach the disk anyway, and
    /// can reappear after a power cut.
    Eio = 36, "eio";
    /// A fault in which the power fails before a write is synced. Acknowledged writes survive.
    LostTail = 37, "lost-tail";
    /// A fault in which a database page of `node` is corrupted. The node detects this at its next start, and continues
    /// with an empty database.
    FlippedPage = 39, "flipped-page";
    Hostile = 40, "hostile";
}

/// One injected fault, which starts at the simulated time `at` and has the duration `lasts`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    pub at: Mono,
    pub lasts: Duration,
    pub kind: Kind,
    pub node: usize,
    /// The fault's parameter. Depending on the kind, it is a percentage, a time, a size, a factor or a bit mask of
    /// nodes.
    pub amount: u64,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (at, lasts) = (self.at.since_start().as_secs_f64(), self.lasts.as_secs_f64());
        write!(f, "{at:.1}s+{lasts:.1}s {} n{}", self.kind.name(), self.node + 1)?;
        match self.kind {
            Kind::Partition | Kind::OneWay | Kind::Bridge => write!(f, " {{{}}}", names(self.amount)),
            _ => write!(f, " {}", self.amount),
        }
    }
}

/// Returns the names of the nodes in a bit mask, such as `n1,n3`.
pub fn names(mask: u64) -> String {
    let of = (0..64).filter(|n| mask & (1 << n) != 0).map(|n| format!("n{}", n + 1));
    of.collect::<Vec<_>>().join(",")
}

/// Draws a random weight for each kind of fault, which decides how often one seed's run chooses it. About half of the
/// kinds get zero, and a few are frequent.
pub fn draw_weights(rng: &mut Rng) -> Vec<(Kind, u64)> {
    let weight = |rng: &mut Rng| match rng.below(10) {
        0..5 => 0,
        5..8 => 1,
        8 => 3,
        _ => 8,
    };
    Kind::ALL.iter().map(|kind| (*kind, weight(rng))).collect()
}

/// Draws `count` faults between `from` and `until`, sorted by start time.
pub fn draw(rng: &mut Rng, nodes: usize, count: usize, from: Mono, until: Mono) -> Vec<Fault> {
    let weights = draw_weights(rng);
    let total: u64 = weights.iter().map(|(_, weight)| weight).sum();
    let span_ms = (until - from).as_millis() as u64;
    let mut faults = Vec::new();
    for _ in 0..count {
        let mut ticket = rng.below(total);
        let chosen = weights.iter().find(|(_, weight)| {
            let hit = ticket < *weight;
            ticket = ticket.saturating_sub(*weight);
            hit
        });
        let Some((kind, _)) = chosen else { continue };
        let at = from + Duration::from_millis(rng.below(span_ms));
        let lasts = Duration::from_millis(500 + rng.below(30_000)).min(until - at);
        let node = rng.below(nodes as u64) as usize;
        faults.push(Fault { at, lasts, kind: *kind, node, amount: draw_amount(rng, *kind, nodes) });
    }
    faults.sort_by_key(|fault| fault.at);
    faults
}

fn draw_amount(rng: &mut Rng, kind: Kind, nodes: usize) -> u64 {
    match kind {
        Kind::Loss => 1 + rng.below(30),
        Kind::Latency => 50 + rng.below(1950),
        Kind::Duplicate => 1 + rng.below(50),
        Kind::Partition | Kind::OneWay | Kind::Bridge => 1 + rng.below((1 << nodes.min(63)) - 1),
        Kind::Mtu => 600 + rng.below(3000),
        Kind::SlowCpu => 10 + rng.below(91),
        Kind::Truncate | Kind::BitFlip | Kind::Reset | Kind::Panic => 5 + rng.below(30),
        Kind::Eio | Kind::LostTail => 10 + rng.below(91),
        // The clock skew in seconds is half of this amount, and the amount's parity gives the sign.
        Kind::Skew => 1 + rng.below(1200),
        Kind::Back => 60 + rng.below(30 * 24 * 3600),
        Kind::Drift => 500,
        Kind::Hostile => rng.below(6),
        _ => rng.below(1000),
    }
}
