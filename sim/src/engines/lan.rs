//! The clients, the servers and the connection tracking behind a host's TUN device, all of which outlive the agent.
//!
//! The clients of every host have the same addresses and the same port, like phones, so only the agents keep them apart.
//! Every other address is a server. It returns each request at once and again later, as it would go on with a call.

use arctic_core::{
    model::Mono,
    wire::ip::{UDP, checksum, octets},
};
use arctic_dataplane::simulated::{Entry, Tuple};
use arctic_transport::iptun::{aliases::number_of, packet::Header};
use std::{
    collections::{BTreeMap, VecDeque},
    net::{IpAddr, SocketAddr},
    task::{Context, Poll, Waker},
    time::Duration,
};

/// The size of each client's IP packets, and of the replies.
pub const PACKET_BYTES: u64 = 1000;
const CLIENT_PORT: u16 = 5060;
pub(crate) const SERVER_PORT: u16 = 443;
const REPLY_DELAYS: [Duration; 2] = [Duration::ZERO, Duration::from_secs(3)];
const CONNTRACK_TIMEOUT: Duration = Duration::from_secs(120);
/// The `virtio_net_hdr` of a frame without offloads.
const FRAME_HEADER: [u8; 10] = [0; 10];
const IP_AND_UDP_BYTES: usize = 28;
const DEVICE_QUEUE_MAX: usize = 500;

#[derive(Default)]
pub(crate) struct Lan {
    /// The number of replies that each request has got.
    pub received: Vec<usize>,
    pub(super) to_agent: VecDeque<Vec<u8>>,
    pub(super) from_agent: Vec<Vec<u8>>,
    host: String,
    now: Mono,
    reader: Option<Waker>,
    replies: BTreeMap<Mono, Vec<Vec<u8>>>,
    /// The id of each client's flow to each server, and when the flow expires.
    tracked: BTreeMap<(SocketAddr, SocketAddr), (u32, Mono)>,
    last_id: u32,
}

impl Lan {
    pub(crate) fn new(host: String) -> Self {
        Self { host, ..Self::default() }
    }

    /// Sends a client's datagram, which is lost unless the host's rules capture it.
    pub(crate) fn send(&mut self, client: IpAddr, server: IpAddr, is_captured: bool) -> usize {
        let payload = format!("{client} at {}#{}", self.host, self.received.len());
        self.received.push(0);
        if is_captured {
            let (client, server) = ((client, CLIENT_PORT).into(), (server, SERVER_PORT).into());
            self.track(client, server);
            self.enqueue(padded_frame(client, server, &payload));
        }
        self.received.len() - 1
    }

    /// Delivers what the agent has written to the device, and panics if that violates invariant P1.
    pub(crate) fn step(&mut self, now: Mono) {
        self.now = now;
        for written in std::mem::take(&mut self.from_agent) {
            let packet = &written[FRAME_HEADER.len()..];
            let Header { source, dest, transport, .. } = Header::parse(packet).expect("an IP packet");
            let payload = str::from_utf8(&packet[IP_AND_UDP_BYTES..]).expect("a client's text").trim_ascii_end();
            if packet[transport..].starts_with(&CLIENT_PORT.to_be_bytes()) {
                let (client, server) = ((source, CLIENT_PORT).into(), (dest, SERVER_PORT).into());
                self.track(client, server);
                for delay in REPLY_DELAYS {
                    self.replies.entry(now + delay).or_default().push(padded_frame(server, client, payload));
                }
            } else {
                let (asker, number) = payload.split_once('#').expect("a client's text");
                let receiver = format!("{dest} at {}", self.host);
                assert!(asker == receiver, "P1: a reply for {asker} has reached {receiver}");
                self.received[number.parse::<usize>().expect("a number")] += 1;
            }
        }
        while let Some(due) = self.replies.first_entry().filter(|first| *first.key() <= now) {
            due.remove().into_iter().for_each(|reply| self.enqueue(reply));
        }
    }

    fn enqueue(&mut self, frame: Vec<u8>) {
        if self.to_agent.len() < DEVICE_QUEUE_MAX {
            self.to_agent.push_back(frame);
        }
        self.reader.take().into_iter().for_each(Waker::wake);
    }

    pub(super) fn poll_readable(&mut self, cx: &Context<'_>) -> Poll<()> {
        self.reader = Some(cx.waker().clone());
        if self.to_agent.is_empty() { Poll::Pending } else { Poll::Ready(()) }
    }

    fn track(&mut self, client: SocketAddr, server: SocketAddr) {
        let (id, expiry) = self.tracked.entry((client, server)).or_default();
        if *expiry <= self.now {
            self.last_id += 1;
            *id = self.last_id;
        }
        *expiry = self.now + CONNTRACK_TIMEOUT;
    }

    pub(super) fn conntrack(&self) -> Vec<Entry> {
        let current = self.tracked.iter().filter(|(_, (_, expiry))| self.now < *expiry);
        let entries = current.map(|(&(source, dest), &(id, _))| {
            let (original, reply) = (Tuple { source, dest }, Tuple { source: dest, dest: source });
            Entry { id, protocol: UDP, original, reply, is_carried: number_of(source.ip()).is_none() }
        });
        entries.collect()
    }
}

/// Returns a client's or a server's datagram, which is padded to [`PACKET_BYTES`].
pub(crate) fn padded_frame(source: SocketAddr, dest: SocketAddr, text: &str) -> Vec<u8> {
    frame(source, dest, format!("{text:0$}", PACKET_BYTES as usize - IP_AND_UDP_BYTES).as_bytes())
}

pub(super) fn frame(source: SocketAddr, dest: SocketAddr, payload: &[u8]) -> Vec<u8> {
    let length = (IP_AND_UDP_BYTES + payload.len()) as u16;
    let [high, low] = length.to_be_bytes();
    let mut ip =
        [vec![0x45, 0, high, low, 0, 0, 0x40, 0, 64, UDP, 0, 0], octets(source.ip()), octets(dest.ip())].concat();
    let sum = checksum(&ip);
    ip[10..12].copy_from_slice(&sum.to_be_bytes());
    let udp = [source.port(), dest.port(), length - ip.len() as u16, 0].map(u16::to_be_bytes);
    [&FRAME_HEADER[..], &ip, udp.as_flattened(), payload].concat()
}
