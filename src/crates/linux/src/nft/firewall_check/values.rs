//! Bytes of which only some bits are known, and comparisons of them. The firewall check uses them for the header fields
//! of its sample packets.

use ipnet::IpNet;
use std::ops::Not;

/// Whether a condition holds, in three-valued logic. The minimum of two values is their conjunction, and the maximum is
/// their disjunction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Holds {
    No,
    Perhaps,
    Yes,
}

impl From<bool> for Holds {
    fn from(yes: bool) -> Self {
        if yes { Self::Yes } else { Self::No }
    }
}

impl Not for Holds {
    type Output = Self;

    fn not(self) -> Self {
        match self {
            Self::No => Self::Yes,
            Self::Perhaps => Self::Perhaps,
            Self::Yes => Self::No,
        }
    }
}

impl Holds {
    pub(crate) fn inverted_if(self, is_inverted: bool) -> Self {
        if is_inverted { !self } else { self }
    }
}

/// A partly known byte. `known` is the mask of the known bits, and the other bits of `value` are zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Byte {
    pub value: u8,
    pub known: u8,
}

pub(super) fn known(bytes: &[u8]) -> Vec<Byte> {
    bytes.iter().map(|value| Byte { value: *value, known: 0xff }).collect()
}

pub(super) fn unknown(length: usize) -> Vec<Byte> {
    vec![Byte::default(); length]
}

/// Returns the bytes of an arbitrary address in `net`, in which only the prefix bits are known.
pub(super) fn address_in(net: IpNet) -> Vec<Byte> {
    let (value, mask) = match net {
        IpNet::V4(net) => (net.network().octets().to_vec(), net.netmask().octets().to_vec()),
        IpNet::V6(net) => (net.network().octets().to_vec(), net.netmask().octets().to_vec()),
    };
    value.into_iter().zip(mask).map(|(value, known)| Byte { value, known }).collect()
}

/// Computes `(bytes & mask) ^ xor` on partly known bytes.
pub(super) fn masked(bytes: &[Byte], mask: &[u8], xor: &[u8]) -> Vec<Byte> {
    let one = |((byte, mask), xor): ((&Byte, &u8), &u8)| {
        let known = byte.known | !mask;
        Byte { value: ((byte.value & mask) ^ xor) & known, known }
    };
    bytes.iter().zip(mask).zip(xor).map(one).collect()
}

pub(super) fn equals(bytes: &[Byte], other: &[u8]) -> Holds {
    if bytes.iter().zip(other).any(|(byte, other)| byte.value != other & byte.known) {
        Holds::No
    } else if bytes.iter().all(|byte| byte.known == 0xff) {
        Holds::Yes
    } else {
        Holds::Perhaps
    }
}

/// Returns whether `bytes` is less than `limit`. Both are compared as big-endian numbers, as the kernel does.
pub(super) fn is_below(bytes: &[Byte], limit: &[u8]) -> Holds {
    let lowest = bytes.iter().map(|byte| byte.value);
    let highest = bytes.iter().map(|byte| byte.value | !byte.known);
    if highest.lt(limit.iter().copied()) {
        Holds::Yes
    } else if lowest.lt(limit.iter().copied()) {
        Holds::Perhaps
    } else {
        Holds::No
    }
}

pub(super) fn is_at_most(bytes: &[Byte], limit: &[u8]) -> Holds {
    let highest = bytes.iter().map(|byte| byte.value | !byte.known);
    if highest.le(limit.iter().copied()) { Holds::Yes } else { is_below(bytes, limit).max(equals(bytes, limit)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_comparison_is_certain_exactly_if_all_values_of_the_unknown_bits_agree(
            value: u8, known: u8, mask: u8, xor: u8, other: u8,
        ) {
            let bytes = masked(&[Byte { value: value & known, known }], &[mask], &[xor]);
            let possible = (0..=255).filter(|byte| byte & known == value & known).map(|byte: u8| (byte & mask) ^ xor);
            let expected = |holds: &dyn Fn(u8) -> bool| match (possible.clone().all(holds), possible.clone().any(holds)) {
                (true, _) => Holds::Yes,
                (false, true) => Holds::Perhaps,
                (false, false) => Holds::No,
            };
            prop_assert_eq!(equals(&bytes, &[other]), expected(&|byte| byte == other));
            prop_assert_eq!(is_below(&bytes, &[other]), expected(&|byte| byte < other));
            prop_assert_eq!(is_at_most(&bytes, &[other]), expected(&|byte| byte <= other));
        }
    }
}
