//! The faults that are injected into complete production nodes (harness B). Each seed draws a list of faults, each with
//! a start time and a duration.

use super::errands::Errand;
use crate::{BadNames, StreamFault};
use arctic_core::model::Rng;
use arctic_host::kernel::Fault as KernelFault;
use std::{fmt, iter, time::Duration};

const MINUTE_MS: i64 = 60_000;
/// The longest time in milliseconds that an operator's API write request takes on a healthy network. A fault that
/// crashes a host during a write picks its moment within this time.
const WRITE_MAX_MS: u64 = 250;
/// The rate at which a clock drift fault makes a host's clock run fast or slow, in parts per million. It corresponds to
/// a very bad quartz clock.
const DRIFT_PPM: i64 = 500;
const YEAR_MS: i64 = 365 * 24 * 60 * MINUTE_MS;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    Partition {
        one: Vec<String>,
        other: Vec<String>,
    },
    OneWay {
        from: String,
        to: String,
    },
    /// A fault that partitions the network into two sides, which can both still reach the host `over`.
    Bridge {
        over: String,
        one: Vec<String>,
        other: Vec<String>,
    },
    /// A fault that blocks the listed hosts one after another by holding back their messages. It then releases the
    /// hosts in a different order.
    Swizzle(Vec<String>),
    Isolate(String),
    Slow {
        one: String,
        other: String,
        latency: Duration,
    },
    /// A fault in which the messages between two hosts are held back, and then delivered all at once.
    Clog {
        one: String,
        other: String,
    },
    Crash(String),
    /// A fault in which the host crashes during a write. `after` is the time from the start of the operator's request
    /// to the crash.
    CrashInWrite {
        host: String,
        after: Duration,
    },
    /// A fault that restores a host from an old backup. The database is copied when the fault starts, and restored from
    /// that copy when the fault ends.
    OldCopy(String),
    /// A fault in which the host's database is deleted, but its identity in `peer.key` is kept.
    Wipe(String),
    /// A fault in which the host's wall clock is off by `ahead_ms`, which is never zero.
    Clock {
        host: String,
        ahead_ms: i64,
    },
    /// A fault in which the host's wall clock drifts by `ppm` parts per million.
    Drift {
        host: String,
        ppm: i64,
    },
    Names {
        host: String,
        bad: BadNames,
    },
    /// A fault in which an unusual or invalid API request is sent to the host.
    Errand {
        host: String,
        errand: Errand,
    },
    Streams {
        host: String,
        fault: StreamFault,
        count: usize,
    },
    Kernel {
        host: String,
        fault: KernelFault,
    },
    ForeignEdit(String),
    ForeignFlush(String),
    ForeignPolicyFlush(String),
}

/// The name of every kind of fault that is injected into complete nodes. After simulating many seeds, the simulator
/// checks that each kind has had an effect at least once.
pub const FAULT_NAMES: [&str; 36] = [
    "partition",
    "one-way partition",
    "bridge",
    "isolate",
    "slow link",
    "clog",
    "swizzle-clog",
    "crash",
    "crash during write",
    "old copy",
    "wiped database",
    "clock skew",
    "clock back",
    "clock +10 years",
    "clock 1970",
    "clock drift",
    "names unknown",
    "names mislead",
    "bit flip",
    "abandoned lock",
    "wrong license",
    "renewed license",
    "forged token",
    "dead credential",
    "reset mid-body",
    "truncated body",
    "byte drip",
    "half-open",
    "kernel EEXIST",
    "kernel EBUSY",
    "kernel ENOBUFS",
    "kernel EINTR",
    "kernel lost notification",
    "kernel foreign edit",
    "kernel vanished",
    "kernel policy flush",
];

impl Fault {
    fn loses_data(&self) -> bool {
        matches!(self, Self::OldCopy(_) | Self::Wipe(_))
    }

    /// Returns the fault's name in `FAULT_NAMES`.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Partition { .. } => "partition",
            Self::OneWay { .. } => "one-way partition",
            Self::Bridge { .. } => "bridge",
            Self::Swizzle(_) => "swizzle-clog",
            Self::Drift { .. } => "clock drift",
            Self::Names { bad: BadNames::Unknown, .. } => "names unknown",
            Self::Names { bad: BadNames::LeadTo(_), .. } => "names mislead",
            Self::Errand { errand, .. } => errand.name(),
            Self::Isolate(_) => "isolate",
            Self::Slow { .. } => "slow link",
            Self::Clog { .. } => "clog",
            Self::Crash(_) => "crash",
            Self::CrashInWrite { .. } => "crash during write",
            Self::OldCopy(_) => "old copy",
            Self::Wipe(_) => "wiped database",
            Self::Clock { ahead_ms, .. } => match *ahead_ms {
                ms if ms > YEAR_MS => "clock +10 years",
                ms if ms < -YEAR_MS => "clock 1970",
                ms if ms < -10 * MINUTE_MS => "clock back",
                _ => "clock skew",
            },
            Self::Streams { fault, .. } => fault.name(),
            Self::Kernel { fault, .. } => match fault {
                KernelFault::Exists => "kernel EEXIST",
                KernelFault::Busy => "kernel EBUSY",
                KernelFault::NoBuffers => "kernel ENOBUFS",
                KernelFault::Interrupted => "kernel EINTR",
                KernelFault::LostNotification => "kernel lost notification",
                KernelFault::ForeignEdit => "kernel foreign edit",
                KernelFault::Vanished => "kernel vanished",
            },
            Self::ForeignEdit(_) => "kernel foreign edit",
            Self::ForeignFlush(_) => "kernel vanished",
            Self::ForeignPolicyFlush(_) => "kernel policy flush",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Planned {
    /// The time at which the fault starts, measured from the moment at which the run begins to inject faults.
    pub at: Duration,
    pub lasts: Duration,
    pub fault: Fault,
}

impl fmt::Display for Planned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1}s+{:.1}s {:?}", self.at.as_secs_f64(), self.lasts.as_secs_f64(), self.fault)
    }
}

/// The limits within which the faults of one simulation run are generated: which hosts they can affect, and during what
/// period.
pub(super) struct FaultScope<'a> {
    pub hosts: &'a [String],
    /// The only host whose database a fault may wipe or restore from a backup, at most once per run. The operator never
    /// removes this host from the cluster, so the other peers keep their copies of its records.
    pub data_loss_host: &'a str,
    pub lasts: Duration,
}

/// Generates the random faults of one run, sorted by start time. Each kind of fault gets a random weight, which may be
/// zero. One more fault is chosen round-robin by the seed's number, so that consecutive seeds cover every kind.
pub(super) fn draw(seed: u64, scope: &FaultScope<'_>, rng: &mut Rng) -> Vec<Planned> {
    let kinds: Vec<(u64, Kind)> = Kind::ALL.iter().map(|&kind| (weight(rng), kind)).collect();
    let total = kinds.iter().map(|(weight, _)| weight).sum::<u64>().max(1);
    let count = 4 + rng.below(12);
    let mut list: Vec<Planned> = (0..count)
        .filter_map(|_| {
            let mut ticket = rng.below(total);
            let drawn = kinds.iter().find(|(weight, _)| {
                let found = ticket < *weight;
                ticket = ticket.saturating_sub(*weight);
                found
            });
            drawn.map(|(_, kind)| plan(*kind, scope, rng))
        })
        .collect();
    let in_turn = FAULT_NAMES[(seed % FAULT_NAMES.len() as u64) as usize];
    list.extend(iter::repeat_with(|| any(scope, rng)).find(|p| p.fault.name() == in_turn));
    if !list.iter().any(|p| p.fault.loses_data()) && rng.below(3) == 0 {
        list.push(data_loss(scope, rng));
    }
    list.sort_by_key(|p| p.at);
    list
}

/// Draws a random weight, which decides how often one kind of fault is chosen in a run. On average a third of the kinds
/// get zero.
fn weight(rng: &mut Rng) -> u64 {
    if rng.below(3) == 0 { 0 } else { 1 + rng.below(9) }
}

#[derive(Clone, Copy)]
enum Kind {
    Partition,
    OneWay,
    Bridge,
    Isolate,
    Slow,
    Clog,
    Swizzle,
    Crash,
    CrashInWrite,
    Clock,
    Drift,
    Names,
    Errand,
    Streams,
    Kernel,
    ForeignChange,
}

impl Kind {
    const ALL: [Self; 16] = [
        Self::Partition,
        Self::OneWay,
        Self::Bridge,
        Self::Isolate,
        Self::Slow,
        Self::Clog,
        Self::Swizzle,
        Self::Crash,
        Self::CrashInWrite,
        Self::Clock,
        Self::Drift,
        Self::Names,
        Self::Errand,
        Self::Streams,
        Self::Kernel,
        Self::ForeignChange,
    ];
}

fn plan(kind: Kind, scope: &FaultScope<'_>, rng: &mut Rng) -> Planned {
    let at = Duration::from_millis(rng.below(scope.lasts.as_millis() as u64));
    let lasts = Duration::from_millis(500 + rng.below(45_000));
    let (one, other) = pair(scope.hosts, rng);
    let fault = match kind {
        Kind::Partition => {
            // One host is fixed on each side, so that neither side is empty.
            let (apart, beyond) = (one, other);
            let (one, other) = scope.hosts.iter().cloned().partition(|host| {
                let is_drawn = rng.below(2) == 0;
                *host == apart || *host != beyond && is_drawn
            });
            Fault::Partition { one, other }
        }
        Kind::OneWay => Fault::OneWay { from: one, to: other },
        Kind::Bridge => {
            // A cluster has at least three hosts, so neither side is empty.
            let sides = scope.hosts.iter().filter(|host| **host != one).cloned().enumerate();
            let first = rng.below(2) as usize;
            let (left, right): (Vec<_>, Vec<_>) = sides.partition(|(n, _)| n % 2 == first);
            let names = |side: Vec<(usize, String)>| side.into_iter().map(|(_, host)| host).collect();
            Fault::Bridge { over: one, one: names(left), other: names(right) }
        }
        Kind::Swizzle => {
            let mut order = scope.hosts.to_vec();
            (1..order.len()).for_each(|n| order.swap(n, rng.below(n as u64 + 1) as usize));
            order.truncate(2 + rng.below(order.len() as u64 - 1) as usize);
            Fault::Swizzle(order)
        }
        Kind::Drift => Fault::Drift { host: one, ppm: if rng.below(2) == 0 { DRIFT_PPM } else { -DRIFT_PPM } },
        Kind::Names => {
            let bad = if rng.below(2) == 0 { BadNames::Unknown } else { BadNames::LeadTo(other) };
            Fault::Names { host: one, bad }
        }
        Kind::Errand => {
            // Errands avoid the host that may lose data, because it could forget why it must reject a request.
            let host = if one == scope.data_loss_host { other } else { one };
            Fault::Errand { host, errand: Errand::draw(rng) }
        }
        Kind::Isolate => Fault::Isolate(one),
        Kind::Slow => Fault::Slow { one, other, latency: Duration::from_millis(100 + rng.below(1_900)) },
        Kind::Clog => Fault::Clog { one, other },
        Kind::Crash => Fault::Crash(one),
        Kind::CrashInWrite => Fault::CrashInWrite { host: one, after: Duration::from_millis(rng.below(WRITE_MAX_MS)) },
        Kind::Clock => Fault::Clock { host: one, ahead_ms: clock(rng) },
        Kind::Streams => Fault::Streams { host: one, fault: stream_fault(rng), count: 1 + rng.below(20) as usize },
        Kind::Kernel => Fault::Kernel { host: one, fault: kernel_fault(rng) },
        Kind::ForeignChange => match rng.below(3) {
            0 => Fault::ForeignEdit(one),
            1 => Fault::ForeignFlush(one),
            _ => Fault::ForeignPolicyFlush(one),
        },
    };
    Planned { at, lasts, fault }
}

fn any(scope: &FaultScope<'_>, rng: &mut Rng) -> Planned {
    match Kind::ALL.get(rng.below(Kind::ALL.len() as u64 + 1) as usize) {
        Some(kind) => plan(*kind, scope, rng),
        None => data_loss(scope, rng),
    }
}

fn data_loss(scope: &FaultScope<'_>, rng: &mut Rng) -> Planned {
    let host = scope.data_loss_host.to_owned();
    let fault = if rng.below(2) == 0 { Fault::OldCopy(host) } else { Fault::Wipe(host) };
    let third = scope.lasts.as_millis() as u64 / 3;
    let at = Duration::from_millis(third / 2 + rng.below(third));
    Planned { at, lasts: Duration::from_millis(2_000 + rng.below(third)), fault }
}

fn pair(hosts: &[String], rng: &mut Rng) -> (String, String) {
    let one = rng.below(hosts.len() as u64) as usize;
    let step = 1 + rng.below(hosts.len() as u64 - 1) as usize;
    (hosts[one].clone(), hosts[(one + step) % hosts.len()].clone())
}

fn clock(rng: &mut Rng) -> i64 {
    match rng.below(4) {
        0 => (rng.below(20 * MINUTE_MS as u64) as i64 - 10 * MINUTE_MS) | 1,
        1 => -(3_600_000 + rng.below(86_400_000) as i64),
        2 => 10 * YEAR_MS,
        _ => -60 * YEAR_MS,
    }
}

fn stream_fault(rng: &mut Rng) -> StreamFault {
    let bytes = 1 + rng.below(600) as usize;
    match rng.below(5) {
        0 => StreamFault::ResetAfter(bytes),
        1 => StreamFault::EndAfter(bytes),
        2 => StreamFault::Drip,
        3 => StreamFault::FlipAt(bytes),
        _ => StreamFault::HalfOpen,
    }
}

fn kernel_fault(rng: &mut Rng) -> KernelFault {
    match rng.below(7) {
        0 => KernelFault::Exists,
        1 => KernelFault::Busy,
        2 => KernelFault::NoBuffers,
        3 => KernelFault::Interrupted,
        4 => KernelFault::ForeignEdit,
        5 => KernelFault::LostNotification,
        _ => KernelFault::Vanished,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn consecutive_seeds_cover_every_fault_and_none_loses_data_twice() {
        let hosts = ["n1", "n2", "n3"].map(str::to_owned);
        let scope = FaultScope { hosts: &hosts, data_loss_host: "n2", lasts: Duration::from_secs(120) };
        let lists: Vec<_> = (7..7 + FAULT_NAMES.len() as u64)
            .map(|seed| draw(seed, &scope, &mut Rng::from_seed([seed as u8; 32])))
            .collect();
        let drawn: BTreeSet<&str> = lists.iter().flatten().map(|p| p.fault.name()).collect();
        assert_eq!(drawn, BTreeSet::from(FAULT_NAMES));
        assert!(lists.iter().all(|list| list.iter().filter(|p| p.fault.loses_data()).count() <= 1));
        assert!(lists.iter().all(|list| list.is_sorted_by_key(|p| p.at)));
        let empty = |p: &Planned| matches!(&p.fault, Fault::Partition { one, other } | Fault::Bridge { one, other, .. } if one.is_empty() || other.is_empty());
        assert!(!lists.iter().flatten().any(empty));
    }
}
