//! The chains and sets of all active nftables tables except Arctic's own.

use super::{
    Dump,
    packet_rules::{OBJECT_LIMIT, limits_bytes},
};
use crate::{
    netlink::{Message, Writer, attribute, attributes, text},
    nft::{
        FAMILY_ALL, GETCHAIN, GETOBJ, GETRULE, GETSET, GETSETELEM, GETTABLE,
        content::{be32, field, is_own_table, number},
    },
};
use arctic_host::kernel::KernelError;
use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
};

const TABLE_DORMANT: u32 = 1;
const SET_ANONYMOUS: u32 = 0x01;
const SET_INTERVAL: u32 = 0x04;
/// The nftables flag of a dynamic set, to which rules add elements at run time.
const SET_DYNAMIC: u32 = 0x20;
const SET_CONCATENATED_RANGES: u32 = 0x80;
const ELEMENT_INTERVAL_END: u32 = 1;
/// The longest nftables set key that the kernel allows (`NFT_DATA_VALUE_MAXLEN`).
const KEY_MAX_BYTES: usize = 64;
const SHORT_LIST_MAX: u32 = 256;

/// The family, table and name that identify a chain or a set.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Id {
    pub family: u8,
    pub table: String,
    pub name: String,
}

impl Id {
    fn of(message: &Message, name_attribute: u16) -> Self {
        let [table, name] = [1, name_attribute].map(|kind| field(message, kind).map(text).unwrap_or_default());
        Self { family: message.payload.first().copied().unwrap_or(FAMILY_ALL), table, name }
    }

    /// Returns the identifier of another chain or set in the same nftables table.
    pub(crate) fn sibling(&self, name: String) -> Self {
        Self { family: self.family, table: self.table.clone(), name }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Base {
    pub hook: u32,
    pub priority: i32,
    pub policy: u32,
}

/// An nftables verdict code, with the name of the target chain for a jump.
pub(super) type Verdict = (u32, String);

pub(super) struct Rule {
    pub handle: u64,
    pub expressions: Vec<u8>,
}

pub(super) struct Element {
    pub key: Vec<u8>,
    /// The exclusive end of the element's range in an interval set, or `None` if the range has no upper bound.
    pub end: Option<Vec<u8>>,
    pub verdict: Option<Verdict>,
}

pub(super) struct Set {
    pub key_bytes: usize,
    /// The type of the objects to which a map leads, or 0.
    pub object_type: u32,
    flags: u32,
    /// The number of elements that the set was declared with, or 0. nft declares it for every anonymous set.
    size: u32,
    /// The set's elements. They are read on first use, because block lists can be very long.
    elements: OnceCell<Option<Vec<Element>>>,
}

impl Set {
    /// Returns whether the set is a short list that is part of a rule, as in `tcp dport { 80, 443 }`.
    pub(crate) fn is_short_list(&self) -> bool {
        self.flags & SET_ANONYMOUS != 0 && self.size <= SHORT_LIST_MAX
    }

    pub(crate) fn has_intervals(&self) -> bool {
        self.flags & SET_INTERVAL != 0
    }
}

pub(super) struct ForeignRules<'a> {
    dump: Dump<'a>,
    bases: BTreeMap<Id, Base>,
    rules: BTreeMap<Id, Vec<Rule>>,
    sets: BTreeMap<Id, Set>,
    limits_of_bytes: OnceCell<Vec<Id>>,
}

/// Returns the base chains of the given types in the active tables of other programs.
pub(super) fn read_bases(dump: Dump<'_>, kinds: &[&str]) -> Result<BTreeMap<Id, Base>, KernelError> {
    let list = |kind| dump(kind, FAMILY_ALL, &[]);
    let is_active = |table: &Message| number(table, 2) & TABLE_DORMANT == 0;
    let tables: BTreeSet<Id> = list(GETTABLE)?.iter().filter(|t| is_active(t)).map(|t| Id::of(t, 1)).collect();
    let counts = |id: &Id| !is_own_table(&id.table) && tables.contains(&id.sibling(id.table.clone()));
    let mut bases = BTreeMap::new();
    for chain in list(GETCHAIN)? {
        let is_wanted = field(&chain, 7).is_some_and(|kind| kinds.contains(&text(kind).as_str()));
        let id = Id::of(&chain, 3);
        let Some(hook) = field(&chain, 4).filter(|_| is_wanted && counts(&id)) else { continue };
        let [hook, priority] = [1, 2].map(|kind| attribute(hook, kind).map_or(0, be32));
        bases.insert(id, Base { hook, priority: priority.cast_signed(), policy: number(&chain, 5) });
    }
    Ok(bases)
}

impl<'a> ForeignRules<'a> {
    pub(crate) fn read(dump: Dump<'a>) -> Result<Self, KernelError> {
        let list = |kind| dump(kind, FAMILY_ALL, &[]);
        let bases = read_bases(dump, &["filter"])?;
        let mut found =
            Self { dump, bases, rules: BTreeMap::new(), sets: BTreeMap::new(), limits_of_bytes: OnceCell::new() };
        if found.bases.is_empty() {
            return Ok(found);
        }
        for rule in list(GETRULE)? {
            let id = Id::of(&rule, 2);
            if !is_own_table(&id.table) {
                let handle = field(&rule, 3).and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_be_bytes);
                let expressions = field(&rule, 4).unwrap_or_default().to_vec();
                found.rules.entry(id).or_default().push(Rule { handle, expressions });
            }
        }
        for set in list(GETSET)? {
            let (key_bytes, flags) = (number(&set, 5) as usize, number(&set, 3));
            let size = field(&set, 9).and_then(|description| attribute(description, 1)).map_or(0, be32);
            // Leave out a set with an oversized key, because each lookup allocates one. A lookup in that set then has an unknown
            // result.
            if key_bytes <= KEY_MAX_BYTES {
                found.sets.insert(
                    Id::of(&set, 2),
                    Set { key_bytes, object_type: number(&set, 15), flags, size, elements: OnceCell::new() },
                );
            }
        }
        Ok(found)
    }

    /// Returns the filter chains that are attached to a hook.
    pub(crate) fn base_chains(&self) -> impl Iterator<Item = (&Id, Base)> {
        self.bases.iter().map(|(id, base)| (id, *base))
    }

    pub(crate) fn rules_of(&self, chain: &Id) -> &[Rule] {
        self.rules.get(chain).map(Vec::as_slice).unwrap_or_default()
    }

    pub(crate) fn set(&self, id: &Id) -> Option<&Set> {
        self.sets.get(id)
    }

    /// Returns the named limits that count bytes. A kernel without named objects refuses to list any.
    pub(crate) fn limits_of_bytes(&self) -> &[Id] {
        self.limits_of_bytes.get_or_init(|| {
            let objects = (self.dump)(GETOBJ, FAMILY_ALL, &[]).unwrap_or_default();
            let is_one =
                |object: &&Message| number(object, 3) == OBJECT_LIMIT && field(object, 4).is_some_and(limits_bytes);
            objects.iter().filter(is_one).map(|object| Id::of(object, 2)).collect()
        })
    }

    /// Returns an nftables set's elements. Returns `None` if they cannot be read, if rules add elements at run time, or
    /// if the set has concatenated ranges, which the firewall check cannot evaluate.
    pub(crate) fn elements(&self, id: &Id) -> Option<&[Element]> {
        let set = self.sets.get(id).filter(|set| set.flags & (SET_DYNAMIC | SET_CONCATENATED_RANGES) == 0)?;
        set.elements.get_or_init(|| self.read_elements(id)).as_deref()
    }

    fn read_elements(&self, id: &Id) -> Option<Vec<Element>> {
        let mut filter = Writer::default();
        filter.string(1, &id.table);
        filter.string(2, &id.name);
        let messages = (self.dump)(GETSETELEM, id.family, &filter.bytes);
        let mut bounds = vec![];
        for message in messages.ok()? {
            for (_, element) in attributes(field(&message, 3).unwrap_or_default()) {
                let is_start = attribute(element, 3).map_or(0, be32) & ELEMENT_INTERVAL_END == 0;
                // A catch-all element has no key, so the whole set then counts as unreadable.
                bounds.push((value(element, 1)?.to_vec(), is_start, verdict(element, 2)));
            }
        }
        // Sort by key. At equal keys, the end of one interval sorts before the start of the next.
        bounds.sort();
        let mut elements: Vec<Element> = vec![];
        for (key, is_start, verdict) in bounds {
            if let Some(open) = elements.last_mut().filter(|last| last.end.is_none()) {
                open.end = Some(key.clone());
            }
            if is_start {
                elements.push(Element { key, end: None, verdict });
            }
        }
        Some(elements)
    }
}

/// Returns the bytes in an nftables data attribute.
pub(super) fn value(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    attribute(attribute(attributes, kind)?, 1)
}

/// Returns the verdict in an nftables data attribute.
pub(super) fn verdict(attributes: &[u8], kind: u16) -> Option<Verdict> {
    let verdict = attribute(attribute(attributes, kind)?, 2)?;
    Some((be32(attribute(verdict, 1)?), attribute(verdict, 2).map(text).unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nft::FAMILY_INET;

    #[test]
    fn ignores_a_set_whose_key_is_longer_than_the_kernel_allows() {
        for (key_bytes, is_known) in [(64, true), (65, false), (u32::MAX, false)] {
            // The dump describes a table with one base chain and one set.
            let dump = |kind: u16, _: u8, _: &[u8]| {
                let mut w = Writer::default();
                w.raw(&[FAMILY_INET, 0, 0, 0]);
                w.string(1, "filter");
                match kind {
                    GETCHAIN => {
                        w.nested(4, |_| {});
                        w.string(7, "filter");
                    }
                    GETSET => {
                        w.string(2, "blocked");
                        w.be32(5, key_bytes);
                    }
                    _ => {}
                }
                Ok(vec![Message { kind, flags: 0, sequence: 0, port: 0, payload: w.bytes }])
            };
            let id = Id { family: FAMILY_INET, table: "filter".into(), name: "blocked".into() };
            assert_eq!(ForeignRules::read(&dump).unwrap().set(&id).is_some(), is_known, "{key_bytes} bytes");
        }
    }
}
