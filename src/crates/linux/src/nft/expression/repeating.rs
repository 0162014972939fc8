//! The rule of the deprecated `Repeater`.

use super::{CMP_GTE, CMP_LTE, DEST, Expressions, NETWORK_HEADER, REG_1};
use arctic_host::kernel::{Family, Match};

const IPV6_HEADER_BYTES: u16 = 40;

/// Encodes a rule that duplicates small TCP segments from sockets with this priority. It matches packets of at most
/// `largest` bytes that end a write (PSH is set), up to `per_second` packets per second.
pub fn repeating(family: Family, priority: u32, largest: u16, per_second: u32) -> Vec<u8> {
    let mut e = Expressions::default();
    e.add_match(&Match::Priority(priority));
    let (length, headers) = match family {
        Family::V4 => (2, 0),
        Family::V6 => (4, IPV6_HEADER_BYTES),
    };
    e.payload(REG_1, NETWORK_HEADER, length, 2);
    // The length field is zero in packets larger than 64 KiB.
    e.compare(CMP_GTE, &1u16.to_be_bytes());
    e.compare(CMP_LTE, &(largest - headers).to_be_bytes());
    e.pushed();
    e.expression("limit", |w| {
        w.be64(1, per_second.into());
        w.be64(2, 1 /* second */);
        w.be32(3, per_second / 10);
    });
    e.address(REG_1, family, DEST);
    e.expression("dup", |w| w.be32(1, REG_1));
    e.writer.bytes
}
