//! The encodings that differ from the shortest ones, so that `nft list ruleset` prints text that nft can load again.
//!
//! Administrators save their firewall that way. The file is one transaction, so a single rule of Arctic that does not load
//! leaves the host without any firewall after its next boot. `netns-tests/tests/saved_ruleset.rs` tries every kind of rule.

use super::{
    CMP_EQ, CMP_NEQ, Expressions, META_L4PROTO, META_NFPROTO, NETWORK_HEADER, NFPROTO_IPV6, Offsets, REG_1,
    TCP_FLAGS_OFFSET, TRANSPORT_HEADER, nfproto,
};
use arctic_core::wire::ip::{TCP, octets};
use arctic_host::kernel::{Action, Family, Origin, Rule, sets};
use ipnet::IpNet;

/// Returns whether the rule copies raw bytes into an address. nft 1.1 accepts that only if the address is raw bytes too.
pub(crate) fn needs_raw_addresses(rule: &Rule) -> bool {
    matches!(rule.action, Action::SetSource(_, Origin::Probe))
}

impl Expressions {
    pub(super) fn protocol(&mut self, protocol: u8) {
        if self.protocol.replace(protocol) != Some(protocol) {
            self.meta(META_L4PROTO, REG_1);
            self.compare(CMP_EQ, &[protocol]);
        }
    }

    /// Loads the flags into register 1. Unless the rule names TCP, nft 1.1 prints a test of some flags as one of other bits.
    pub(super) fn load_tcp_flags(&mut self) {
        self.protocol(TCP);
        self.payload(REG_1, TRANSPORT_HEADER, TCP_FLAGS_OFFSET, 1);
    }

    /// Tests the address family. A raw rule excludes the other family instead, from which nft infers nothing.
    pub(super) fn test_family(&mut self, family: Family) {
        self.meta(META_NFPROTO, REG_1);
        match (self.is_raw, family) {
            (false, _) => self.compare(CMP_EQ, &[nfproto(family)]),
            (true, Family::V4) => self.compare(CMP_NEQ, &[nfproto(Family::V6)]),
            (true, Family::V6) => self.compare(CMP_NEQ, &[nfproto(Family::V4)]),
        }
    }

    /// Renews both elements for an IPv4 packet. The keys derive from its family, because nft cannot print a constant one.
    pub(super) fn renew_liveness(&mut self) {
        self.meta(META_NFPROTO, REG_1);
        self.update_set(sets::LIVENESS, None);

        self.meta(META_NFPROTO, REG_1);
        self.mask(&[!NFPROTO_IPV6], &[NFPROTO_IPV6]);
        self.update_set(sets::LIVENESS, None);
    }

    /// Compares a prefix of whole bytes without a mask, because nft 1.1 misprints a mask of raw bytes.
    pub(super) fn raw_network(&mut self, net: IpNet, of: Offsets, op: u32) {
        assert!(net.prefix_len().is_multiple_of(8), "a raw rule matches only the alias networks");
        let (offset, _) = of.place(Family::of(net.addr()));
        let bytes = net.prefix_len() / 8;
        self.payload(REG_1, NETWORK_HEADER, offset, bytes.into());
        self.compare(op, &octets(net.network())[..bytes.into()]);
    }
}
