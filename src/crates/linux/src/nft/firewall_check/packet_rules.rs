//! Recognises the rules that only work on a connection's real packets.

use super::{Evaluation, ForeignRules, HOOK_OUTPUT, content, hook_for, ruleset::Id};
use crate::{
    netlink::{Netlink, attribute, attributes, text},
    nft::{FAMILY_ALL, GETRULE, content::be32},
};
use arctic_host::kernel::{BarrierHook, KernelError, Sample};

const LIMIT_OF_BYTES: u32 = 1;
const OBJECT_QUOTA: u32 = 2;
pub(super) const OBJECT_LIMIT: u32 = 4;
const OBJECT_CONNLIMIT: u32 = 5;
const OBJECT_SYNPROXY: u32 = 10;
/// Where `hashlimit` has its mode, from revision 2 on, and the flag in it for a rate of bytes.
const HASHLIMIT_MODE_OFFSET: usize = 272;
const HASHLIMIT_OF_BYTES: u32 = 1 << 5;
const LIMIT_KIND: &str = "limit of bytes";

/// Returns whether the attributes of a limit, named or not, count bytes.
pub(super) fn limits_bytes(limit: &[u8]) -> bool {
    attribute(limit, 4).map(be32) == Some(LIMIT_OF_BYTES)
}

/// Returns the kind of an expression in a chain, if it is one of those.
pub(super) fn kind_of(expression: &[u8], rules: &ForeignRules<'_>, chain: &Id) -> Option<&'static str> {
    if attribute(expression, 1).map(text)? != "objref" {
        return kind_of_unnamed(expression);
    }

    // A rule names either one object with its type, or a map whose elements are objects of one type.
    let data = attribute(expression, 2)?;
    let id_in = |kind| attribute(data, kind).map(|name| chain.sibling(text(name)));
    let object_type = attribute(data, 1).map(be32).or_else(|| Some(rules.set(&id_in(4)?)?.object_type))?;
    match object_type {
        OBJECT_QUOTA => Some("quota"),
        OBJECT_CONNLIMIT => Some("connlimit"),
        OBJECT_SYNPROXY => Some("synproxy"),
        OBJECT_LIMIT => {
            let named = id_in(2);
            let is_meant =
                |limit: &Id| named.as_ref().map_or(*limit == chain.sibling(limit.name.clone()), |id| id == limit);
            rules.limits_of_bytes().iter().any(is_meant).then_some(LIMIT_KIND)
        }
        _ => None,
    }
}

fn kind_of_unnamed(expression: &[u8]) -> Option<&'static str> {
    let data = attribute(expression, 2).unwrap_or_default();
    let name = attribute(expression, 1).map(text)?;
    let name = if ["match", "target"].contains(&name.as_str()) { attribute(data, 1).map(text)? } else { name };

    match name.as_str() {
        "quota" => Some("quota"),
        "connlimit" => Some("connlimit"),
        "connbytes" => Some("connbytes"),
        "synproxy" | "SYNPROXY" => Some("synproxy"),
        "limit" if limits_bytes(data) => Some(LIMIT_KIND),
        "hashlimit" => {
            let mode = attribute(data, 3)?.get(HASHLIMIT_MODE_OFFSET..)?.first_chunk()?;
            (u32::from_ne_bytes(*mode) & HASHLIMIT_OF_BYTES != 0).then_some(LIMIT_KIND)
        }
        // A dynamic set has one expression for its elements, or a list of them.
        "dynset" => {
            let listed = attributes(attribute(data, 10).unwrap_or_default()).map(|(_, inner)| inner);
            attribute(data, 7).into_iter().chain(listed).find_map(kind_of_unnamed)
        }
        _ => None,
    }
}

/// Returns whether the firewall may have such a rule. Only [`find_packet_rule`] looks at the objects that a rule names.
pub(crate) fn has_packet_rules(netlink: &Netlink) -> Result<bool, KernelError> {
    let may_be_one = |expression: &[u8]| {
        let object_type = attribute(expression, 2).and_then(|data| attribute(data, 1)).map(be32);
        let kinds = [OBJECT_QUOTA, OBJECT_LIMIT, OBJECT_CONNLIMIT, OBJECT_SYNPROXY];
        let is_reference = attribute(expression, 1).is_some_and(|name| text(name) == "objref");
        is_reference && object_type.is_none_or(|found| kinds.contains(&found)) || kind_of_unnamed(expression).is_some()
    };

    let rules = content::dump(netlink, GETRULE, FAMILY_ALL, |_| {})?;
    let mut expressions = rules.iter().flat_map(|rule| attributes(content::field(rule, 4).unwrap_or_default()));
    Ok(expressions.any(|(_, expression)| may_be_one(expression)))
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
