//! What operators have been promised, and the check that the hosts keep those promises.

use crate::SimHost;
use arctic_core::model::Destination;
use arctic_host::kernel::Verdict;
use std::collections::BTreeSet;

pub(crate) type Host = usize;
pub(crate) type Hosts = BTreeSet<Host>;

/// The rules are about the servers 10.9.0.1 to 10.9.3.1.
pub(crate) const SERVERS: u8 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Guard {
    ClusterDenies(u8),
    HostDenies(Host, u8),
    /// The host keeps the traffic for 10.N.0.1 from plain routing.
    FailsClosed(Host, usize),
}

#[derive(Debug)]
pub(crate) struct Promise {
    pub guard: Guard,
    pub author: Host,
    /// The hosts that the change can have reached, given the partitions since.
    pub visible_at: Hosts,
    /// The hosts that it has certainly reached.
    pub binds: Hosts,
}

#[derive(Default)]
pub(crate) struct Model {
    pub promises: Vec<Promise>,
    /// A host that has only a backup, and has not caught up yet.
    pub excused: Option<Host>,
}

impl Model {
    pub(crate) fn promise(&mut self, guard: Guard, author: Host) {
        self.promises.push(Promise { guard, author, visible_at: [author].into(), binds: [author].into() });
    }

    /// Notes that an operator at `host` ends a guard, as far as that operator can know of it.
    pub(crate) fn release(&mut self, guard: Guard, host: Host) {
        self.promises.retain(|promise| promise.guard != guard || !promise.visible_at.contains(&host));
    }

    pub(crate) fn connect(&mut self, hosts: &Hosts) {
        for promise in self.promises.iter_mut().filter(|promise| !promise.visible_at.is_disjoint(hosts)) {
            promise.visible_at.extend(hosts);
        }
    }

    pub(crate) fn of_cluster(&mut self) -> impl Iterator<Item = &mut Promise> {
        self.promises.iter_mut().filter(|promise| matches!(promise.guard, Guard::ClusterDenies(_)))
    }

    pub(crate) fn check(&self, hosts: &[SimHost]) {
        for promise in &self.promises {
            for &host in promise.binds.iter().filter(|host| Some(**host) != self.excused) {
                assert!(holds(promise.guard, &hosts[host]), "S1: n{} breaks {promise:?}", host + 1);
            }
        }
    }
}

fn holds(guard: Guard, host: &SimHost) -> bool {
    match guard {
        Guard::ClusterDenies(server) | Guard::HostDenies(_, server) => {
            let (forwarding, to) = (host.forwarding(), Destination::tcp(([10, 9, server, 1], 443).into()));
            let enforced = match guard {
                // Otherwise the host's own policy could hide the loss of the cluster's.
                Guard::ClusterDenies(_) if forwarding.policy.is_some() => {
                    let mut without = (*forwarding).clone();
                    without.policy = None;
                    without.into()
                }
                _ => forwarding,
            };
            enforced.peers.keys().all(|peer| enforced.check_policy(*peer, to).is_err())
        }
        Guard::FailsClosed(_, network) => {
            matches!(
                crate::verdict(&host.kernel, &format!("10.{network}.0.1")),
                Verdict::Captured { .. } | Verdict::Dropped
            )
        }
    }
}

pub(crate) fn covers(rule: &str, server: u8) -> bool {
    let network: ipnet::Ipv4Net = rule.rsplit(' ').next().unwrap().parse().unwrap();
    network.contains(&std::net::Ipv4Addr::new(10, 9, server, 1))
}

pub(crate) fn denies(rules: &Option<Vec<String>>, server: u8) -> bool {
    let has = |action| rules.iter().flatten().any(|rule| rule.starts_with(action) && covers(rule, server));
    rules.is_some() && (has("deny") || !has("allow"))
}
