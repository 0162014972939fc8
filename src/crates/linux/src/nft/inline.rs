//! Writes and reads the table of an inline server.

use super::{
    Batch, DELCHAIN, DELRULE, DELSETELEM, DELTABLE, FAMILY_INET, GETSET, GETSETELEM, NEWTABLE, NFGENMSG_BYTES,
    SUBSYSTEM, add_contents, add_objects,
    content::{dump, field},
    has_chain, remove_table,
};
use crate::netlink::{Message, NLM_F_ACK, NLM_F_CREATE, Netlink, attribute, attributes, text};
use arctic_core::wire::{
    inline::Flow,
    ip::{self, TcpEnds, octets},
};
use arctic_host::kernel::{
    Family, KernelError, Table,
    inline::{TABLE, names, outlasts_plans},
};
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

/// Replaces the rules and the elements of the table. The pins stay, and so do chains that it does not name.
pub(crate) fn update(netlink: &Netlink, table: &Table) -> Result<(), KernelError> {
    let mut batch = Batch::new();
    add_objects(&mut batch, table);
    for chain in &table.chains {
        flush(&mut batch, DELRULE, &chain.name);
    }
    for set in table.sets.iter().filter(|set| !outlasts_plans(set)) {
        flush(&mut batch, DELSETELEM, &set.name);
    }
    add_contents(&mut batch, table);
    commit(batch, netlink, "updating table arctic_inline")
}

/// Makes all packets pass the rules again. While [`update`] was being prepared, the old rules may have let an address skip them.
pub(crate) fn forget_plain(netlink: &Netlink) -> Result<(), KernelError> {
    let mut batch = Batch::new();
    Family::BOTH.into_iter().for_each(|family| flush(&mut batch, DELSETELEM, &names(family).plain));
    commit(batch, netlink, "emptying sets of table arctic_inline")
}

/// Replaces the whole table.
pub(crate) fn replace(netlink: &Netlink, table: &Table) -> Result<(), KernelError> {
    let mut batch = Batch::new();
    remove_table(&mut batch, TABLE);
    add_objects(&mut batch, table);
    add_contents(&mut batch, table);
    commit(batch, netlink, "replacing table arctic_inline")
}

/// Deletes chains, of which none may lead to an earlier one.
pub(crate) fn remove_chains(netlink: &Netlink, chains: &[&str]) -> Result<(), KernelError> {
    let mut batch = Batch::new();
    for chain in chains {
        flush(&mut batch, DELRULE, chain);
        batch.add(DELCHAIN, 0, format!("chain {chain}"), |w| {
            w.string(1, TABLE);
            w.string(3, chain);
        });
    }
    commit(batch, netlink, "deleting chains of table arctic_inline")
}

/// Deletes all rules of a chain, or all elements of a set.
fn flush(batch: &mut Batch, kind: u16, name: &str) {
    batch.add(kind, 0, format!("the contents of {name}"), |w| {
        w.string(1, TABLE);
        w.string(2, name);
    });
}

fn commit(mut batch: Batch, netlink: &Netlink, attempted: &str) -> Result<(), KernelError> {
    // The last message creates a table that already exists, only to request the batch's acknowledgement.
    batch.add(NEWTABLE, NLM_F_CREATE | NLM_F_ACK, "the end of the batch", |w| w.string(1, TABLE));
    batch.commit(netlink, attempted)
}

pub(crate) fn exists(netlink: &Netlink) -> Result<bool, KernelError> {
    has_chain(netlink, TABLE, "postrouting")
}

pub(crate) fn remove(netlink: &Netlink) -> Result<(), KernelError> {
    let mut batch = Batch::new();
    batch.add(NEWTABLE, NLM_F_CREATE, TABLE, |w| w.string(1, TABLE));
    batch.add(DELTABLE, NLM_F_ACK, TABLE, |w| w.string(1, TABLE));
    batch.commit(netlink, "removing table arctic_inline")
}

/// Returns the keys of two sets, one for each family.
fn read_keys(netlink: &Netlink, sets: [String; 2]) -> Result<Vec<Vec<u8>>, KernelError> {
    let mut found = vec![];
    for set in sets {
        let listed = dump(netlink, GETSETELEM, FAMILY_INET, |w| {
            w.string(1, TABLE);
            w.string(2, &set);
        })?;
        let elements = listed.iter().filter_map(|message| field(message, 3)).flat_map(attributes);
        found.extend(elements.filter_map(|(_, element)| Some(attribute(attribute(element, 1)?, 1)?.to_vec())));
    }
    Ok(found)
}

/// Returns the remote addresses whose packets the present table takes.
pub(crate) fn read_taken(netlink: &Netlink) -> Result<BTreeSet<IpAddr>, KernelError> {
    let pairs = read_keys(netlink, Family::BOTH.map(|family| names(family).taken))?;
    Ok(pairs.iter().filter_map(|pair| ip::address(&pair[pair.len() / 2..])).collect())
}

pub(crate) fn read_used(netlink: &Netlink) -> Result<BTreeSet<IpAddr>, KernelError> {
    let keys = read_keys(netlink, Family::BOTH.map(|family| names(family).used))?;
    Ok(keys.iter().filter_map(|key| ip::address(key)).collect())
}

/// Returns the source and the destination of each element of two sets of connections.
fn read_connections(netlink: &Netlink, sets: [String; 2]) -> Result<Vec<[SocketAddr; 2]>, KernelError> {
    let end_of = |half: &[u8]| {
        let (address, &[high, low, ..]) = half.split_last_chunk::<4>()?;
        Some(SocketAddr::new(ip::address(address)?, u16::from_be_bytes([high, low])))
    };
    let keys = read_keys(netlink, sets)?;
    let halves = keys.iter().map(|key| key.split_at(key.len() / 2));
    Ok(halves.filter_map(|(source, dest)| Some([end_of(source)?, end_of(dest)?])).collect())
}

pub(crate) fn read_held(netlink: &Netlink) -> Result<BTreeSet<TcpEnds>, KernelError> {
    let held = read_connections(netlink, Family::BOTH.map(|family| names(family).held))?;
    Ok(held.into_iter().map(|[remote, local]| TcpEnds { local, remote }).collect())
}

/// Reads the UDP flows that may get replies, and the TCP connections that are carried although their addresses are not.
/// Returns `None` if the table has no sets for them.
pub(crate) fn read_flows(netlink: &Netlink) -> Result<Option<BTreeSet<Flow>>, KernelError> {
    let sets = dump(netlink, GETSET, FAMILY_INET, |w| w.string(1, TABLE))?;
    if !sets.iter().filter_map(|set| field(set, 2)).any(|name| text(name) == names(Family::V4).kept) {
        return Ok(None);
    }

    let sending = read_connections(netlink, Family::BOTH.map(|family| names(family).sending))?;
    let kept = read_connections(netlink, Family::BOTH.map(|family| names(family).kept))?;

    let datagrams = sending.into_iter().map(|[local, remote]| Flow { protocol: ip::UDP, local, remote });
    let connections = kept.into_iter().map(|[remote, local]| Flow { protocol: ip::TCP, local, remote });
    Ok(Some(datagrams.chain(connections).collect()))
}

pub(crate) fn is_held(netlink: &Netlink, ends: TcpEnds) -> Result<bool, KernelError> {
    has_connection(netlink, &names(Family::of(ends.local.ip())).held, [ends.remote, ends.local])
}

pub(crate) fn has_arrived(netlink: &Netlink, flow: Flow) -> Result<bool, KernelError> {
    has_connection(netlink, &names(Family::of(flow.local.ip())).arrived, [flow.remote, flow.local])
}

/// Looks up one connection. That takes no lock in the kernel, so it never waits for another program's transaction.
fn has_connection(netlink: &Netlink, set: &str, ends: [SocketAddr; 2]) -> Result<bool, KernelError> {
    let key = ends.map(|end| [&octets(end.ip())[..], &end.port().to_be_bytes(), &[0; 2]].concat());
    let found = netlink.list((SUBSYSTEM << 8) | GETSETELEM, NLM_F_ACK, "looking up a connection", |w| {
        let mut header = [0; NFGENMSG_BYTES];
        header[0] = FAMILY_INET;
        w.raw(&header);
        w.string(1, TABLE);
        w.string(2, set);
        w.nested(3, |w| w.nested(1, |w| w.nested(1, |w| w.bytes(1, &key.concat()))));
    })?;
    Ok(!found.is_empty())
}

/// Returns whether a notification is about the table, or about a flowtable, whose interfaces the table must watch.
pub(crate) fn affects_table(message: &Message) -> bool {
    const NEWFLOWTABLE: u16 = 22;
    const DELFLOWTABLE: u16 = 24;
    let is_about_flowtable = matches!(message.kind & 0xff, NEWFLOWTABLE | DELFLOWTABLE);
    message.kind >> 8 == SUBSYSTEM && (is_about_flowtable || field(message, 1).is_some_and(|name| text(name) == TABLE))
}
