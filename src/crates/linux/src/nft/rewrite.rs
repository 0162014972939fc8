//! Rewrites Arctic's tables in one transaction.
//!
//! Every rule is replaced, but a chain, set or object stays if it is what the new table needs. A set then keeps what the rules
//! have added to it. A base chain keeps its hook, whereas a packet could pass a new one before the commit and the old one after it,
//! and so meet no rule at all.

use super::{
    Batch, DELCHAIN, DELOBJ, DELRULE, DELSET, FAMILY_INET, GETOBJ, NEWCHAIN, NEWOBJ, NEWSET, NEWSETELEM, NEWTABLE,
    NFGENMSG_BYTES, add_table,
    content::{dump, field, fingerprint, list_table, number},
    remove_table,
};
use crate::netlink::{Message, NLM_F_ACK, NLM_F_CREATE, NLM_F_REQUEST, Netlink, messages, text};
use arctic_host::kernel::{Fingerprint, KernelError, TABLE_TCP, Table, sets};
use std::collections::BTreeMap;

pub(crate) fn rewrite(netlink: &Netlink, tables: &[Table]) -> Result<(), KernelError> {
    rewrite_in_place(netlink, tables).or_else(|e| {
        // Another program has added something that cannot be deleted by itself, or has changed a table since it was listed.
        tracing::debug!("creating the nftables tables again, because they cannot be rewritten in place: {e}");
        recreate(netlink, tables)
    })
}

fn recreate(netlink: &Netlink, tables: &[Table]) -> Result<(), KernelError> {
    let mut batch = Batch::new();
    for table in tables {
        remove_table(&mut batch, table.name);
        add_table(&mut batch, table);
    }
    commit(batch, netlink)
}

fn rewrite_in_place(netlink: &Netlink, tables: &[Table]) -> Result<(), KernelError> {
    let mut batch = Batch::new();
    for table in tables {
        let mut listed = list_table(netlink, table.name)?;
        let has_no_flags = |message: &Message| message.kind & 0xff == NEWTABLE && number(message, 2) == 0;
        if listed.iter().any(has_no_flags) {
            listed.extend(dump(netlink, GETOBJ, FAMILY_INET, |w| w.string(1, table.name))?);
            update_table(&mut batch, table, listed);
        } else {
            remove_table(&mut batch, table.name);
            add_table(&mut batch, table);
        }
    }
    commit(batch, netlink)
}

fn commit(mut batch: Batch, netlink: &Netlink) -> Result<(), KernelError> {
    // The last message creates a table that already exists, only to request the batch's acknowledgement.
    batch.add(NEWTABLE, NLM_F_CREATE | NLM_F_ACK, "the end of the batch", |w| w.string(1, TABLE_TCP));
    batch.commit(netlink, "replacing tables arctic and arctic_iptun")
}

fn update_table(batch: &mut Batch, table: &Table, listed: Vec<Message>) {
    let mut creation = Batch::new();
    add_table(&mut creation, table);
    let present = contents(listed);
    let wanted = contents(messages(&creation.writer.bytes));
    let stays = |part: &Part| present.get(part) == wanted.get(part);

    batch.add(DELRULE, 0, format!("the rules of {}", table.name), |w| w.string(1, table.name));
    for part in present.keys().filter(|part| !stays(part)) {
        part.delete(batch, table.name);
    }

    // The first message only begins the batch.
    for (message, subject) in messages(&creation.writer.bytes).zip(creation.subjects).skip(1) {
        let kind = message.kind & 0xff;
        let part = Part::of(&message);
        let may_have_expired = kind == NEWSETELEM && matches!(&part, Some(Part::Set(name)) if name == sets::LIVENESS);
        if may_have_expired || !part.is_some_and(|part| stays(&part)) {
            batch.add(kind, message.flags & !NLM_F_REQUEST, subject, |w| w.raw(&message.payload[NFGENMSG_BYTES..]));
        }
    }
}

/// A named part of a table. Sets come first, because a chain can be deleted only after the maps that lead to it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Set(String),
    Chain(String),
    Object { name: String, kind: u32 },
}

impl Part {
    fn of(message: &Message) -> Option<Self> {
        let name = |attribute| field(message, attribute).map(text);
        match message.kind & 0xff {
            NEWSET | NEWSETELEM => name(2).map(Self::Set),
            NEWCHAIN => name(3).map(Self::Chain),
            NEWOBJ => Some(Self::Object { name: name(2)?, kind: number(message, 3) }),
            _ => None,
        }
    }

    fn delete(&self, batch: &mut Batch, table: &str) {
        let (request, attribute, name) = match self {
            Self::Set(name) => (DELSET, 2, name),
            Self::Chain(name) => (DELCHAIN, 3, name),
            Self::Object { name, .. } => (DELOBJ, 2, name),
        };
        batch.add(request, 0, format!("the deletion of {table} {name}"), |w| {
            w.string(1, table);
            w.string(attribute, name);
            if let Self::Object { kind, .. } = self {
                w.be32(3, *kind);
            }
        });
    }
}

fn contents(messages: impl IntoIterator<Item = Message>) -> BTreeMap<Part, Fingerprint> {
    let mut parts = BTreeMap::<Part, Vec<Message>>::new();
    for message in messages {
        if let Some(part) = Part::of(&message) {
            parts.entry(part).or_default().push(message);
        }
    }

    let mut contents = BTreeMap::new();
    contents.extend(parts.into_iter().map(|(part, messages)| (part, fingerprint(&messages))));
    contents
}
