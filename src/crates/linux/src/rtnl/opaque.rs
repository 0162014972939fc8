//! Keeps unusual attributes away from the decoders of the `rtnetlink` library.
//!
//! The library rejects a whole message if it cannot decode one attribute, such as a name that is not UTF-8 or driver data
//! that a newer kernel has extended. It does carry attributes of an unknown type as plain bytes, in the variant
//! `Other`. So `mark` gives an unknown type to each attribute that could cause trouble. `unmark` restores the type in a
//! request, so that deleting an object that was read names it exactly as the kernel did.

use super::ROUTE_HEADER_BYTES;
use crate::netlink_socket;
use libc::{
    IFLA_ADDRESS, IFLA_IFALIAS, IFLA_IFNAME, IFLA_INFO_KIND, IFLA_LINK, IFLA_LINK_NETNSID, IFLA_LINKINFO, IFLA_MTU,
    RTA_GATEWAY, RTA_MULTIPATH, RTA_OIF, RTA_PRIORITY, RTA_TABLE, RTM_NEWADDR, RTM_NEWLINK, RTM_NEWROUTE, RTM_NEWRULE,
};
use rtnetlink::{
    packet_core::{DefaultNla, NLA_HEADER_SIZE, NetlinkBuffer, Nla, NlaBuffer, Parseable, ParseableParametrized},
    packet_route::{
        AddressFamily,
        address::AddressAttribute,
        link::LinkAttribute,
        route::{RouteAttribute, RouteHeader, RouteLwEncapType},
        rule::RuleAttribute,
    },
};

/// Netlink messages and attributes begin at multiples of this.
pub(super) const ALIGNMENT: usize = 4;
/// A bit of the netlink attribute type that the kernel does not use. Setting it makes the `rtnetlink` library treat the
/// attribute as unknown, and keep its raw bytes.
const OPAQUE: u16 = 0x2000;
/// The netlink attributes that this crate needs decoded. Links and routes have many others, which are kept as raw
/// bytes.
const LINK_ATTRIBUTES: [u16; 7] =
    [IFLA_ADDRESS, IFLA_IFALIAS, IFLA_IFNAME, IFLA_LINK, IFLA_LINK_NETNSID, IFLA_LINKINFO, IFLA_MTU];
const ROUTE_ATTRIBUTES: [u16; 5] = [RTA_GATEWAY, RTA_MULTIPATH, RTA_OIF, RTA_PRIORITY, RTA_TABLE];

/// Sets the `OPAQUE` bit on each attribute of a received netlink message that the library cannot decode or does not
/// need to decode.
pub(super) fn mark(message: &mut [u8]) {
    let Some((object, header, attributes)) = split(message) else { return };
    for_each(attributes, |bytes| {
        if object == RTM_NEWLINK && has_kind(bytes, IFLA_LINKINFO) {
            for_each(&mut bytes[NLA_HEADER_SIZE..], |info| set_opaque(info, !has_kind(info, IFLA_INFO_KIND)));
        }
        set_opaque(bytes, !NlaBuffer::new(bytes).is_ok_and(|attribute| should_decode(object, header, &attribute)));
    });
}

/// Clears the `OPAQUE` bit on the attributes of a netlink request, so that the kernel sees their original types.
pub(super) fn unmark(message: &mut [u8]) {
    if let Some((_, _, attributes)) = split(message) {
        for_each(attributes, |bytes| set_opaque(bytes, false));
    }
}

/// Returns the text of a netlink string attribute of type `kind` that was kept as raw bytes because it is not UTF-8.
/// Invalid bytes are replaced.
pub(crate) fn text(attribute: &DefaultNla, kind: u16) -> Option<String> {
    bytes(attribute, kind).map(|value| netlink_socket::text(&value))
}

/// Returns the value of a netlink attribute of type `kind` that was kept as raw bytes.
pub(crate) fn bytes(attribute: &DefaultNla, kind: u16) -> Option<Vec<u8>> {
    (attribute.kind_bare() == kind | OPAQUE).then(|| attribute.value().to_vec())
}

fn has_kind(attribute: &[u8], kind: u16) -> bool {
    NlaBuffer::new(attribute).is_ok_and(|attribute| attribute.kind_bare() == kind)
}

fn should_decode(object: u16, header: &[u8], attribute: &NlaBuffer<'_>) -> bool {
    match object {
        RTM_NEWLINK => {
            LINK_ATTRIBUTES.contains(&attribute.kind_bare())
                && LinkAttribute::parse_with_param(attribute, AddressFamily::Unspec).is_ok()
        }
        RTM_NEWROUTE => {
            ROUTE_ATTRIBUTES.contains(&attribute.kind_bare())
                && RouteHeader::parse(header)
                    .map(|header| (header.address_family, RouteLwEncapType::None))
                    .is_ok_and(|context| RouteAttribute::parse_with_param(attribute, context).is_ok())
        }
        RTM_NEWADDR => AddressAttribute::parse_with_param(attribute, header[0].into()).is_ok(),
        _ => RuleAttribute::parse(attribute).is_ok(),
    }
}

/// Splits a message into the kind of its object (as the `RTM_NEW*` number), the object's header, and the attributes.
fn split(message: &mut [u8]) -> Option<(u16, &[u8], &mut [u8])> {
    let buffer = NetlinkBuffer::new(&*message).ok()?;
    let end = buffer.length() as usize;
    let start = end - buffer.payload_length();
    // Each kind of object has four consecutive message types: new, delete, get and set.
    let object = buffer.message_type() & !3;
    let header_length = match object {
        RTM_NEWLINK => size_of::<libc::ifinfomsg>(),
        RTM_NEWADDR => size_of::<libc::ifaddrmsg>(),
        // The header of a rule has the size of a route's.
        RTM_NEWROUTE | RTM_NEWRULE => ROUTE_HEADER_BYTES,
        _ => return None,
    };
    let (header, attributes) = message[start..end].split_at_mut_checked(header_length)?;
    Some((object, header, attributes))
}

fn for_each(mut attributes: &mut [u8], mut edit: impl FnMut(&mut [u8])) {
    while let Ok(length) = NlaBuffer::new(&*attributes).map(|attribute| usize::from(attribute.length())) {
        edit(&mut attributes[..length]);
        attributes = attributes.get_mut(length.next_multiple_of(ALIGNMENT)..).unwrap_or_default();
    }
}

/// Sets or clears the `OPAQUE` bit of an attribute's type in place. The flags that share the field stay.
fn set_opaque(attribute: &mut [u8], is_opaque: bool) {
    let kind = u16::from_ne_bytes([attribute[2], attribute[3]]);
    let kind = if is_opaque { kind | OPAQUE } else { kind & !OPAQUE };
    attribute[2..4].copy_from_slice(&kind.to_ne_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::Writer;
    use rtnetlink::{
        packet_core::{Emitable, NetlinkMessage, NetlinkPayload},
        packet_route::{
            RouteNetlinkMessage,
            link::{InfoKind, LinkInfo},
        },
    };

    fn message(kind: u16, header: &[u8], attributes: impl FnOnce(&mut Writer)) -> Vec<u8> {
        let mut w = Writer::default();
        w.message(kind, 0, 1, |w| {
            w.raw(header);
            attributes(w);
        });
        w.bytes
    }

    /// Decodes a netlink message that the `rtnetlink` library would drop unless its unusual attributes are marked to
    /// stay raw bytes.
    fn decode(mut bytes: Vec<u8>) -> NetlinkMessage<RouteNetlinkMessage> {
        assert!(NetlinkMessage::<RouteNetlinkMessage>::deserialize(&bytes).is_err());
        mark(&mut bytes);
        NetlinkMessage::deserialize(&bytes).unwrap()
    }

    #[test]
    fn a_link_keeps_its_name_and_kind_whatever_its_other_attributes_contain() {
        let decoded = decode(message(RTM_NEWLINK, &[0; 16], |w| {
            w.bytes(IFLA_IFNAME, b"caf\xe9\0");
            w.bytes(libc::IFLA_TXQLEN, &[1]);
            w.nested(IFLA_LINKINFO, |w| {
                w.string(IFLA_INFO_KIND, "bridge");
                w.bytes(libc::IFLA_INFO_DATA, &[1, 2, 3]);
            });
        }));
        let NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewLink(link)) = decoded.payload else { panic!() };
        let [LinkAttribute::Other(name), _, LinkAttribute::LinkInfo(info)] = &link.attributes[..] else { panic!() };
        assert_eq!(text(name, IFLA_IFNAME).as_deref(), Some("caf\u{fffd}"));
        assert_eq!(info[0], LinkInfo::Kind(InfoKind::Bridge));
    }

    #[test]
    fn an_object_is_sent_back_to_the_kernel_exactly_as_it_was_received() {
        let route = message(RTM_NEWROUTE, &[2; 12], |w| {
            w.bytes(RTA_TABLE, &610u32.to_ne_bytes());
            w.bytes(libc::RTA_METRICS, &[1, 2, 3]);
        });
        let rule = message(RTM_NEWRULE, &[0; 12], |w| w.bytes(3, b"caf\xe9\0"));
        let address = message(RTM_NEWADDR, &[2, 0, 0, 0, 1, 0, 0, 0], |w| w.bytes(libc::IFA_LABEL, b"caf\xe9\0"));
        for original in [route, rule, address] {
            let mut sent = vec![];
            decode(original.clone()).emit(&mut sent).unwrap();
            unmark(&mut sent);
            assert_eq!(sent, original);
        }
    }
}
