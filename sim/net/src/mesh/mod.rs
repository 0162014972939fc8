//! Two sites, which are hosts 0 and 1, and two public relays (docs/internals/simulation.md).

mod chaos;
#[cfg(test)]
mod tests;
mod traffic;

pub use chaos::{Outcome, run};

use crate::{
    line::{Line, Nat},
    world::{Host, PORT, World, id},
};
use arctic_core::model::{Mono, Rng, SessionReport, UplinkRole};
use std::net::SocketAddr;
use traffic::Sites;

const HOSTS: usize = 4;

type Mesh = World<Sites>;

impl Mesh {
    fn with_relays(rng: Rng, sites: [Vec<Line>; 2]) -> Self {
        let relays = (2..HOSTS).map(|_| vec![Line::new(Nat::None, UplinkRole::Primary, 5)]);
        let pairs = (0..HOSTS).flat_map(|host| (0..host).map(move |other| [other, host]));
        let mut world = Self::new(rng, sites.into_iter().chain(relays).collect(), pairs, Sites::default());
        (world.now, world.witness.sent) = (Mono::from_ms(1000), Some(Default::default()));
        (0..HOSTS).for_each(|host| world.start(host, false));
        world
    }

    fn start(&mut self, host: usize, is_reload: bool) {
        let (now, process) = (self.now, self.spawn(host, is_reload));
        if let Some(traffic) = self.application.traffic.get_mut(host) {
            traffic.retain(|_, _| is_reload);
            traffic.insert(process, Default::default());
            self.peer(host, 1 - host).set_wanted(now, true);
        }
        self.gossip();
    }

    fn renumber(&mut self, host: usize, line: usize) {
        self.change_address(host, line);
        self.gossip();
    }

    /// Tells each process what its control plane would.
    fn gossip(&mut self) {
        let listed = |host: &Host| {
            // Nobody learns the address of a further line that admits no connection.
            let known = host.lines.iter().enumerate().filter(|(n, line)| *n == 0 || line.nat != Nat::Firewalled);
            known.map(|(_, line)| SocketAddr::new(line.public, PORT)).collect::<Vec<_>>()
        };
        let endpoints: Vec<_> = self.hosts.iter().map(listed).collect();
        let is_public = |host: &Host| host.lines.iter().all(|line| line.nat == Nat::None);
        let relays: Vec<_> = (2..HOSTS).filter(|_| !self.hosts[..2].iter().any(is_public)).map(id).collect();
        for (number, host) in self.hosts.iter_mut().enumerate() {
            let uplinks = host.uplinks(false);
            for (other, peer) in host.peers() {
                peer.set_uplinks(self.now, &uplinks);
                peer.set_addresses(self.now, endpoints[*other].clone());
                peer.set_relays(self.now, if number + other == 1 { relays.clone() } else { vec![] });
            }
        }
    }

    /// Returns what a site reports about the other.
    fn report(&mut self, site: usize) -> SessionReport {
        let now = self.now;
        self.peer(site, 1 - site).report(now)
    }

    /// Names some traffic of which nothing has arrived that was sent after a time.
    fn stalled_since(&self, since: Mono) -> Option<String> {
        self.application.traffic.iter().enumerate().find_map(|(site, traffic)| {
            let mut processes = traffic.values().rev().enumerate();
            let (kind, age) = processes.find_map(|(age, own)| Some((own.stalled_since(since, age > 0)?, age)))?;
            Some(format!("the {kind} of {} process of site {site}", if age > 0 { "a draining" } else { "the" }))
        })
    }
}
