//! Reads and fingerprints the contents of Arctic's nftables tables, so that they can be compared with what was written.

use super::{
    Batch, DELRULE, DELSETELEM, DELTABLE, FAMILY_ALL, FAMILY_INET, GETCHAIN, GETGEN, GETRULE, GETSET, GETSETELEM,
    GETTABLE, NEWCHAIN, NEWRULE, NEWSET, NEWSETELEM, NEWTABLE, NFGENMSG_BYTES, SUBSYSTEM, add_table,
};
use crate::netlink::{Message, NLM_F_ACK, NLM_F_DUMP, Netlink, Writer, attribute, attributes, messages, text};
use arctic_core::model::OrderBy;
use arctic_host::kernel::{Family, Fingerprint, KernelError, TABLE_TCP, TABLE_TUNNEL, Table, sets};
use sha2::{Digest as _, Sha256};
use std::hash::{Hash, Hasher};

const READING: &str = "reading tables arctic and arctic_iptun";
/// The nftables sets whose elements expire on their own, and are therefore left out of the hash (fingerprint) of
/// Arctic's tables.
const EXPIRING: [&str; 8] = [
    sets::LIVENESS,
    sets::RELEASED,
    sets::VOUCHED_V4,
    sets::VOUCHED_V6,
    sets::clients(Family::V4),
    sets::clients(Family::V6),
    sets::judged(Family::V4),
    sets::judged(Family::V6),
];

/// Computes the hash (fingerprint) that `read` will return once the given nftables tables have been written to the
/// kernel.
pub(crate) fn expected(tables: &[Table]) -> Fingerprint {
    let mut batch = Batch::new();
    tables.iter().for_each(|table| add_table(&mut batch, table));
    fingerprint(&messages(&batch.writer.bytes).collect::<Vec<_>>())
}

/// Returns the hash (fingerprint) of Arctic's two nftables tables in the kernel, or `None` if neither exists.
pub(crate) fn read(netlink: &Netlink) -> Result<Option<Fingerprint>, KernelError> {
    let mut listed = vec![];
    for table in [TABLE_TCP, TABLE_TUNNEL] {
        listed.extend(list_table(netlink, table)?);
        listed.extend(list_in(netlink, table, GETRULE)?);
    }
    Ok((!listed.is_empty()).then(|| fingerprint(&listed)))
}

fn list_in(netlink: &Netlink, table: &str, kind: u16) -> Result<Vec<Message>, KernelError> {
    let mut listed = dump(netlink, kind, FAMILY_INET, |w| w.string(1, table))?;
    listed.retain(|message| belongs(message, table));
    Ok(listed)
}

/// Lists a table with its chains, sets and lasting elements, but without its rules.
pub(super) fn list_table(netlink: &Netlink, table: &str) -> Result<Vec<Message>, KernelError> {
    let mut listed = list_in(netlink, table, GETTABLE)?;
    if listed.is_empty() {
        return Ok(listed);
    }
    listed.extend(list_in(netlink, table, GETCHAIN)?);
    listed.extend(list_in(netlink, table, GETSET)?);

    let mut elements = vec![];
    for set in listed.iter().filter(|message| message.kind & 0xff == NEWSET && !is_expiring(message)) {
        let named =
            |w: &mut Writer| [1, 2].into_iter().for_each(|kind| w.bytes(kind, field(set, kind).unwrap_or_default()));
        elements.extend(dump(netlink, GETSETELEM, FAMILY_INET, named)?);
    }
    listed.extend(elements);
    Ok(listed)
}

/// Computes the hash (fingerprint) of nftables tables from netlink messages. The messages that create the tables and
/// those in which the kernel lists them give the same hash. The order of rules affects the hash, but the order of
/// chains, sets and elements does not.
pub(super) fn fingerprint(messages: &[Message]) -> Fingerprint {
    /// Returns the values of the given netlink attributes, treating zero as absent. The kernel lists some zero
    /// attributes that were not sent, and omits others that were.
    fn values<'a>(of: &'a [u8], kinds: &[u16]) -> Vec<(u16, &'a [u8])> {
        let value = |&kind| Some((kind, attribute(of, kind).filter(|value| value.iter().any(|byte| *byte != 0))?));
        kinds.iter().filter_map(value).collect()
    }
    /// Returns a rule's comment, and the name and attributes of each expression. Kernels differ in the order of the attributes.
    fn content(rule: &[u8]) -> Vec<(u16, &[u8])> {
        let mut found = values(rule, &[7]);
        for (_, expression) in attributes(attribute(rule, 4).unwrap_or_default()) {
            found.push((0, attribute(expression, 1).unwrap_or_default()));
            let first = found.len();
            found.extend(attributes(attribute(expression, 2).unwrap_or_default()));
            found[first..].sort_unstable();
        }
        found
    }
    let mut listed_values = vec![];
    for message in messages {
        let (kind, all) = (message.kind & 0xff, message.payload.get(NFGENMSG_BYTES..).unwrap_or_default());
        match kind {
            NEWTABLE => listed_values.push((kind, values(all, &[1]), values(all, &[2]))),
            NEWCHAIN => listed_values.push((kind, values(all, &[1, 3]), values(all, &[4, 5, 7]))),
            NEWRULE => listed_values.push((kind, values(all, &[1, 2]), content(all))),
            NEWSET => listed_values.push((kind, values(all, &[1, 2]), values(all, &[3, 4, 5, 6, 11]))),
            NEWSETELEM if !is_expiring(message) => {
                for (_, element) in attributes(attribute(all, 3).unwrap_or_default()) {
                    let element = values(element, &[1, 2, 3, 6, 10]);
                    listed_values.push((kind, [values(all, &[1, 2]), element].concat(), vec![]));
                }
            }
            _ => {}
        }
    }
    listed_values.order_by(|(a, sorted_a, _), (b, sorted_b, _)| (a, sorted_a).cmp(&(b, sorted_b)));
    let mut digest = Digest(Sha256::new());
    listed_values.hash(&mut digest);
    Fingerprint(digest.0.finalize().into())
}

fn is_expiring(set: &Message) -> bool {
    field(set, 2).map(text).is_some_and(|name| {
        EXPIRING.contains(&name.as_str())
            || [sets::TRIAL_PREFIX, sets::DECLINED_PREFIX].iter().any(|start| name.starts_with(start))
    })
}

struct Digest(Sha256);

impl Hasher for Digest {
    fn write(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns 0, only because the `Hasher` trait requires this method. Callers read the full SHA-256 digest instead.
    fn finish(&self) -> u64 {
        0
    }
}

/// Returns the nftables generation, which counts the commits of all programs in this network namespace.
pub(crate) fn generation(netlink: &Netlink) -> Result<u32, KernelError> {
    let listed_values =
        netlink.list((SUBSYSTEM << 8) | GETGEN, NLM_F_ACK, READING, |w| w.raw(&[FAMILY_ALL, 0, 0, 0]))?;
    Ok(listed_values.first().map_or(0, |message| number(message, 1)))
}

pub(super) fn dump(
    netlink: &Netlink,
    kind: u16,
    family: u8,
    body: impl FnOnce(&mut Writer),
) -> Result<Vec<Message>, KernelError> {
    netlink.list((SUBSYSTEM << 8) | kind, NLM_F_DUMP, READING, |w| {
        w.raw(&[family, 0, 0, 0]);
        body(w);
    })
}

/// Returns whether a netlink notification is about one of Arctic's nftables tables. Elements that expire do not count.
pub(crate) fn concerns_us(message: &Message) -> bool {
    let ours = |name: &[u8]| [TABLE_TCP, TABLE_TUNNEL].contains(&text(name).as_str());
    let is_renewal = [NEWSETELEM, DELSETELEM].contains(&(message.kind & 0xff)) && is_expiring(message);
    message.kind >> 8 == SUBSYSTEM && field(message, 1).is_some_and(ours) && !is_renewal
}

/// Returns whether a netlink notification is about a table, chain or rule of another program. Set elements do not count, because
/// a resolver or a block list may change them all the time.
pub(crate) fn changes_foreign_rules(message: &Message) -> bool {
    let is_foreign = field(message, 1).is_some_and(|table| !is_own_table(&text(table)));
    message.kind >> 8 == SUBSYSTEM && message.kind & 0xff <= DELRULE && is_foreign
}

/// Returns whether a table is one of Arctic's, including the temporary ones.
pub(super) fn is_own_table(name: &str) -> bool {
    [TABLE_TCP, TABLE_TUNNEL, arctic_host::kernel::inline::TABLE, super::support::TABLE].contains(&name)
        || super::counters::TRACE_TABLES.contains(&name)
}

pub(crate) fn is_deletion_of_our_table(message: &Message) -> bool {
    message.kind == (SUBSYSTEM << 8) | DELTABLE && concerns_us(message)
}

fn belongs(message: &Message, table: &str) -> bool {
    let family = message.payload.first().copied().unwrap_or(FAMILY_ALL);
    family == FAMILY_INET && field(message, 1).map(text).as_deref() == Some(table)
}

pub(super) fn field(message: &Message, kind: u16) -> Option<&[u8]> {
    attribute(message.payload.get(NFGENMSG_BYTES..)?, kind)
}

pub(super) fn number(message: &Message, kind: u16) -> u32 {
    field(message, kind).map_or(0, be32)
}

pub(super) fn be32(bytes: &[u8]) -> u32 {
    bytes.try_into().map_or(0, u32::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_host::kernel::{Elements, sample_rulesets};

    #[test]
    fn the_fingerprint_detects_every_change_except_reordered_sets_and_chains() {
        let tables = sample_rulesets().swap_remove(6).program();
        let changed = |change: fn(&mut Table)| {
            let mut tables = tables.clone();
            tables.iter_mut().for_each(change);
            expected(&tables)
        };
        let reordered = changed(|table| {
            table.sets.reverse();
            table.chains.reverse();
        });
        assert_eq!(reordered, expected(&tables));
        let changes: [fn(&mut Table); 4] = [
            |table| table.chains.iter_mut().for_each(|chain| chain.rules.reverse()),
            |table| table.chains.iter_mut().flat_map(|chain| &mut chain.rules).for_each(|rule| rule.comment.push('!')),
            |table| table.chains.iter_mut().flat_map(|chain| &mut chain.base).for_each(|base| base.priority += 1),
            |table| {
                for set in &mut table.sets {
                    if let Elements::Jumps { jumps, .. } = &mut set.elements {
                        jumps.pop();
                    }
                }
            },
        ];
        changes.into_iter().for_each(|change| assert_ne!(changed(change), reordered));
    }
}
