//! One simulated agent, with the state that survives a crash and the state of its running process.

use super::{
    ledger::{Disk, Fate, State},
    message::Message,
    reached::Reached,
    world::Work,
};
use arctic_cluster::{
    handshake::{Initiator, PendingReverse, Responder, ReverseAnswer},
    license::{EffectiveClock, Entitlement, LicenseDocument},
    membership::{self, Author},
};
use arctic_core::{
    model::{Endpoint, Mono, PeerId, Rng, UnixTime},
    wire::{gossip::Op, nonces::NonceMemory},
};
use arctic_host::kernel::FakeKernel;
use arctic_host::kernel::{Intercept, MarkMask, Ruleset};
use arctic_reconcile::Marks;
use std::{
    collections::{BTreeMap, VecDeque},
    net::IpAddr,
    ops::{Deref, DerefMut},
    sync::Arc,
    time::Duration,
};

const PPM: u128 = 1_000_000;
const EIO: &str = "input/output error";
/// The true wall-clock time at which every run of harness A starts.
pub const EPOCH: UnixTime = UnixTime::from_secs(1_900_000_000);

/// The clocks of one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostClock {
    /// The offset of the wall clock from the true time, in milliseconds.
    pub skew_ms: i64,
    /// The drift of the host's monotonic clock: how much faster than simulated time it runs, in parts per million.
    pub drift_ppm: u32,
    /// The simulated time at which the node's current process started, which is when its monotonic clock read zero.
    pub booted: Mono,
}

impl HostClock {
    /// Returns the reading of the process's monotonic clock at the simulated time `now`.
    pub fn mono(&self, now: Mono) -> Mono {
        let elapsed = (now - self.booted).as_nanos();
        let local = elapsed * (PPM + u128::from(self.drift_ppm)) / PPM;
        Mono::from_duration(Duration::from_nanos(u64::try_from(local).unwrap_or(u64::MAX)))
    }

    /// Returns the earliest simulated time at which the process's monotonic clock reads at least `local`.
    pub fn world(&self, local: Mono) -> Mono {
        let nanos = local.since_start().as_nanos() * PPM;
        let elapsed = nanos.div_ceil(PPM + u128::from(self.drift_ppm));
        self.booted + Duration::from_nanos(u64::try_from(elapsed).unwrap_or(u64::MAX))
    }

    pub fn unix(&self, now: Mono) -> UnixTime {
        let true_ms = EPOCH.as_ms() + now.since_start().as_millis() as u64;
        UnixTime::from_ms(true_ms.saturating_add_signed(self.skew_ms))
    }
}

/// The disk faults that are currently active on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskFault {
    pub no_space_percent: u64,
    pub eio_percent: u64,
    pub tail_percent: u64,
    pub die_at_next_write: bool,
}

/// The way in which a hostile cluster member misbehaves. [`super::faults::Fault::amount`] selects it as an index into
/// `ALL`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hostility {
    Equivocates,
    Withholds,
    Replays,
    Oversizes,
    Forges,
    ForeignCustomer,
}

impl Hostility {
    pub const ALL: [Hostility; 6] = [
        Hostility::Equivocates,
        Hostility::Withholds,
        Hostility::Replays,
        Hostility::Oversizes,
        Hostility::Forges,
        Hostility::ForeignCustomer,
    ];
}

pub struct Node {
    pub index: usize,
    /// The node's identity, which a real agent keeps in `peer.key`.
    pub author: Author,
    pub customer: u8,
    pub endpoints: Vec<Endpoint>,
    pub address: IpAddr,
    pub license: Arc<LicenseDocument>,
    pub disk: Disk,
    pub disk_fault: DiskFault,
    pub clock: HostClock,
    pub process: Option<Process>,
    /// The number of times that a process has started on this node. Replacing the disk does not reset it.
    pub boots: u64,
    pub paused_until: Mono,
    /// The time of the scheduled restart of a node that is down.
    pub restart_at: Option<Mono>,
    pub slow_factor: u64,
    pub queue_full_percent: u64,
    pub panic_percent: u64,
    pub other_version: Option<String>,
    pub hidden_source: Option<IpAddr>,
    pub snapshot: Option<State>,
    /// The error message of the last gossip request that a peer rejected.
    pub last_refusal: Option<String>,
    pub hostile: Option<Hostility>,
    /// The index of the original node, if this node runs on a copy of another node's disk.
    pub is_clone_of: Option<usize>,
    pub kernel: FakeKernel,
    pub applied: Option<Ruleset>,
    pub marks: Marks,
    pub rng: Rng,
}

/// The in-memory state of a running agent, which a crash destroys.
pub struct Process {
    pub boot: u64,
    pub rng: Rng,
    pub instance: String,
    pub responder: Responder,
    pub nonces: NonceMemory,
    pub requests: BTreeMap<u64, Pending>,
    pub handshakes: BTreeMap<u64, Handshake>,
    pub reverses: BTreeMap<u64, Reverse>,
    pub member: Option<Member>,
    pub wake_at: Option<Mono>,
    pub reached: Reached,
    /// A cache of the peers' endpoints, which saves reading them from the node's disk for every gossip request.
    pub known: BTreeMap<PeerId, Vec<Endpoint>>,
    /// The commit count of the node's disk for which the cached endpoints in `known` are valid.
    pub known_at: u64,
}

/// The state that exists once a node is bootstrapped: the product's `membership::Member`, and the state of the
/// simulated code that drives it.
pub struct Member {
    pub inner: membership::Member,
    pub license: Arc<LicenseDocument>,
    pub license_clock: EffectiveClock,
    pub entitlement: Entitlement,
    pub retry_at: Option<Mono>,
    /// The time of the next check whether the node's vouchers need renewal.
    pub vouchers_due: Mono,
    pub revision: u64,
    pub reconciled_revision: Option<(u64, bool)>,
}

impl Deref for Member {
    type Target = membership::Member;
    fn deref(&self) -> &membership::Member {
        &self.inner
    }
}

impl DerefMut for Member {
    fn deref_mut(&mut self) -> &mut membership::Member {
        &mut self.inner
    }
}

/// A request from this node to another that is still waiting for its response.
pub struct Pending {
    pub purpose: Purpose,
    pub current: Endpoint,
    pub rest: VecDeque<Endpoint>,
    pub message: Arc<Message>,
    pub response_timeout: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Gossip {
        to: PeerId,
        op: Op,
    },
    Handshake {
        id: u64,
    },
    Reverse {
        id: u64,
    },
    /// A request whose response is ignored.
    FireAndForget,
}

pub struct Handshake {
    pub machine: Initiator,
    pub rng: Rng,
    pub why: Why,
    pub request: Option<arctic_cluster::handshake::Request>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Why {
    /// The agent started the handshake without an operator's request, to establish trust with this peer.
    Join(PeerId),
    /// The handshake was started by this request of an operator, who is adding a peer.
    Add(Work),
}

/// The state of a callback in progress. Before a responder completes a handshake, it calls the initiator's endpoints to
/// check that it can reach the initiator.
pub struct Reverse {
    pub pending: PendingReverse,
    pub answers: Vec<ReverseAnswer>,
    pub reply_to: ReplyTo,
    pub ends: Mono,
}

/// The return address for a response: the id of the request, the node that sent it, and which start of that node's
/// process sent it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplyTo {
    pub request_id: u64,
    pub node: usize,
    pub boot: u64,
}

impl Node {
    pub fn name(&self) -> String {
        format!("n{}", self.index + 1)
    }

    pub fn id(&self) -> PeerId {
        self.author.peer_id
    }

    pub fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// Returns the instance id of the running process, or an empty string if the node is down.
    pub fn instance(&self) -> String {
        self.process.as_ref().map(|p| p.instance.clone()).unwrap_or_default()
    }

    pub fn member(&self) -> Option<&Member> {
        self.process.as_ref()?.member.as_ref()
    }

    pub fn member_mut(&mut self) -> Option<&mut Member> {
        self.process.as_mut()?.member.as_mut()
    }

    /// Randomly decides whether the next transaction commits, fails or is hit by a power cut, given the active disk
    /// faults.
    pub fn next_fate(&mut self) -> Fate {
        let fault = self.disk_fault;
        if fault == DiskFault::default() {
            return Fate::Synced;
        }
        if fault.die_at_next_write {
            self.disk_fault.die_at_next_write = false;
            return if self.rng.below(2) == 0 { Fate::DiesBefore } else { Fate::DiesAfter };
        }
        let ticket = self.rng.below(100);
        let mut bound = 0;
        let mut within = |percent: u64| {
            bound += percent;
            ticket < bound
        };
        if within(fault.no_space_percent) {
            Fate::Fails("no space left on device")
        } else if within(fault.eio_percent) {
            if self.rng.below(2) == 0 { Fate::Fails(EIO) } else { Fate::FailsUnsurely(EIO) }
        } else if within(fault.tail_percent) {
            Fate::DiesBefore
        } else {
            Fate::Synced
        }
    }

    /// Returns the local addresses to which every simulated host redirects captured connections.
    pub fn intercept() -> Intercept {
        Intercept {
            v4: Some(std::net::SocketAddrV4::new(std::net::Ipv4Addr::LOCALHOST, 40001)),
            v6: Some(std::net::SocketAddrV6::new(std::net::Ipv6Addr::LOCALHOST, 40001, 0, 0)),
        }
    }

    pub fn mask() -> MarkMask {
        MarkMask::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timer_never_fires_early_at_any_clock_drift() {
        for drift_ppm in [0, 1, 500, 333_333] {
            let clock = HostClock { skew_ms: 0, drift_ppm, booted: Mono::from_ms(1234) };
            for ns in [0, 1, 7, 999_999_999, 10_000_000_001_u64] {
                let due = Mono::from_duration(Duration::from_nanos(ns));
                let at = clock.world(due);
                assert!(clock.mono(at) >= due, "{drift_ppm} {ns}");
            }
        }
    }
}
