//! The expressions that look at how far a connection has got.

use super::{
    CMP_EQ, CMP_GTE, CMP_LTE, CMP_NEQ, CT_LABELS, CT_STATE, CT_STATUS, DEST, Expressions, META_L4PROTO, META_SKUID,
    REG_1, REG32_01, SOURCE, TRANSPORT_HEADER,
};
use arctic_host::kernel::{Family, Label, sets};
use std::ops::RangeInclusive;

pub(super) const CMP_GT: u32 = 4;
const META_LENGTH: u32 = 0;
const CT_SOURCE_PORT: u32 = 11;
const CT_PACKETS: u32 = 14;
const CT_BYTES: u32 = 15;
const CT_DEST_NAT: u32 = 0x20;
const CT_SOURCE_NAT: u32 = 0x10;
const TCP_PSH: u8 = 0x08;

impl Expressions {
    pub(super) fn opened_from_port(&mut self, port: u16) {
        self.original(CT_SOURCE_PORT);
        self.compare(CMP_EQ, &port.to_be_bytes());
    }

    /// A flow that a helper expects is related too, until its first reply, so the state alone does not tell an error.
    pub(super) fn icmp_error(&mut self, inverted: bool) {
        self.meta(META_L4PROTO, REG_1);
        self.connection(CT_STATE, REG32_01);
        self.lookup(sets::ICMP_ERRORS, inverted);
    }

    pub(super) fn dest_translated(&mut self) {
        self.connection(CT_STATUS, REG_1);
        self.mask(&CT_DEST_NAT.to_ne_bytes(), &[0; 4]);
        self.compare(CMP_EQ, &CT_DEST_NAT.to_ne_bytes());
    }

    pub(super) fn source_translated(&mut self) {
        self.flag(CT_STATUS, CT_SOURCE_NAT, true);
    }

    /// Tests one bit of the connection's state or status.
    pub(super) fn flag(&mut self, key: u32, bit: u32, is_set: bool) {
        self.connection(key, REG_1);
        self.mask(&bit.to_ne_bytes(), &[0; 4]);
        self.compare(if is_set { CMP_NEQ } else { CMP_EQ }, &[0; 4]);
    }

    pub(super) fn has_socket(&mut self) {
        self.meta(META_SKUID, REG_1);
        self.compare(CMP_NEQ, &u32::MAX.to_ne_bytes());
    }

    pub(super) fn original_packets(&mut self, range: &RangeInclusive<u64>) {
        self.original(CT_PACKETS);
        if range.start() == range.end() {
            return self.compare(CMP_EQ, &range.start().to_ne_bytes());
        }
        self.make_big_endian(8);
        self.compare(CMP_GTE, &range.start().to_be_bytes());
        self.compare(CMP_LTE, &range.end().to_be_bytes());
    }

    pub(super) fn original_bytes_to(&mut self, bytes: u64) {
        self.original(CT_BYTES);
        self.make_big_endian(8);
        self.compare(CMP_LTE, &bytes.to_be_bytes());
    }

    pub(super) fn compare_length(&mut self, op: u32, bytes: u32) {
        self.meta(META_LENGTH, REG_1);
        self.make_big_endian(4);
        self.compare(op, &bytes.to_be_bytes());
    }

    pub(super) fn pushed(&mut self) {
        self.load_tcp_flags();
        self.mask(&[TCP_PSH], &[0]);
        self.compare(CMP_EQ, &[TCP_PSH]);
    }

    pub(super) fn tcp_option(&mut self, number: u8) {
        const OPERATION_TCP_OPTION: u32 = 1;
        const IS_PRESENT: u32 = 1;
        self.expression("exthdr", |w| {
            w.be32(1, REG_1);
            w.bytes(2, &[number]);
            w.be32(3, 0);
            w.be32(4, 1);
            w.be32(5, IS_PRESENT);
            w.be32(6, OPERATION_TCP_OPTION);
        });
        self.compare(CMP_EQ, &[1]);
    }

    pub(super) fn has_dscp(&mut self, family: Family) {
        const NETWORK_HEADER: u32 = 1;
        let (offset, mask): (u32, &[u8]) = if family == Family::V4 { (1, &[0xfc]) } else { (0, &[0x0f, 0xc0]) };
        let zero = vec![0; mask.len()];
        self.payload(REG_1, NETWORK_HEADER, offset, mask.len() as u32);
        self.mask(mask, &zero);
        self.compare(CMP_NEQ, &zero);
    }

    /// Tests a label by comparing with that label or with zero, because every version of nft can print and read those forms.
    pub(super) fn label(&mut self, label: Label, is_set: bool) {
        self.connection(CT_LABELS, REG_1);
        self.mask(&label.bitmap(), &[0; 16]);
        self.compare(CMP_NEQ, &if is_set { [0; 16] } else { label.bitmap() });
    }

    /// Loads a property of the connection's original direction into register 1.
    pub(super) fn original(&mut self, key: u32) {
        self.expression("ct", |w| {
            w.be32(1, REG_1);
            w.be32(2, key);
            w.bytes(3, &[0]);
        });
    }

    /// Converts the number in register 1, because the kernel orders values byte by byte.
    fn make_big_endian(&mut self, bytes: u32) {
        self.expression("byteorder", |w| {
            [REG_1, REG_1, 1 /* from host order */, bytes, bytes]
                .into_iter()
                .zip(1..)
                .for_each(|(n, kind)| w.be32(kind, n));
        });
    }

    /// Loads the address and port of the source and then of the destination, as the key of a set.
    pub(super) fn both_ends(&mut self, family: Family) {
        let [source_port, dest] = self.key_address(family, SOURCE);
        self.payload(source_port, TRANSPORT_HEADER, 0, 2);
        self.address(dest, family, DEST);
        self.payload(dest + DEST.place(family).1 / 4, TRANSPORT_HEADER, 2, 2);
    }
}
