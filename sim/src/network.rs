//! The links between the hosts of harness B: their UDP, their NATs, and the bytes that they have carried.
//!
//! turmoil carries only TCP, because its UDP can neither translate addresses nor let two processes share a port.

use arctic_core::model::{Mono, Rng, UplinkRole, Way};
use arctic_links::line::{Condition, Line, Nat};
use std::{
    collections::BTreeMap,
    mem::take,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// The Ethernet, IPv4 and UDP headers.
const HEADER_BYTES: u64 = 42;
/// Every path has an MTU of 1500 bytes.
const PAYLOAD_MAX_BYTES: usize = 1472;

/// The bytes that two hosts have sent to each other, with headers. Those of TCP are estimated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkBytes {
    pub tcp: u64,
    pub udp: u64,
}

/// Whether the messages from one host to another pass, are dropped, or are held back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum LinkState {
    #[default]
    Open,
    Cut,
    Held,
}

/// One direction between two hosts.
#[derive(Default)]
pub(crate) struct Link {
    state: LinkState,
    pub blocks_connections: bool,
    pub max_latency: Option<Duration>,
    /// A steady delay, which replaces the random one.
    pub delay: Option<Duration>,
    pub tcp_bytes: Arc<AtomicU64>,
    udp_bytes: u64,
    last_arrival: Mono,
    held: Vec<Datagram>,
}

struct Datagram {
    from: SocketAddr,
    to: SocketAddr,
    payload: Vec<u8>,
}

pub(crate) struct Network {
    now: Mono,
    rng: Rng,
    max_latency: Duration,
    lines: BTreeMap<IpAddr, Line>,
    links: BTreeMap<(IpAddr, IpAddr), Link>,
    sockets: BTreeMap<SocketAddr, UnboundedSender<(Way, Vec<u8>)>>,
    in_flight: BTreeMap<Mono, Vec<Datagram>>,
}

impl Network {
    pub(crate) fn new(rng: Rng, max_latency: Duration) -> Self {
        let (now, lines, links, sockets, in_flight) = Default::default();
        Self { now, rng, max_latency, lines, links, sockets, in_flight }
    }

    pub(crate) fn line(&mut self, host: IpAddr) -> &mut Line {
        line_of(&mut self.lines, host)
    }

    pub(crate) fn link(&mut self, from: IpAddr, to: IpAddr) -> &mut Link {
        self.links.entry((from, to)).or_default()
    }

    pub(crate) fn set_state(&mut self, from: IpAddr, to: IpAddr, state: LinkState) {
        self.link(from, to).state = state;
        let held = take(&mut self.link(from, to).held);
        self.in_flight.entry(self.now).or_default().extend(held);
    }

    pub(crate) fn admits_connection(&mut self, from: IpAddr, to: IpAddr) -> bool {
        !self.link(from, to).blocks_connections && self.line(to).nat == Nat::None
    }

    pub(crate) fn take_bytes(&mut self, one: IpAddr, other: IpAddr) -> LinkBytes {
        let mut bytes = LinkBytes::default();
        for (from, to) in [(one, other), (other, one)] {
            bytes.tcp += self.link(from, to).tcp_bytes.swap(0, Relaxed);
            bytes.udp += take(&mut self.link(from, to).udp_bytes);
        }
        bytes
    }

    pub(crate) fn bind(&mut self, mut at: SocketAddr) -> (SocketAddr, UnboundedReceiver<(Way, Vec<u8>)>) {
        while at.port() == 0 {
            let drawn = SocketAddr::new(at.ip(), 32_768 + self.rng.below(16_384) as u16);
            if self.sockets.get(&drawn).is_none_or(UnboundedSender::is_closed) {
                at = drawn;
            }
        }
        let (sender, receiver) = unbounded_channel();
        self.sockets.insert(at, sender);
        (at, receiver)
    }

    /// Sends a datagram. One with a hop limit opens the sender's NAT, and gets no further.
    pub(crate) fn send(&mut self, from: SocketAddr, to: SocketAddr, hop_limit: Option<u8>, payload: &[u8]) {
        tracing::trace!(%from, %to, bytes = payload.len(), "UDP");
        let line = line_of(&mut self.lines, from.ip());
        if line.condition == Condition::BlocksUdp || payload.len() > PAYLOAD_MAX_BYTES {
            return;
        }
        let link = self.links.entry((from.ip(), to.ip())).or_default();
        link.udp_bytes += payload.len() as u64 + HEADER_BYTES;
        let public = line.translate_out(self.now, from.port(), to, &mut self.rng);
        let Some(from) = public.filter(|_| hop_limit.is_none() && link.state != LinkState::Cut) else { return };
        // The mean is a fifth of the maximum, as it is for turmoil's TCP.
        let latency = link.max_latency.unwrap_or(self.max_latency) * (10 + self.rng.below(21) as u32) / 100;
        link.last_arrival = link.last_arrival.max(self.now + link.delay.unwrap_or(latency));
        self.in_flight.entry(link.last_arrival).or_default().push(Datagram { from, to, payload: payload.to_vec() });
    }

    /// Delivers the datagrams that are due.
    pub(crate) fn step(&mut self, now: Mono) {
        self.now = now;
        while let Some(due) = self.in_flight.first_entry().filter(|first| *first.key() <= now) {
            for datagram in due.remove() {
                let link = self.link(datagram.from.ip(), datagram.to.ip());
                match link.state {
                    LinkState::Open => self.deliver(datagram),
                    LinkState::Held => link.held.push(datagram),
                    LinkState::Cut => {}
                }
            }
        }
    }

    fn deliver(&mut self, Datagram { from, to, payload }: Datagram) {
        let line = line_of(&mut self.lines, to.ip());
        if line.condition != Condition::BlocksUdp
            && let Some(port) = line.translate_in(self.now, to.port(), from)
            && let Some(socket) = self.sockets.get(&(to.ip(), port).into())
        {
            let _ = socket.send((Way { remote: from, local: Some(line.address()) }, payload));
        }
    }
}

fn line_of(lines: &mut BTreeMap<IpAddr, Line>, host: IpAddr) -> &mut Line {
    let line = lines.entry(host).or_insert_with(|| Line::new(Nat::None, UplinkRole::Primary, 0));
    line.public = host;
    line
}
