//! The expressions that only the table of an inline server needs.

use super::{
    CMP_EQ, CMP_GTE, DEST, Expressions, IPV4_CHECKSUM_OFFSET, NETWORK_HEADER, REG_1, SOURCE, TRANSPORT_HEADER,
};
use arctic_core::wire::ip::UDP;
use arctic_host::kernel::Family;

const IPV4_HEADER_BYTES: u16 = 20;

impl Expressions {
    pub(super) fn transport_bytes(&mut self, protocol: u8, offset: u32, bytes: &[u8]) {
        self.protocol(protocol);
        self.payload(REG_1, TRANSPORT_HEADER, offset, bytes.len() as u32);
        self.compare(CMP_EQ, bytes);
    }

    pub(super) fn udp_byte_from(&mut self, offset: u32, value: u8) {
        self.protocol(UDP);
        self.payload(REG_1, TRANSPORT_HEADER, offset, 1);
        self.compare(CMP_GTE, &[value]);
    }

    pub(super) fn carries(&mut self, family: Family, bytes: u16) {
        let (offset, length) = if family == Family::V4 { (2, IPV4_HEADER_BYTES + bytes) } else { (4, bytes) };
        self.family(family);
        self.payload(REG_1, NETWORK_HEADER, offset, 2);
        self.compare(CMP_EQ, &length.to_be_bytes());
    }

    pub(super) fn identified(&mut self, family: Family, operator: u32, id: u16) {
        let [high, low] = id.to_be_bytes();
        self.family(family);
        if family == Family::V4 {
            self.payload(REG_1, NETWORK_HEADER, 4, 2);
            self.compare(operator, &[high, low]);
        } else {
            self.payload(REG_1, NETWORK_HEADER, 1, 3);
            self.mask(&[0x0f, 0xff, 0xff], &[0; 3]);
            self.compare(operator, &[0, high, low]);
        }
    }

    pub(super) fn identify(&mut self, family: Family, id: u16) {
        let is_v4 = family == Family::V4;
        self.family(family);
        self.immediate(REG_1, &id.to_be_bytes());
        self.expression("payload", |w| {
            w.be32(5, REG_1);
            w.be32(2, NETWORK_HEADER);
            w.be32(3, if is_v4 { 4 } else { 2 });
            w.be32(4, 2);
            // Only IPv4 has a header checksum, and that of the transport header does not cover this field.
            w.be32(6, u32::from(is_v4));
            w.be32(7, if is_v4 { IPV4_CHECKSUM_OFFSET } else { 0 });
            w.be32(8, 0);
        });
    }

    /// Looks up the source and the destination together.
    pub(super) fn look_up_ends(&mut self, family: Family, set: &str) {
        let [dest, _] = self.key_address(family, SOURCE);
        self.address(dest, family, DEST);
        self.lookup(set, false);
    }

    pub(super) fn look_up_connection(&mut self, family: Family, set: &str, is_reversed: bool) {
        if is_reversed {
            let [dest_port, source] = self.key_address(family, DEST);
            self.payload(dest_port, TRANSPORT_HEADER, 2, 2);
            self.address(source, family, SOURCE);
            self.payload(source + SOURCE.place(family).1 / 4, TRANSPORT_HEADER, 0, 2);
        } else {
            self.both_ends(family);
        }
        self.lookup(set, false);
    }

    pub(super) fn renew_dest(&mut self, family: Family, set: &str) {
        self.key_address(family, DEST);
        self.update_set(set, None);
    }

    pub(super) fn renew_source(&mut self, family: Family, set: &str) {
        self.key_address(family, SOURCE);
        self.update_set(set, None);
    }

    pub(super) fn note_connection(&mut self, family: Family, set: &str) {
        self.both_ends(family);
        self.update_set(set, None);
    }

    pub(super) fn forget_connection(&mut self, family: Family, set: &str) {
        self.both_ends(family);
        self.delete_from_set(set);
    }

    pub(super) fn forget_source(&mut self, family: Family, set: &str) {
        self.key_address(family, SOURCE);
        self.delete_from_set(set);
    }
}
