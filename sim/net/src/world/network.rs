//! Carries each datagram over its sender's line and then over its receiver's, beside the flows of other hosts.

use super::{
    Application, Host, PORT, Task, World, host_of, id, ns,
    timing::{BATCH_NS, Queue},
};
use crate::{
    bbr::Bbr,
    cubic::Cubic,
    line::{Condition, HEADERS_BYTES, Line},
    neighbour::Neighbour,
};
use arctic_core::model::{LocalPort, Mono, Path};
use arctic_transport::session::Transmit;
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

const PORTAL_DELAY: Duration = Duration::from_millis(20);

/// A TCP flow that does not pass through Arctic.
pub(crate) enum Rival {
    Cubic(Cubic),
    Bbr(Box<Bbr>),
    /// This one names its own line and direction.
    Neighbour(Box<Neighbour>),
}

/// A datagram that has left its sender's line for the host of `task`.
struct Flight {
    task: usize,
    from: SocketAddr,
    to: SocketAddr,
    datagram: Vec<u8>,
}

#[derive(Default)]
pub(super) struct Network {
    flights: Queue<Flight>,
    /// The public addresses of the two ends of each TCP connection, and when it is established.
    connections: BTreeMap<u64, ([IpAddr; 2], Mono)>,
    /// When each rival is due, and the host whose line it shares.
    rivals: Vec<(u64, usize, Rival)>,
}

impl Network {
    pub(crate) fn due_ns(&self) -> u64 {
        self.rivals.iter().fold(self.flights.due_ns().unwrap_or(u64::MAX), |next, (due, ..)| next.min(*due))
    }
}

impl<A: Application> World<A> {
    /// Gives a line a new public address.
    pub(crate) fn change_address(&mut self, host: usize, line: usize) {
        self.hosts[host].lines[line].public = [198, 18, (10 * host + line) as u8, self.rng.bytes::<1>()[0]].into();
    }

    pub(crate) fn change_addresses(&mut self, host: usize) {
        (0..self.hosts[host].lines.len()).for_each(|line| self.change_address(host, line));
    }

    /// Starts a flow on a host's first line, in the direction towards host 0.
    pub(crate) fn add_rival(&mut self, host: usize, rival: Rival) {
        self.network.rivals.push((0, host, rival));
    }

    /// Ends all rivals, and returns them in the order of their start.
    pub(crate) fn take_rivals(&mut self) -> Vec<Rival> {
        self.network.rivals.drain(..).map(|(.., rival)| rival).collect()
    }

    /// Returns the bytes that each rival has delivered.
    pub(crate) fn rival_bytes(&self) -> impl Iterator<Item = f64> {
        self.network.rivals.iter().map(|(.., rival)| match rival {
            Rival::Cubic(cubic) => cubic.delivered_bytes as f64,
            Rival::Bbr(bbr) => bbr.delivered_bytes() as f64,
            Rival::Neighbour(neighbour) => neighbour.delivered_bytes as f64,
        })
    }

    pub(super) fn close_sockets(&mut self, host: usize) {
        let Host { lines, spares, .. } = &mut self.hosts[host];
        spares.fill(0);
        let ends = self.network.connections.values_mut().flat_map(|(ends, _)| ends);
        ends.filter(|end| lines.iter().any(|line| line.public == **end)).for_each(|end| *end = [0; 4].into());
    }

    pub(super) fn run_network(&mut self, now: u64) {
        while let Some(flight) = self.network.flights.pop(now) {
            self.enter_line(flight);
        }
    }

    pub(super) fn run_rivals(&mut self, now: u64) {
        for (due, host, rival) in self.network.rivals.iter_mut().filter(|(due, ..)| *due <= now) {
            let path = self.hosts[*host].lines[0].path(*host == 0);
            *due = match rival {
                // With exact timing, the flow would take each place in a full queue the moment that it becomes free.
                Rival::Cubic(cubic) => cubic.run(now, path).next_multiple_of(BATCH_NS),
                Rival::Bbr(bbr) => bbr.run(now, path),
                Rival::Neighbour(neighbour) => {
                    let due = neighbour.run(now, &mut self.hosts[*host].lines[neighbour.line]);
                    due.checked_next_multiple_of(BATCH_NS).unwrap_or(due)
                }
            };
        }
    }

    fn deliver(&mut self, at: Mono, task: usize, path: Path, datagram: Vec<u8>) {
        let Task { timing, inbox, due_ns, .. } = &mut self.tasks[task];
        inbox.push(ns(at), (path, datagram));
        *due_ns = timing.wakes_ns(ns(self.now), None, Some(ns(at))).min(*due_ns);
    }

    pub(super) fn send(&mut self, task: usize, transmit: Transmit, datagram: Vec<u8>) -> Option<()> {
        let (now, [host, other]) = (self.now, self.tasks[task].hosts);
        match transmit.path {
            Path::Relayed { relay } => {
                self.peer(host, host_of(relay)).relay(now, id(other), transmit.tos >> 2, &datagram);
                self.schedule(self.hosts[host].tasks[&host_of(relay)]);
            }
            Path::Tcp { connection } => {
                let arrives = self.cross_connection(connection & !1, [host, other])?;
                self.deliver(arrives, task ^ 1, Path::Tcp { connection: connection ^ 1 }, datagram);
            }
            Path::Udp { uplink, local, port, remote } => {
                let Host { lines, spares, .. } = &mut self.hosts[host];
                let port = match port {
                    LocalPort::Main => PORT,
                    LocalPort::Spare(number) => {
                        spares.extend((!spares.contains(&number)).then_some(number));
                        spares.iter().position(|spare| *spare == number)? as u16 + 1
                    }
                };
                let by_address = || lines.iter().position(|line| Some(line.address()) == local).unwrap_or(0);
                let index = uplink.map_or_else(by_address, |uplink| uplink as usize - 1);
                let line = &mut lines[index];
                if line.condition == Condition::Portal {
                    self.deliver(now + PORTAL_DELAY, task, transmit.path, datagram);
                } else if local.is_none_or(|local| local == line.address()) || local == line.alias {
                    let mut from = line.translate_out(now, port, remote, &mut self.rng)?;
                    from.set_ip(line.alias.filter(|_| local == line.alias).unwrap_or(from.ip()));
                    let expedited = line.expedited_delay.filter(|_| transmit.tos >> 2 != 0).map(|delay| now + delay);
                    // An expedited packet still takes its part of the line's rate.
                    let crossed = expedited.or(line.cross(now, false, datagram.len(), &mut self.rng));
                    let flight = Flight { task: task ^ 1, from, to: remote, datagram };
                    match crossed.filter(|_| transmit.hop_limit.is_none())? {
                        at if at == now => self.enter_line(flight)?,
                        at => self.network.flights.push(ns(at), flight),
                    }
                }
            }
        }
        Some(())
    }

    /// Returns when a datagram arrives over a TCP connection, which is dialled if it is new and stays on its lines.
    fn cross_connection(&mut self, number: u64, hosts: [usize; 2]) -> Option<Mono> {
        let known = self.network.connections.get(&number).copied();
        let is_usable = |line: &&Line| line.carries_tcp() && known.is_none_or(|(ends, _)| ends.contains(&line.public));
        let [first, second] = hosts.map(|host| self.hosts[host].lines.iter().find(is_usable));
        let (ends, delay) = ([first?.public, second?.public], first?.delay + second?.delay);
        let (_, established) = *self.network.connections.entry(number).or_insert((ends, self.now + 4 * delay));
        Some(self.now.max(established) + delay)
    }

    fn enter_line(&mut self, Flight { task, from, to, datagram }: Flight) -> Option<()> {
        let [host, _] = self.tasks[task].hosts;
        let Host { lines, spares, .. } = &mut self.hosts[host];
        let (uplink, line) =
            (1..).zip(lines).find(|(_, line)| line.public == to.ip() || line.alias == Some(to.ip()))?;
        let delay = match &mut line.provider {
            Some(provider) => provider.cross(ns(self.now), [from, to], datagram.len() + HEADERS_BYTES)?,
            None => Duration::ZERO,
        };
        let crossed = line.cross(self.now, true, datagram.len(), &mut self.rng)? + delay;
        let port = match line.translate_in(self.now, to.port(), from)? {
            PORT => LocalPort::Main,
            port => LocalPort::Spare(*spares.get(usize::from(port).checked_sub(1)?).filter(|number| **number != 0)?),
        };
        let local = line.alias.filter(|alias| *alias == to.ip()).or(Some(line.address()));
        let path = Path::Udp { uplink: Some(uplink), local, port, remote: from };
        if let Some(attacker) = &mut self.attacker {
            for (host, path, copy) in attacker.on_datagram(host, path, &datagram) {
                self.receive(host, path, &copy);
            }
        }
        self.deliver(crossed, task, path, datagram);
        Some(())
    }
}
