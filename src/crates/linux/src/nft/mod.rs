//! Writes Arctic's two tables as nf_tables netlink messages. The constants come from `linux/netfilter/nf_tables.h`.
//!
//! Expressions are encoded in exactly the bytes that the kernel returns in a dump, so that the actual state can be
//! compared with what was written.

mod comment;
mod content;
mod counters;
mod element;
mod expression;
mod firewall_check;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub(crate) mod inline;
mod liveness;
mod rewrite;
mod support;
mod written;

pub(crate) use content::expected;
pub(crate) use content::{changes_foreign_rules, concerns_us, is_deletion_of_our_table};
pub(crate) use counters::TraceTable;
pub(crate) use counters::read_counters;
pub(crate) use firewall_check::{
    Rerouting, check_readable, find as find_barriers, find_obstacles, find_packet_rule, foreign_chains,
    has_packet_rules, has_ufw,
};
pub(crate) use liveness::Liveness;
pub(crate) use liveness::RENEWING;
pub(crate) use support::{can_count, flowtable_interfaces, has_flowtable, has_tftp_helper, lacks};
pub(crate) use support::{check_handing_over, delivery_support, has_connection_labels, try_tables};
pub(crate) use written::Written;

use super::failed;
use super::netlink::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_REQUEST, Netlink, Writer};
use arctic_host::kernel::{
    Action, Base, Chain, ChainKind, Hook, KernelError, Rule, Set, TABLE_TCP, TABLE_TUNNEL, Table,
};
use comment::comment;
pub(crate) use content::generation;
use element::{Element, SetShape};
use expression::expressions;
use std::collections::BTreeSet;

pub(crate) const NFNLGRP_NFTABLES: u32 = 7;
const SUBSYSTEM: u16 = 10;
const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;
const NEWTABLE: u16 = 0;
const GETTABLE: u16 = 1;
const DELTABLE: u16 = 2;
const NEWCHAIN: u16 = 3;
const GETCHAIN: u16 = 4;
const DELCHAIN: u16 = 5;
const NEWRULE: u16 = 6;
const GETRULE: u16 = 7;
const DELRULE: u16 = 8;
const NEWSET: u16 = 9;
const GETSET: u16 = 10;
const DELSET: u16 = 11;
const NEWSETELEM: u16 = 12;
const GETSETELEM: u16 = 13;
const DELSETELEM: u16 = 14;
const GETGEN: u16 = 16;
const NEWOBJ: u16 = 18;
const GETOBJ: u16 = 19;
const DELOBJ: u16 = 20;
const OBJECT_COUNTER: u32 = 1;
const OBJECT_CT_HELPER: u32 = 3;
const TFTP_HELPER: &str = "tftp";

const FAMILY_ALL: u8 = 0;
const FAMILY_INET: u8 = 1;
const NFPROTO_IPV4: u8 = 2;
const NFPROTO_IPV6: u8 = 10;
const NFGENMSG_BYTES: usize = 4;

const NF_ACCEPT: u32 = 1;

/// The number of set elements per message. It keeps the list attribute below 64 KiB, because a map element takes up to
/// 220 bytes.
const ELEMENTS_PER_MESSAGE: usize = 200;

/// The messages of one nftables transaction, each with a description for error messages.
struct Batch {
    /// The address family of the nftables messages that are added to the batch next.
    family: u8,
    writer: Writer,
    subjects: Vec<String>,
}

impl Batch {
    fn new() -> Self {
        let mut batch = Self { family: FAMILY_INET, writer: Writer::default(), subjects: vec![] };
        batch.boundary(BATCH_BEGIN);
        batch
    }

    fn boundary(&mut self, kind: u16) {
        let sequence = self.next(String::new());
        let [high, low] = SUBSYSTEM.to_be_bytes();
        self.writer.message(kind, NLM_F_REQUEST, sequence, |w| w.raw(&[0, 0, high, low]));
    }

    fn next(&mut self, subject: String) -> u32 {
        self.subjects.push(subject);
        u32::try_from(self.subjects.len() - 1).expect("a batch has fewer than 2^32 messages")
    }

    /// Appends a netlink message to an nftables batch. Only the last message of a batch needs `NLM_F_ACK`, because its
    /// acknowledgement confirms all of them.
    fn add(&mut self, kind: u16, flags: u16, subject: impl Into<String>, body: impl FnOnce(&mut Writer)) {
        let (sequence, family) = (self.next(subject.into()), self.family);
        self.writer.message((SUBSYSTEM << 8) | kind, NLM_F_REQUEST | flags, sequence, |w| {
            w.raw(&[family, 0, 0, 0]);
            body(w);
        });
    }

    fn commit(mut self, netlink: &Netlink, attempted: &str) -> Result<(), KernelError> {
        self.boundary(BATCH_END);
        self.send(netlink, attempted)
    }

    /// Sends a batch of nftables messages to the kernel. If it has no end marker, the kernel validates it and then
    /// discards it.
    fn send(self, netlink: &Netlink, attempted: &str) -> Result<(), KernelError> {
        let answer = netlink.request(&self.writer.bytes).map_err(|e| failed(attempted, &e))?;
        answer.map_err(|refusal| {
            let subject = usize::try_from(refusal.message).ok().and_then(|i| self.subjects.get(i)).cloned();
            let at = subject.filter(|s| !s.is_empty()).map(|s| format!(", at {s}")).unwrap_or_default();
            refusal.of(format!("{attempted}{at}"))
        })
    }
}

/// Returns whether one of Arctic's tables has this chain. The kernel responds without waiting for a transaction.
pub(crate) fn has_chain(netlink: &Netlink, table: &str, chain: &str) -> Result<bool, KernelError> {
    let found = netlink.list((SUBSYSTEM << 8) | GETCHAIN, NLM_F_ACK, "looking for a chain", |w| {
        w.raw(&[FAMILY_INET, 0, 0, 0]);
        w.string(1, table);
        w.string(3, chain);
    });
    Ok(!found?.is_empty())
}

/// Removes both of Arctic's nftables tables, and also succeeds if they do not exist.
fn remove(netlink: &Netlink) -> Result<(), KernelError> {
    let mut batch = Batch::new();
    remove_table(&mut batch, TABLE_TCP);
    batch.add(NEWTABLE, NLM_F_CREATE, TABLE_TUNNEL, |w| w.string(1, TABLE_TUNNEL));
    batch.add(DELTABLE, NLM_F_ACK, TABLE_TUNNEL, |w| w.string(1, TABLE_TUNNEL));
    batch.commit(netlink, "removing tables arctic and arctic_iptun")
}

/// Adds netlink messages to the batch that delete an nftables table whether or not it exists.
fn remove_table(batch: &mut Batch, name: &str) {
    batch.add(NEWTABLE, NLM_F_CREATE, name, |w| w.string(1, name));
    batch.add(DELTABLE, 0, name, |w| w.string(1, name));
}

fn add_table(batch: &mut Batch, table: &Table) {
    add_objects(batch, table);
    add_contents(batch, table);
}

/// Adds a table with its empty sets and chains, unless they exist.
fn add_objects(batch: &mut Batch, table: &Table) {
    let name = table.name;
    batch.add(NEWTABLE, NLM_F_CREATE, name, |w| w.string(1, name));
    let actions = || table.chains.iter().flat_map(|chain| &chain.rules).flat_map(Rule::actions);
    let counters =
        actions().filter_map(|action| if let Action::Count(counter) = action { Some(counter) } else { None });
    for counter in BTreeSet::from_iter(counters) {
        batch.add(NEWOBJ, NLM_F_CREATE, format!("counter {name} {counter}"), |w| {
            w.string(1, name);
            w.string(2, counter);
            w.be32(3, OBJECT_COUNTER);
            w.nested(4, |_| {});
        });
    }
    if actions().any(|action| *action == Action::FollowTftp) {
        batch.add(NEWOBJ, NLM_F_CREATE, "the conntrack helper for TFTP", |w| {
            w.string(1, name);
            w.string(2, TFTP_HELPER);
            w.be32(3, OBJECT_CT_HELPER);
            w.nested(4, |w| {
                w.string(1, TFTP_HELPER);
                w.bytes(3, &[arctic_core::wire::ip::UDP]);
            });
        });
    }
    for (id, Set { name: set, elements }) in (1..).zip(&table.sets) {
        let shape = SetShape::of(elements);
        batch.add(NEWSET, NLM_F_CREATE, format!("set {name} {set}"), |w| shape.write(w, name, set, id));
    }
    for chain in &table.chains {
        batch.add(NEWCHAIN, NLM_F_CREATE, format!("chain {name} {}", chain.name), |w| write_chain(w, name, chain));
    }
}

/// Adds the elements and the rules, which refer to the table's chains and sets.
fn add_contents(batch: &mut Batch, table: &Table) {
    let name = table.name;
    for set in &table.sets {
        add_elements(batch, NEWSETELEM, NLM_F_CREATE, name, set);
    }
    let in_output = table.chains_reached_from(&[Hook::Output]);
    for chain in &table.chains {
        for (n, rule) in (1..).zip(&chain.rules) {
            let subject = format!("rule {n} of chain {name} {} ({})", chain.name, rule.comment);
            batch.add(NEWRULE, NLM_F_CREATE | NLM_F_APPEND, subject, |w| {
                w.string(1, name);
                w.string(2, &chain.name);
                w.nested(4, |w| w.bytes.extend(expressions(rule, in_output.contains(&chain.name))));
                if !rule.comment.is_empty() {
                    w.bytes(7, &comment(&rule.comment));
                }
            });
        }
    }
}

fn add_elements(batch: &mut Batch, kind: u16, flags: u16, table: &str, set: &Set) {
    for elements in Element::all_of(&set.elements).chunks(ELEMENTS_PER_MESSAGE) {
        batch.add(kind, flags, format!("elements of set {table} {}", set.name), |w| {
            w.string(1, table);
            w.string(2, &set.name);
            w.nested(3, |w| elements.iter().for_each(|element| w.nested(1, |w| element.write(w))));
        });
    }
}

fn write_chain(w: &mut Writer, table: &str, chain: &Chain) {
    w.string(1, table);
    w.string(3, &chain.name);
    let Some(Base { kind, hook, priority }) = chain.base else { return };
    w.nested(4, |w| {
        w.be32(1, hook_number(hook));
        w.be32(2, priority.cast_unsigned());
        chain.ingress_interface().into_iter().for_each(|interface| w.string(3, interface));
    });
    w.be32(5, NF_ACCEPT);
    w.string(7, chain_type(kind));
}

const fn hook_number(hook: Hook) -> u32 {
    match hook {
        Hook::Prerouting => 0,
        Hook::Input => 1,
        Hook::Forward => 2,
        Hook::Output => 3,
        Hook::Postrouting => 4,
        Hook::Ingress => 5,
    }
}

const fn chain_type(kind: ChainKind) -> &'static str {
    match kind {
        ChainKind::Filter => "filter",
        ChainKind::Route => "route",
        ChainKind::Nat => "nat",
    }
}
