//! Builds the rules of the inline table, which needs a few expressions that a gateway's rules do not.

use super::{
    CMP_EQ, CMP_NEQ, CT_LABELS, DEST, Expressions, META_OIFNAME, REG_1, REG_2, REG32_01, SOURCE, TRANSPORT_HEADER,
    padded_name,
};
use arctic_host::kernel::{Action, Family, LOOPBACK, Match};

const UDP_HEADER_BYTES: u32 = 8;

/// The expressions of one rule, in the order in which they are added.
#[derive(Default)]
pub(crate) struct RuleBuilder(Expressions);

impl RuleBuilder {
    pub(crate) fn when(mut self, condition: Match) -> Self {
        self.0.add_match(&condition);
        self
    }

    pub(crate) fn then(mut self, action: Action) -> Self {
        self.0.add_action(&action);
        self
    }

    pub(crate) fn unless_leaving_by_loopback(mut self) -> Self {
        self.0.meta(META_OIFNAME, REG_1);
        self.0.compare(CMP_NEQ, &padded_name(LOOPBACK));
        self
    }

    pub(crate) fn when_udp_begins_with(mut self, prefix: &[u8; 8]) -> Self {
        self.0.payload(REG_1, TRANSPORT_HEADER, UDP_HEADER_BYTES, 8);
        self.0.compare(CMP_EQ, prefix);
        self
    }

    /// Looks up the source and the destination together.
    pub(crate) fn when_ends_in(mut self, family: Family, set: &str) -> Self {
        self.0.family(family);
        self.0.address(REG_1, family, SOURCE);
        self.0.address(if family == Family::V4 { REG32_01 } else { REG_2 }, family, DEST);
        self.0.lookup(set, false);
        self
    }

    pub(crate) fn when_labelled(mut self, label: [u8; 16]) -> Self {
        self.0.connection(CT_LABELS, REG_1);
        self.0.mask(&label, &[0; 16]);
        self.0.compare(CMP_NEQ, &[0; 16]);
        self
    }

    pub(crate) fn then_label(mut self, label: [u8; 16]) -> Self {
        self.0.immediate(REG_1, &label);
        self.0.write_connection(CT_LABELS);
        self
    }

    /// Adds the destination to a set, or renews its element.
    pub(crate) fn then_renew_dest(mut self, family: Family, set: &str) -> Self {
        self.0.address(REG_1, family, DEST);
        self.0.update_set(set, None);
        self
    }

    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.0.writer.bytes
    }
}
