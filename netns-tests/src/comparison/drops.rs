//! Reads which packets a firewall has dropped, so that a probe needs no timeout to establish silence.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::sync::Mutex;

use anyhow::{Context, Result, ensure};
use socket2::{Socket, Type};

use super::client::RAW_PROTOCOLS;
use crate::lab::Host;

/// The nftables verdict that drops a packet and reports it to the [`DropLog`].
pub(crate) const DROP: &str = "log group 7 queue-threshold 1 drop";
const GROUP: u8 = 7;
const NETLINK_HEADER_BYTES: usize = 16;
const NETFILTER_HEADER_BYTES: usize = 4;
const BUFFER_BYTES: usize = 32 << 20;

pub(crate) struct DropLog {
    socket: Socket,
    ports: Mutex<BTreeSet<u16>>,
}

impl DropLog {
    pub(crate) fn open(host: &Host) -> Result<DropLog> {
        let socket =
            host.run(|| Socket::new(libc::AF_NETLINK.into(), Type::RAW, Some(libc::NETLINK_NETFILTER.into())))?;
        rustix::net::sockopt::set_socket_recv_buffer_size_force(&socket, BUFFER_BYTES)?;
        let bind: [&[u8]; 8] = [
            &28u32.to_ne_bytes(),
            &((libc::NFNL_SUBSYS_ULOG << 8 | libc::NFULNL_MSG_CONFIG) as u16).to_ne_bytes(),
            &((libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16).to_ne_bytes(),
            &[0; 8], // The sequence number and the sender.
            &[0, 0, 0, GROUP],
            &5u16.to_ne_bytes(),
            &(libc::NFULA_CFG_CMD as u16).to_ne_bytes(),
            &[libc::NFULNL_CFG_CMD_BIND as u8, 0, 0, 0],
        ];
        socket.send(&bind.concat())?;
        let mut reply = [0; NETLINK_HEADER_BYTES + 4];
        (&socket).read_exact(&mut reply)?;
        ensure!(reply.ends_with(&[0; 4]), "cannot bind the log group {GROUP} on {host}: {reply:?}");
        socket.set_nonblocking(true)?;
        Ok(DropLog { socket, ports: Mutex::default() })
    }

    /// Returns true if a packet from or to this port has been dropped. The identifier of a ping counts as its port.
    pub(crate) fn contains(&self, port: u16) -> Result<bool> {
        let mut ports = self.ports.lock().expect("the mutex is not poisoned");
        let mut message = [0; 512];
        loop {
            match (&self.socket).read(&mut message) {
                Ok(length) => ports.extend(packet_of(&message[..length]).and_then(ports_of).into_iter().flatten()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(ports.contains(&port)),
                Err(error) => return Err(error).context("reading the log of dropped packets"),
            }
        }
    }
}

fn packet_of(message: &[u8]) -> Option<&[u8]> {
    let mut attributes = message.get(NETLINK_HEADER_BYTES + NETFILTER_HEADER_BYTES..)?;
    loop {
        let (&[a, b, c, d], value) = attributes.split_first_chunk()?;
        let (length, kind) = (u16::from_ne_bytes([a, b]), u16::from_ne_bytes([c, d]));
        if i32::from(kind) == libc::NFULA_PAYLOAD {
            return Some(value);
        }
        attributes = attributes.get(usize::from(length).next_multiple_of(4)..)?;
    }
}

/// Probes have neither IP options nor extension headers, and conntrack has reassembled their fragments.
fn ports_of(packet: &[u8]) -> Option<[u16; 2]> {
    let (protocol, header_bytes) = if packet.first()? >> 4 == 4 { (packet.get(9)?, 20) } else { (packet.get(6)?, 40) };
    let word = |at: usize| Some(u16::from_be_bytes(*packet.get(header_bytes + at..)?.first_chunk()?));
    match i32::from(*protocol) {
        libc::IPPROTO_TCP | libc::IPPROTO_UDP => Some([word(0)?, word(2)?]),
        libc::IPPROTO_ICMP | libc::IPPROTO_ICMPV6 => Some([word(4)?; 2]),
        _ if RAW_PROTOCOLS.contains(protocol) => Some([word(0)?; 2]),
        _ => None,
    }
}

/// Returns how many packets the reverse-path filter of a host has dropped.
pub(crate) fn reverse_path_drops(host: &Host) -> Result<u64> {
    netstat(host, "IPReversePathFilter")
}

/// Returns how many SYN and SYN-ACK segments a host has retransmitted.
pub(crate) fn syn_retransmits(host: &Host) -> Result<u64> {
    netstat(host, "TCPSynRetrans")
}

fn netstat(host: &Host, counter: &str) -> Result<u64> {
    let counters = host.run(|| std::fs::read_to_string("/proc/thread-self/net/netstat"))?;
    let (names, values) = counters.split_once('\n').context("netstat is empty")?;
    let found = names.split(' ').zip(values.split_whitespace()).find(|(name, _)| *name == counter);
    Ok(found.with_context(|| format!("netstat has no counter {counter}"))?.1.parse()?)
}
