//! Fills the conntrack table of one host. All namespaces share the limit, so a test must not lower it, but each has its own count.

use std::io::{self, ErrorKind, Read};

use anyhow::{Context, Result, bail};
use socket2::{Socket, Type};

use crate::lab::Host;

/// The errors of a whole batch fit into a socket's default buffer.
const BATCH_ENTRIES: u16 = 128;
const ENTRY_LIFETIME_S: u32 = 600;
/// The connection mark by which the entries are deleted again.
const MARK: u32 = 0x77;
/// The kernel evicts no entry with this status to make room: IPS_SEEN_REPLY, IPS_ASSURED and IPS_CONFIRMED.
const STATUS: u32 = 0b1110;
const NETLINK_HEADER_BYTES: usize = 16;

// These are from linux/netfilter/nfnetlink_conntrack.h.
const CT_NEW: u16 = 0x100;
const CT_DELETE: u16 = 0x102;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_TIMEOUT: u16 = 7;
const CTA_MARK: u16 = 8;
const CTA_ZONE: u16 = 18;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;

pub(crate) struct Filler {
    socket: Socket,
    /// Batches differ only in their zone, which saves encoding each entry.
    batch: Vec<u8>,
    zone: u16,
}

impl Filler {
    pub(crate) fn open(host: &Host) -> Result<Filler> {
        let protocol = Some(libc::NETLINK_NETFILTER.into());
        let socket = host.run(|| Socket::new(libc::AF_NETLINK.into(), Type::RAW.nonblocking(), protocol))?;
        Ok(Filler { socket, batch: (1..=BATCH_ENTRIES).flat_map(new_entry).collect(), zone: 0 })
    }

    /// Adds entries until the kernel refuses a whole batch.
    pub(crate) fn fill(&mut self) -> Result<()> {
        let entry_bytes = self.batch.len() / usize::from(BATCH_ENTRIES);
        loop {
            self.zone = self.zone.checked_add(1).context("nf_conntrack_max is too large to fill the table")?;
            for entry in self.batch.chunks_mut(entry_bytes) {
                entry[entry_bytes - 4..][..2].copy_from_slice(&self.zone.to_be_bytes());
            }

            if self.send(&self.batch).context("filling the conntrack table")? == BATCH_ENTRIES {
                return Ok(());
            }
        }
    }

    pub(crate) fn delete_entries(self) -> Result<()> {
        let request = message(CT_DELETE, 0, &[attribute(CTA_MARK, &MARK.to_be_bytes())]);
        self.send(&request).map(drop).context("emptying the conntrack table")
    }

    /// Returns how many of the requests found the table full. The kernel has handled them all when the write returns.
    fn send(&self, requests: &[u8]) -> Result<u16> {
        self.socket.send(requests)?;

        let mut refused = 0;
        let mut reply = [0; NETLINK_HEADER_BYTES + 4];
        loop {
            match (&self.socket).read_exact(&mut reply) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(refused),
                read => read?,
            }
            match -i32::from_ne_bytes(reply[NETLINK_HEADER_BYTES..].try_into()?) {
                libc::ENOMEM => refused += 1,
                code => bail!(io::Error::from_raw_os_error(code)),
            }
        }
    }
}

/// Returns the request for one entry, whose last attribute is its zone.
fn new_entry(port: u16) -> Vec<u8> {
    let tuple = |direction, source: u8, destination: u8| {
        let addresses =
            [attribute(CTA_IP_V4_SRC, &[192, 0, 2, source]), attribute(CTA_IP_V4_DST, &[192, 0, 2, destination])];
        let ports = [
            attribute(CTA_PROTO_NUM, &[libc::IPPROTO_UDP as u8]),
            attribute(CTA_PROTO_SRC_PORT, &port.to_be_bytes()),
            attribute(CTA_PROTO_DST_PORT, &port.to_be_bytes()),
        ];
        nested(direction, &[nested(CTA_TUPLE_IP, &addresses), nested(CTA_TUPLE_PROTO, &ports)])
    };

    let attributes = [
        tuple(CTA_TUPLE_ORIG, 1, 2),
        tuple(CTA_TUPLE_REPLY, 2, 1),
        attribute(CTA_STATUS, &STATUS.to_be_bytes()),
        attribute(CTA_TIMEOUT, &ENTRY_LIFETIME_S.to_be_bytes()),
        attribute(CTA_MARK, &MARK.to_be_bytes()),
        attribute(CTA_ZONE, &[0; 2]),
    ];
    message(CT_NEW, libc::NLM_F_CREATE, &attributes)
}

fn message(kind: u16, flags: i32, attributes: &[Vec<u8>]) -> Vec<u8> {
    let body = [vec![libc::AF_INET as u8, 0, 0, 0], attributes.concat()].concat();
    let length = (NETLINK_HEADER_BYTES + body.len()) as u32;
    let flags = (libc::NLM_F_REQUEST | flags) as u16;
    [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], &body].concat()
}

fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | libc::NLA_F_NESTED as u16, &attributes.concat())
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = 4 + value.len() as u16;
    let mut bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}
