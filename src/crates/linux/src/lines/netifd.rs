//! Asks OpenWrt's netifd for its interfaces, as `ubus call network.interface dump` does.
//!
//! A ubus message is a header and one attribute, which contains the others. An attribute begins with a big-endian word that has
//! its type in the first byte and its length in the others. In the data of a call, each value also has a name.

use arctic_host::kernel::LogicalInterface;
use std::{
    io::{self, Read, Write},
    os::unix::net::UnixStream,
    time::Duration,
};

const SOCKET: &str = "/var/run/ubus/ubus.sock";
const TIMEOUT: Duration = Duration::from_secs(1);

/// The types of messages.
const STATUS: u8 = 1;
const REPLY: u8 = 2;
const LOOK_UP: u8 = 4;
const INVOKE: u8 = 5;
/// The types of a message's attributes.
const OBJECT_PATH: u8 = 2;
const OBJECT_ID: u8 = 3;
const METHOD: u8 = 4;
const DATA: u8 = 7;

const HEADER_BYTES: usize = 8;
const WORD_BYTES: usize = 4;

pub(crate) fn interfaces() -> io::Result<Vec<LogicalInterface>> {
    let mut bus = match UnixStream::connect(SOCKET) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(vec![]),
        connected => connected?,
    };
    bus.set_read_timeout(Some(TIMEOUT))?;
    let id = request(&mut bus, LOOK_UP, [0; 4], &[(OBJECT_PATH, b"network.interface\0")], OBJECT_ID)?;
    let id: [u8; 4] = id.try_into().map_err(|_| io::Error::other("ubus has sent a malformed object id"))?;
    let dump = request(&mut bus, INVOKE, id, &[(OBJECT_ID, &id), (METHOD, b"dump\0"), (DATA, &[])], DATA)?;
    Ok(parse_dump(&dump))
}

/// Sends a request to the object `to`, and returns the attribute `wanted` of its reply.
fn request(bus: &mut UnixStream, kind: u8, to: [u8; 4], arguments: &[(u8, &[u8])], wanted: u8) -> io::Result<Vec<u8>> {
    let body: Vec<u8> = arguments.iter().flat_map(|(kind, value)| encode(*kind, value)).collect();
    // The type also serves as the sequence number.
    bus.write_all(&[&[0, kind, 0, kind], &to[..], &encode(0, &body)].concat())?;
    let mut found = None;
    loop {
        let mut head = [0; HEADER_BYTES + WORD_BYTES];
        bus.read_exact(&mut head)?;
        let [_, kind, .., high, middle, low] = head;
        let mut body = vec![0; (u32::from_be_bytes([0, high, middle, low]) as usize).saturating_sub(WORD_BYTES)];
        bus.read_exact(&mut body)?;
        match kind {
            REPLY => found = attributes(&body).find(|(kind, _)| *kind == wanted).map(|(_, value)| value.to_vec()),
            STATUS => {
                return found.ok_or_else(|| io::Error::other("netifd is not running, or ubus denies access to it"));
            }
            _ => {}
        }
    }
}

fn encode(kind: u8, value: &[u8]) -> Vec<u8> {
    let [.., high, middle, low] = (WORD_BYTES + value.len()).to_be_bytes();
    let mut bytes = [&[kind, high, middle, low], value].concat();
    bytes.resize(bytes.len().next_multiple_of(WORD_BYTES), 0);
    bytes
}

/// Returns the type and the value of each attribute. It stops at the first malformed one.
fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let [kind, high, middle, low] = *bytes.first_chunk()?;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        let value = bytes.get(WORD_BYTES..length)?;
        bytes = bytes.get(length.next_multiple_of(WORD_BYTES)..).unwrap_or_default();
        Some((kind, value))
    })
}

/// Returns the name and the value of each member of a table or an array. A name follows its length, and is padded with zeros.
fn members(table: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    attributes(table).filter_map(|(_, member)| {
        let end = 2 + usize::from(u16::from_be_bytes(*member.first_chunk()?));
        Some((member.get(2..end)?, member.get((end + 1).next_multiple_of(WORD_BYTES)..)?))
    })
}

fn member<'a>(table: &'a [u8], wanted: &str) -> Option<&'a [u8]> {
    members(table).find(|(name, _)| *name == wanted.as_bytes()).map(|(_, value)| value)
}

fn parse_dump(dump: &[u8]) -> Vec<LogicalInterface> {
    let parse = |(_, table)| {
        let text = |name| member(table, name).map(crate::netlink::text);
        Some(LogicalInterface {
            name: text("interface")?,
            protocol: text("proto").unwrap_or_default(),
            is_dynamic: member(table, "dynamic") == Some(&[1]),
            device: text("device"),
            l3_device: text("l3_device"),
        })
    };
    members(member(dump, "interface").unwrap_or_default()).filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_damaged_dump_causes_no_panic(damage in proptest::collection::vec((0..44usize, any::<u8>()), 0..4)) {
            let named = |value: &[u8]| encode(0x81, &[b"\0\x09interface\0", value].concat());
            let mut dump = named(&encode(0x82, &[&[0; 4], &named(b"wan\0")[..]].concat()));
            prop_assert_eq!(&parse_dump(&dump)[0].name, "wan");
            damage.into_iter().for_each(|(at, byte)| dump[at] = byte);
            parse_dump(&dump);
        }
    }
}
