//! Ends the offloading of flows, so that their packets pass the rules and are routed again.

use super::{
    CHANGE, DELETE, HEADER_BYTES, INFO_TCP, LABELS, MARK, NAT_DEST, NAT_SOURCE, PROTOCOL_INFO, STATUS, STATUS_KEPT,
    STATUS_NAT, STATUS_OFFLOADED, TIMEOUT, TUPLE_ORIGINAL, TUPLE_REPLY, ZONE, copy_attributes, describe_established,
    has_label, list, parse, parse_entry, status, write_nat, write_tuple,
};
use crate::netlink::{Message, NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REQUEST, Netlink, Writer, attribute};
use arctic_core::wire::ip::TCP;
use arctic_host::kernel::{KernelError, Label, MarkMask};

/// The lifetime of an entry that replaces an offloaded one, until its next packet renews it.
const REPLACED_FOR_SECONDS: u32 = 300;
/// The same for TCP. It exceeds the usual keepalive time of two hours, so that an idle connection keeps its NAT.
const TCP_REPLACED_FOR_SECONDS: u32 = 24 * 60 * 60;
/// The most attempts to replace an entry. An attempt fails if a packet recreates the entry right after its deletion.
const REPLACEMENTS_MAX: usize = 3;

/// This implements `kernel::Kernel::reroute_carried_flows`.
pub(crate) fn reroute_carried(netlink: &Netlink, mask: MarkMask) -> Result<(), KernelError> {
    let is_selected = |entry: &Message| {
        let is_marked = || parse(entry).is_some_and(|flow| mask.number(flow.mark) != 0);
        status(entry) & STATUS_OFFLOADED != 0 && (has_label(entry, Label::Carried) || is_marked())
    };

    // A failure must not leave the other flows offloaded.
    let mut outcome = Ok(());
    for entry in list(netlink, is_selected)? {
        outcome = outcome.and(replace(netlink, &entry, parse(&entry).map_or(0, |flow| flow.mark)));
    }
    outcome
}

/// Replaces an entry by a copy that has `mark` and the label of carried flows. Only the deletion of its entry ends a flow's
/// offloading. One request does both steps, so that hardly any packet comes between them.
pub(super) fn replace(netlink: &Netlink, entry: &Message, mark: u32) -> Result<(), KernelError> {
    let attempted = "replacing the conntrack entry of a flow";
    let mut request = Writer::default();
    request.message(DELETE, NLM_F_REQUEST, 0, |w| copy_attributes(w, entry, &[TUPLE_ORIGINAL, ZONE]));
    request.message(CHANGE, NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL, 1, |w| write_copy(w, entry, mark));

    for _ in 0..REPLACEMENTS_MAX {
        match netlink.request(&request.bytes).map_err(|e| crate::failed(attempted, &e))? {
            Err(refusal) if refusal.errno == libc::EEXIST => {}
            // The entry has expired since it was listed.
            Err(refusal) if refusal.errno == libc::ENOENT => return Ok(()),
            done => return done.map_err(|refusal| refusal.of(attempted.to_owned())),
        }
    }
    Err(KernelError::from_errno(attempted, libc::EEXIST))
}

fn write_copy(w: &mut Writer, message: &Message, mark: u32) {
    let Some(entry) = parse_entry(message, None) else { return };
    copy_attributes(w, message, &[TUPLE_ORIGINAL, ZONE]);
    let mut labels = Label::Carried.bitmap();
    let kept = attribute(&message.payload[HEADER_BYTES..], LABELS).unwrap_or_default();
    labels.iter_mut().zip(kept).for_each(|(label, kept)| *label |= kept);
    w.bytes(LABELS, &labels);

    if status(message) & STATUS_NAT == 0 {
        w.bytes(TUPLE_REPLY, attribute(&message.payload[HEADER_BYTES..], TUPLE_REPLY).unwrap_or_default());
    } else {
        write_tuple(w, TUPLE_REPLY, entry.protocol, entry.original.dest, entry.original.source);
        write_nat(w, NAT_DEST, entry.reply.source);
        write_nat(w, NAT_SOURCE, entry.reply.dest);
    }

    w.be32(STATUS, status(message) & STATUS_KEPT);
    w.be32(TIMEOUT, if entry.protocol == TCP { TCP_REPLACED_FOR_SECONDS } else { REPLACED_FOR_SECONDS });
    w.be32(MARK, mark);
    if entry.protocol == TCP {
        w.nested(PROTOCOL_INFO, |w| w.nested(INFO_TCP, describe_established));
    }
}
