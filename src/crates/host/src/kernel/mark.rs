//! The bits of the fwmark that Arctic uses (dataplane.md §7).

use std::{
    fmt,
    ops::{Range, RangeInclusive},
};

const MIN_BITS: u32 = 8;

/// The fwmark bits that Arctic uses (`FWMARK_MASK`): at least 8 contiguous bits, whose values mean the following.
///
/// | value | meaning |
/// |---|---|
/// | 0 | not marked |
/// | n, top bit clear | captured TCP of service n |
/// | max/2 | exempt from the routing lock |
/// | n, top bit set | captured non-TCP of service n without the top bit |
/// | max − 1 | packet of an established transparent socket |
/// | max (all ones) | sent by a socket of the agent |
///
/// The range 1…max−2 is halved because policy rules must send captured TCP to the loopback table and captured non-TCP
/// to the tunnel. When a packet that starts on the host is rerouted, those rules see the mark but not the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MarkMask(u32);

impl MarkMask {
    pub fn new(mask: u32) -> Option<Self> {
        let run = mask.checked_shr(mask.trailing_zeros()).unwrap_or(0);
        (run.trailing_ones() >= MIN_BITS && run.count_ones() == run.trailing_ones()).then_some(Self(mask))
    }
    /// Returns the fwmark bits that Arctic uses.
    pub const fn bits(self) -> u32 {
        self.0
    }
    const fn max(self) -> u32 {
        self.0 >> self.0.trailing_zeros()
    }
    /// Returns the range of numbers that are available to identify services in the fwmark.
    pub const fn services(self) -> RangeInclusive<u32> {
        // With the tunnel bit set, the two largest numbers would become max − 1 and max, which are reserved.
        1..=(self.max() >> 1) - 2
    }
    /// Returns the fwmark, shifted into the mask, for captured TCP of the service with mark number `n`.
    pub const fn service(self, n: u32) -> u32 {
        (n << self.0.trailing_zeros()) & self.0
    }
    /// Returns the fwmark for captured non-TCP traffic of the service with mark number `n`.
    pub const fn tunnel(self, n: u32) -> u32 {
        self.service(n) | self.tunnel_bit()
    }
    /// Extracts the service's mark number from the fwmark of a captured packet, TCP or not. Returns 0 if none of
    /// Arctic's bits is set.
    pub const fn number(self, mark: u32) -> u32 {
        (mark & self.0 & !self.tunnel_bit()) >> self.0.trailing_zeros()
    }
    /// Returns fwmark value and mask pairs that together match exactly the captured TCP of the services whose mark
    /// numbers are in the given range.
    pub fn blocks(self, services: Range<u32>) -> Vec<(u32, u32)> {
        let mut blocks = vec![];
        let mut from = services.start;
        while from < services.end {
            let fits = |bits: &u32| from.is_multiple_of(1 << bits) && from + (1 << bits) <= services.end;
            let size = 1 << (0..u32::BITS - 1).take_while(fits).last().unwrap_or(0);
            blocks.push((self.service(from), self.service(self.max() & !(size - 1))));
            from += size;
        }
        blocks
    }
    /// Returns the fwmark bit that marks traffic for the IP tunnel. It is also set in the two reserved fwmarks, for
    /// established connections and for the agent's own sockets.
    pub const fn tunnel_bit(self) -> u32 {
        ((self.max() >> 1) + 1) << self.0.trailing_zeros()
    }
    /// Returns the fwmark of packets that belong to an established transparent socket.
    pub const fn established(self) -> u32 {
        self.service(self.max() - 1)
    }
    /// Returns the conntrack mark that identifies a flow as carried by Arctic, whichever direction conntrack saw first.
    /// Some firewalls copy conntrack marks to packets, so this value is never used as an fwmark and no policy rule
    /// matches it.
    pub const fn carried(self) -> u32 {
        self.service((self.max() >> 1) - 1)
    }
    /// Returns the `SO_MARK` of every socket of the agent.
    pub const fn own(self) -> u32 {
        self.0
    }
}

impl Default for MarkMask {
    fn default() -> Self {
        Self(0xfff0_0000)
    }
}

impl fmt::Display for MarkMask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#010x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    #[test]
    fn a_mask_is_one_run_of_at_least_8_bits() {
        for good in [0xfff0_0000, 255, u32::MAX, 0x1_fe00] {
            assert!(MarkMask::new(good).is_some(), "{good:#x}");
        }
        for bad in [0, 0x7f, 0xff01, 0xf0f] {
            assert!(MarkMask::new(bad).is_none(), "{bad:#x}");
        }
        assert_eq!(MarkMask::default().to_string(), "0xfff00000");
        assert_eq!(MarkMask::default().services(), 1..=2045);
    }

    proptest! {
        #[test]
        fn meanings_of_marks_never_collide(bits in 8u32..=32, at in 0u32..=24, n in 1u32..100_000) {
            prop_assume!(bits + at <= 32);
            let mask = MarkMask::new((u32::MAX >> (32 - bits)) << at).unwrap();
            let n = 1 + n % *mask.services().end();
            let last = *mask.services().end();
            let meanings = [0, mask.service(n), mask.tunnel(n), mask.established(), mask.carried(), mask.own()];
            prop_assert_eq!(meanings.iter().collect::<BTreeSet<_>>().len(), meanings.len());
            prop_assert!(meanings.iter().all(|m| m & !mask.bits() == 0));
            prop_assert_eq!(mask.service(n) & mask.tunnel_bit(), 0);
            prop_assert_eq!(mask.number(mask.service(n) | !mask.bits()), n);
            prop_assert!(mask.tunnel(last) < mask.established());
        }
    }
}
