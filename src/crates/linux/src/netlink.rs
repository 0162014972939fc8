//! Encodes and decodes netlink messages for netfilter: nftables, its packet log, and conntrack. Links, addresses,
//! routes and policy rules use the `rtnetlink` library instead; see `rtnl`.

use super::{
    failed,
    netlink_socket::{Dump, NetlinkSocket, consistent_dump, refused},
};
use arctic_host::kernel::KernelError;
use std::{io, os::fd::AsRawFd};

pub(crate) use super::netlink_socket::text;

/// The attribute of an extended ACK in which the kernel explains an error.
const NLMSGERR_ATTR_MSG: u16 = 1;
pub(crate) const NLM_F_REQUEST: u16 = 0x1;
pub(crate) const NLM_F_ACK: u16 = 0x4;
pub(crate) const NLM_F_DUMP: u16 = 0x300;
pub(crate) const NLM_F_EXCL: u16 = 0x200;
pub(crate) const NLM_F_CREATE: u16 = 0x400;
pub(crate) const NLM_F_APPEND: u16 = 0x800;
const NLM_F_DUMP_INTR: u16 = 0x10;
const NLM_F_CAPPED: u16 = 0x100;
const NLM_F_ACK_TLVS: u16 = 0x200;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLA_TYPE_MASK: u16 = 0x3fff;
const HEADER_BYTES: usize = 16;

#[derive(Debug, Clone)]
pub struct Message {
    pub kind: u16,
    pub flags: u16,
    pub sequence: u32,
    /// The netlink port ID of the socket whose request caused this message.
    pub port: u32,
    pub payload: Vec<u8>,
}

/// The kernel's error response to a netlink message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The zero-based index of the netlink message that the kernel rejected, within its batch.
    pub message: u32,
    pub errno: i32,
    /// The kernel's explanation of a netlink error from the extended ACK, if there is one.
    pub detail: Option<String>,
}

impl Refusal {
    /// Converts a netlink error response into a `KernelError` for the operation `attempted`, including the kernel's
    /// explanation.
    pub fn of(self, attempted: String) -> KernelError {
        refused(attempted, self.errno, self.detail)
    }
}

/// A buffer in which netlink messages and their attributes are built.
#[derive(Debug, Default)]
pub struct Writer {
    pub bytes: Vec<u8>,
}

impl Writer {
    /// Appends one netlink message to the buffer. The kernel echoes `sequence` in its response.
    pub fn message(&mut self, kind: u16, flags: u16, sequence: u32, body: impl FnOnce(&mut Self)) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(&[0; 4]);
        self.bytes.extend_from_slice(&kind.to_ne_bytes());
        self.bytes.extend_from_slice(&flags.to_ne_bytes());
        self.bytes.extend_from_slice(&sequence.to_ne_bytes());
        self.bytes.extend_from_slice(&[0; 4]);
        body(self);
        let len = u32::try_from(self.bytes.len() - start).expect("a batch is far below 4 GiB");
        self.bytes[start..start + 4].copy_from_slice(&len.to_ne_bytes());
    }

    pub fn raw(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        self.pad();
    }

    pub fn bytes(&mut self, kind: u16, value: &[u8]) {
        self.nested(kind, |w| w.bytes.extend_from_slice(value));
    }

    /// Appends a netlink attribute that holds a NUL-terminated string.
    pub fn string(&mut self, kind: u16, value: &str) {
        self.nested(kind, |w| {
            w.bytes.extend_from_slice(value.as_bytes());
            w.bytes.push(0);
        });
    }

    /// Appends a 32-bit attribute in big-endian order, as nf_tables requires.
    pub fn be32(&mut self, kind: u16, value: u32) {
        self.bytes(kind, &value.to_be_bytes());
    }

    pub(crate) fn be64(&mut self, kind: u16, value: u64) {
        self.bytes(kind, &value.to_be_bytes());
    }

    /// Appends a nested attribute without the `NLA_F_NESTED` flag. The kernel does not require the flag, and nf_tables
    /// omits it in dumps.
    pub fn nested(&mut self, kind: u16, body: impl FnOnce(&mut Self)) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(&[0; 2]);
        self.bytes.extend_from_slice(&kind.to_ne_bytes());
        body(self);
        let len = u16::try_from(self.bytes.len() - start).expect("an attribute is split before it reaches 64 KiB");
        self.bytes[start..start + 2].copy_from_slice(&len.to_ne_bytes());
        self.pad();
    }

    fn pad(&mut self) {
        self.bytes.resize(self.bytes.len().next_multiple_of(4), 0);
    }
}

/// Returns the type, without flags, and the value of each netlink attribute in `bytes`. It stops at the first malformed
/// attribute.
pub(crate) fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let len = usize::from(u16::from_ne_bytes(bytes.get(..2)?.try_into().ok()?));
        let kind = u16::from_ne_bytes(bytes.get(2..4)?.try_into().ok()?);
        let value = bytes.get(4..len)?;
        bytes = bytes.get(len.next_multiple_of(4)..).unwrap_or_default();
        Some((kind & NLA_TYPE_MASK, value))
    })
}

pub(crate) fn attribute(bytes: &[u8], kind: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(k, _)| *k == kind).map(|(_, value)| value)
}

/// Splits a datagram into netlink messages. It stops at the first malformed message.
#[allow(unreachable_pub, reason = "a feature for tests exports it")]
pub fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Message> {
    std::iter::from_fn(move || {
        let u32_at = |at: usize| Some(u32::from_ne_bytes(bytes.get(at..at + 4)?.try_into().ok()?));
        let u16_at = |at: usize| Some(u16::from_ne_bytes(bytes.get(at..at + 2)?.try_into().ok()?));
        let len = usize::try_from(u32_at(0)?).ok()?;
        let message = Message {
            kind: u16_at(4)?,
            flags: u16_at(6)?,
            sequence: u32_at(8)?,
            port: u32_at(12)?,
            payload: bytes.get(HEADER_BYTES..len)?.to_vec(),
        };
        bytes = bytes.get(len.next_multiple_of(4)..).unwrap_or_default();
        Some(message)
    })
}

/// A netlink socket for messages built with `Writer`. It belongs to the network namespace of the thread that opens it,
/// and no call blocks.
pub struct Netlink {
    socket: NetlinkSocket,
}

impl Netlink {
    pub fn open(protocol: i32) -> io::Result<Self> {
        Self::open_listening(protocol, &[])
    }

    /// Opens a netlink socket that also receives the notifications of the given multicast groups.
    pub(crate) fn open_listening(protocol: i32, groups: &[u32]) -> io::Result<Self> {
        Ok(Self { socket: NetlinkSocket::open_listening(protocol, groups)? })
    }

    /// Returns the netlink port that identifies notifications caused by this socket.
    pub fn port(&self) -> u32 {
        self.socket.port()
    }

    /// Returns the next datagram from the netlink socket, if there is one. The error `ENOBUFS` means that notifications
    /// were lost.
    pub fn receive(&self) -> io::Result<Option<Vec<u8>>> {
        self.socket.receive()
    }

    /// Sends a batch of netlink messages, of which at least the last must request an acknowledgement. `Ok(Err(_))`
    /// holds the kernel's first error response.
    pub fn request(&self, bytes: &[u8]) -> io::Result<Result<(), Refusal>> {
        self.socket.send(bytes)?;
        let mut acknowledged = false;
        let mut refusal = None;
        while let Some(datagram) = self.receive()? {
            for message in messages(&datagram).filter(|m| m.kind == NLMSG_ERROR) {
                match parse_error(&message) {
                    Some(found) if refusal.is_none() => refusal = Some(found),
                    Some(_) => {}
                    None => acknowledged = true,
                }
            }
        }
        match refusal {
            Some(refusal) => Ok(Err(refusal)),
            None if acknowledged => Ok(Ok(())),
            None => Err(io::Error::other("the kernel did not respond to a netlink request")),
        }
    }

    /// Sends one netlink message and waits for the kernel's acknowledgement.
    pub fn change(
        &self,
        kind: u16,
        flags: u16,
        attempted: String,
        body: impl FnOnce(&mut Writer),
    ) -> Result<(), KernelError> {
        let mut w = Writer::default();
        w.message(kind, NLM_F_REQUEST | NLM_F_ACK | flags, 0, body);
        match self.request(&w.bytes) {
            Ok(answer) => answer.map_err(|refusal| refusal.of(attempted)),
            Err(e) => Err(failed(attempted, &e)),
        }
    }

    /// Sends one netlink request and returns the messages of its response. The list is empty if the requested table,
    /// set or address family does not exist.
    pub fn list(
        &self,
        kind: u16,
        flags: u16,
        attempted: &str,
        body: impl FnOnce(&mut Writer),
    ) -> Result<Vec<Message>, KernelError> {
        self.list_where(kind, flags, attempted, body, |_| true)
    }

    /// Sends a netlink request like `list`, but keeps in memory only the response messages that `keep` selects.
    pub(crate) fn list_where(
        &self,
        kind: u16,
        flags: u16,
        attempted: &str,
        body: impl FnOnce(&mut Writer),
        keep: impl Fn(&Message) -> bool,
    ) -> Result<Vec<Message>, KernelError> {
        let mut w = Writer::default();
        w.message(kind, NLM_F_REQUEST | flags, 0, body);
        consistent_dump(attempted, || self.dump(&w.bytes, &keep))
    }

    /// Like `list`, for a request whose `ENOENT` means that the kernel lacks a module. It then returns `None`.
    pub(crate) fn list_if_supported(
        &self,
        kind: u16,
        flags: u16,
        attempted: &str,
        body: impl FnOnce(&mut Writer),
    ) -> Result<Option<Vec<Message>>, KernelError> {
        let mut w = Writer::default();
        w.message(kind, NLM_F_REQUEST | flags, 0, body);

        let mut is_supported = true;
        let listed = consistent_dump(attempted, || {
            let dump = self.dump(&w.bytes, &|_| true)?;
            is_supported = !matches!(dump, Dump::Refused(libc::ENOENT));
            Ok(dump)
        })?;
        Ok(is_supported.then_some(listed))
    }

    /// Sends a dump request once, and collects the messages of its response.
    fn dump(&self, bytes: &[u8], keep: &dyn Fn(&Message) -> bool) -> io::Result<Dump<Message>> {
        self.socket.send(bytes)?;
        let mut found = vec![];
        let mut done = None;
        let mut interrupted = false;
        while let (None, Some(datagram)) = (&done, self.receive()?) {
            for message in messages(&datagram) {
                interrupted |= message.flags & NLM_F_DUMP_INTR != 0;
                match message.kind {
                    NLMSG_ERROR | NLMSG_DONE => done = Some(parse_error(&message)),
                    _ => found.extend(Some(message).filter(|message| keep(message))),
                }
            }
        }
        match done {
            Some(Some(refusal)) => Ok(Dump::Refused(refusal.errno)),
            Some(None) if interrupted => Ok(Dump::Interrupted),
            Some(None) => Ok(Dump::Complete(found)),
            None => Err(io::Error::other("the kernel ended a netlink dump early")),
        }
    }
}

impl AsRawFd for Netlink {
    fn as_raw_fd(&self) -> std::os::fd::RawFd {
        self.socket.as_raw_fd()
    }
}

/// Returns the error in an `NLMSG_ERROR` or `NLMSG_DONE` message, or `None` if its code is 0.
pub(crate) fn parse_error(message: &Message) -> Option<Refusal> {
    let code = message.payload.get(..4).and_then(|b| b.try_into().ok()).map_or(0, i32::from_ne_bytes);
    if code == 0 {
        return None;
    }
    let header = 4 + HEADER_BYTES;
    let has_words = message.flags & NLM_F_ACK_TLVS != 0 && message.flags & NLM_F_CAPPED != 0;
    let words = has_words.then(|| attribute(message.payload.get(header..)?, NLMSGERR_ATTR_MSG)).flatten();
    Some(Refusal { message: message.sequence, errno: code.saturating_neg(), detail: words.map(text) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn written_attributes_are_read_back() {
        let mut w = Writer::default();
        w.message(7, 5, 9, |w| {
            w.string(1, "abc");
            w.nested(2, |w| w.be32(3, 4));
        });
        let message = messages(&w.bytes).next().unwrap();
        assert_eq!((message.kind, message.flags, message.sequence), (7, 5, 9));
        assert_eq!(attribute(&message.payload, 1).map(text).as_deref(), Some("abc"));
        assert_eq!(attribute(attribute(&message.payload, 2).unwrap(), 3), Some(&[0, 0, 0, 4][..]));
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            for message in messages(&bytes) {
                let _ = parse_error(&message);
                let _ = attributes(&message.payload).count();
            }
        }
    }
}
