//! Recognises the rules that only work on a connection's real packets.

use super::{Evaluation, ForeignRules, HOOK_OUTPUT, content, hook_for};
use crate::{
    netlink::{Netlink, attribute, attributes, text},
    nft::{FAMILY_ALL, GETRULE, content::be32},
};
use arctic_host::kernel::{BarrierHook, KernelError, Sample};

const LIMIT_OF_BYTES: u32 = 1;
const OBJECT_QUOTA: u32 = 2;
const OBJECT_CONNLIMIT: u32 = 5;
const OBJECT_SYNPROXY: u32 = 10;

/// Returns the kind of an expression, if it is one of those.
pub(super) fn kind_of(expression: &[u8]) -> Option<&'static str> {
    let data = attribute(expression, 2).unwrap_or_default();
    let number = |kind| attribute(data, kind).map(be32);
    let name = attribute(expression, 1).map(text)?;
    let name = if ["match", "target"].contains(&name.as_str()) { attribute(data, 1).map(text)? } else { name };

    match name.as_str() {
        "quota" => Some("quota"),
        "connlimit" => Some("connlimit"),
        "connbytes" => Some("connbytes"),
        "synproxy" | "SYNPROXY" => Some("synproxy"),
        "limit" if number(4) == Some(LIMIT_OF_BYTES) => Some("limit of bytes"),
        "objref" => match number(1)? {
            OBJECT_QUOTA => Some("quota"),
            OBJECT_CONNLIMIT => Some("connlimit"),
            OBJECT_SYNPROXY => Some("synproxy"),
            _ => None,
        },
        // A dynamic set has one expression for its elements, or a list of them.
        "dynset" => {
            let listed = attributes(attribute(data, 10).unwrap_or_default()).map(|(_, inner)| inner);
            attribute(data, 7).into_iter().chain(listed).find_map(kind_of)
        }
        _ => None,
    }
}

pub(crate) fn has_packet_rules(netlink: &Netlink) -> Result<bool, KernelError> {
    let rules = content::dump(netlink, GETRULE, FAMILY_ALL, |_| {})?;
    let mut expressions = rules.iter().flat_map(|rule| attributes(content::field(rule, 4).unwrap_or_default()));
    Ok(expressions.any(|(_, expression)| kind_of(expression).is_some()))
}

/// Describes the first such rule that one of the samples may reach, whatever its conntrack state is.
pub(crate) fn find_packet_rule(netlink: &Netlink, samples: &[Sample]) -> Result<Option<String>, KernelError> {
    let dump = |kind, family, filter: &[u8]| content::dump(netlink, kind, family, |w| w.raw(filter));
    let rules = ForeignRules::read(&dump)?;

    for (id, base) in rules.base_chains() {
        for sample in samples {
            let packet = &sample.packet;
            // A reply of this host's own server passes the output hook, and so does the proxy's connection to it.
            let is_sent_here = packet.is_reply && packet.hook == BarrierHook::Input;
            if is_sent_here || base.hook == HOOK_OUTPUT || hook_for(sample, id.family, base).is_none() {
                continue;
            }
            let evaluation =
                Evaluation::new(&rules, id, base, sample, packet.enters_by.first(), packet.leaves_by.first());
            if let Some(rule) = evaluation.packet_rule() {
                return Ok(Some(rule));
            }
        }
    }
    Ok(None)
}
