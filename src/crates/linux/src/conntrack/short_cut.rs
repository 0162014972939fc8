//! Examines and labels the conntrack entries of connections between inline servers.

use super::{
    CHANGE, GET, HEADER_BYTES, LABELS, MARK, MARK_MASK, STATUS_NAT, TUPLE_ORIGINAL, Tuple, select_tcp, status,
};
use crate::netlink::{NLM_F_ACK, Netlink, attribute};
use arctic_core::model::Doubt;
use arctic_host::kernel::{KernelError, Label, MarkMask};

pub(crate) const PROXIED: [u8; 16] = Label::ShortCut.bitmap();
pub(crate) const REOPENED: [u8; 16] = Label::ShortCutEnded.bitmap();
const BOTH_LABELS: [u8; 16] = (u128::from_le_bytes(PROXIED) | u128::from_le_bytes(REOPENED)).to_le_bytes();
const HELPER: u16 = 5;
const LABELS_MASK: u16 = 23;
const SYNPROXY: u16 = 24;

/// Returns what conntrack does to a connection besides tracking it. `arriving` has the ends of its packets from the other server.
pub(crate) fn find_doubt(netlink: &Netlink, arriving: Tuple) -> Result<Option<Doubt>, KernelError> {
    let found = netlink.list(GET, NLM_F_ACK, "reading a tracked connection", |w| {
        select_tcp(w, TUPLE_ORIGINAL, arriving.source, arriving.dest);
    })?;
    let Some(entry) = found.first() else { return Ok(Some(Doubt::Untracked)) };

    let has = |kind| entry.payload.get(HEADER_BYTES..).and_then(|entry| attribute(entry, kind)).is_some();
    Ok(match status(entry) & STATUS_NAT {
        0 if has(SYNPROXY) => Some(Doubt::Untracked),
        0 if has(HELPER) => Some(Doubt::Helper),
        0 => None,
        _ => Some(Doubt::Translated),
    })
}

pub(crate) fn set_proxied(
    netlink: &Netlink,
    mask: MarkMask,
    arriving: Tuple,
    is_proxied: bool,
) -> Result<(), KernelError> {
    netlink.change(CHANGE, 0, "labelling a tracked connection".to_owned(), |w| {
        select_tcp(w, TUPLE_ORIGINAL, arriving.source, arriving.dest);
        w.bytes(LABELS, &if is_proxied { PROXIED } else { [0; 16] });
        w.bytes(LABELS_MASK, &BOTH_LABELS);

        // A firewall may have saved the fwmark that leads to a stand-in, and would go on giving it to the program's segments.
        if !is_proxied {
            w.be32(MARK, 0);
            w.be32(MARK_MASK, mask.bits());
        }
    })
}
