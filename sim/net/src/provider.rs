//! Models a provider that treats each flow by itself: it hashes flows to parallel links, limits them, or throttles old ones.

use crate::{
    path::{Conditions, MIN_QUEUE_BYTES, Path, Policer, Verdict},
    random::SplitMix,
};
use std::{
    collections::BTreeMap,
    fmt,
    hash::{DefaultHasher, Hash, Hasher},
    net::SocketAddr,
    time::Duration,
};

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum FlowRule {
    /// All flows are treated alike.
    Alike,
    /// Flows are hashed to parallel links. The one that the first flow takes has this rate limit and this further delay.
    Hashed { members: u64, rate_bps: Option<u64>, delay: Duration },
    /// Each flow that is at least this old has a policer of its own.
    Policed { after: Duration, policer: Policer },
}

impl fmt::Display for FlowRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mbps = |bps: u64| bps as f64 / 1e6;
        match self {
            Self::Alike => f.write_str("all flows are alike"),
            Self::Hashed { members, rate_bps: Some(bps), .. } => {
                write!(f, "one of {members} links has {:.1} Mbit/s", mbps(*bps))
            }
            Self::Hashed { members, delay, .. } => write!(f, "one of {members} links is {delay:?} longer"),
            Self::Policed { after, policer } => {
                write!(f, "flows get {:.1} Mbit/s after {} s", mbps(policer.rate_bps), after.as_secs())
            }
        }
    }
}

/// A narrow link queues 100 ms of its traffic.
fn queue_bytes(rate_bps: u64) -> u64 {
    (rate_bps / 80).max(MIN_QUEUE_BYTES)
}

/// The source and the destination of a datagram.
type Flow = [SocketAddr; 2];

/// What the provider has seen of one flow.
pub(crate) struct Seen {
    pub first_ns: u64,
    pub last_ns: u64,
    pub bytes: u64,
    policed: Option<Path>,
}

/// One direction of a provider's network.
pub(crate) struct Provider {
    rule: FlowRule,
    seed: u64,
    /// The poor link's number, which is known once a flow has taken it, and its queue.
    poor: Option<(u64, Path)>,
    pub flows: BTreeMap<Flow, Seen>,
    /// If this is false, only the flows that have been seen already pass.
    pub admits_new_flows: bool,
}

impl Provider {
    pub(crate) fn new(seed: u64) -> Self {
        Self { rule: FlowRule::Alike, seed, poor: None, flows: BTreeMap::new(), admits_new_flows: true }
    }

    /// Changes the rule. The flows keep their age.
    pub(crate) fn set_rule(&mut self, rule: FlowRule) {
        (self.rule, self.poor) = (rule, None);
    }

    /// Returns how long the provider delays a packet, or `None` if it drops it.
    pub(crate) fn cross(&mut self, now_ns: u64, flow: Flow, bytes: usize) -> Option<Duration> {
        if !self.admits_new_flows && !self.flows.contains_key(&flow) {
            return None;
        }
        let new = Seen { first_ns: now_ns, last_ns: now_ns, bytes: 0, policed: None };
        let seen = self.flows.entry(flow).or_insert(new);
        seen.last_ns = now_ns;
        seen.bytes += bytes as u64;

        let path = match self.rule {
            FlowRule::Alike => None,
            FlowRule::Hashed { members, rate_bps, delay } => {
                let poor =
                    Conditions { rate_bps, delay, queue_bytes: rate_bps.map(queue_bytes), ..Conditions::default() };
                let mut hasher = DefaultHasher::new();
                flow.hash(&mut hasher);
                let member = SplitMix(hasher.finish() ^ self.seed).below(members);
                let (poor_member, path) = self.poor.get_or_insert_with(|| (member, Path::new(poor, self.seed)));
                (member == *poor_member).then_some(path)
            }
            FlowRule::Policed { after, policer } => {
                let new = || Path::new(Conditions { policer: Some(policer), ..Conditions::default() }, self.seed);
                (Duration::from_nanos(now_ns - seen.first_ns) >= after).then(|| seen.policed.get_or_insert_with(new))
            }
        };
        match path.map(|path| path.offer(now_ns, bytes)) {
            None => Some(Duration::ZERO),
            Some(Verdict::Deliver { at_ns }) => Some(Duration::from_nanos(at_ns - now_ns)),
            Some(Verdict::Drop(_)) => None,
        }
    }
}
