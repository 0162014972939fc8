//! Reads named counters, and owns the temporary tables that count a probe.

use super::{
    Batch, FAMILY_INET, GETOBJ, NEWTABLE, OBJECT_COUNTER, add_table,
    content::{dump, field},
    remove_table,
};
use crate::{
    failed,
    netlink::{NLM_F_ACK, NLM_F_CREATE, Netlink, attribute, text},
};
use arctic_core::model::{CollectMap, lock};
use arctic_host::kernel::{Counts, KernelError, Table};
use libc::NETLINK_NETFILTER;
use std::{collections::BTreeSet, sync::Mutex};

/// The names of the temporary tables. Their number limits how many probes are traced at once.
pub(super) const TRACE_TABLES: [&str; 8] = [
    "arctic_test0",
    "arctic_test1",
    "arctic_test2",
    "arctic_test3",
    "arctic_test4",
    "arctic_test5",
    "arctic_test6",
    "arctic_test7",
];
/// The flag with which the kernel deletes a table when its netlink socket closes, even if the agent is killed.
const TABLE_OWNER: u32 = 2;
const COUNTER_PACKETS: u16 = 2;

static IN_USE: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());

pub(crate) fn read_counters(netlink: &Netlink, table: &str) -> Result<Counts, KernelError> {
    let listed = dump(netlink, GETOBJ, FAMILY_INET, |w| {
        w.string(1, table);
        w.be32(3, OBJECT_COUNTER);
    })?;
    let counter = |message| {
        let packets = attribute(field(message, 4)?, COUNTER_PACKETS)?;
        Some((text(field(message, 2)?), u64::from_be_bytes(packets.try_into().ok()?)))
    };
    Ok(listed.iter().filter_map(counter).collect_map())
}

/// A table that exists until this value is dropped.
pub(crate) struct TraceTable {
    netlink: Netlink,
    name: &'static str,
}

impl TraceTable {
    pub(crate) fn create(table: Table) -> Result<Self, KernelError> {
        let attempted = "adding a table that counts the probe";
        let netlink = Netlink::open(NETLINK_NETFILTER).map_err(|e| failed(attempted, &e))?;
        let name = TRACE_TABLES.into_iter().find(|name| lock(&IN_USE).insert(name));
        let name = name.ok_or_else(|| KernelError::new(attempted, "too many tests are running at once"))?;
        let (created, table) = (Self { netlink, name }, Table { name, ..table });
        let write = |flags| {
            let mut batch = Batch::new();
            remove_table(&mut batch, name);
            add_table_with_flags(&mut batch, &table, flags);
            batch.add(NEWTABLE, NLM_F_CREATE | NLM_F_ACK, "the end of the batch", |w| w.string(1, name));
            batch.commit(&created.netlink, attempted)
        };
        match write(TABLE_OWNER) {
            // Kernels before 5.12 do not know the flag.
            Err(e) if matches!(e.errno, Some(libc::EOPNOTSUPP | libc::EINVAL)) => write(0)?,
            written => written?,
        }
        Ok(created)
    }

    pub(crate) fn read(&self) -> Result<Counts, KernelError> {
        read_counters(&self.netlink, self.name)
    }
}

fn add_table_with_flags(batch: &mut Batch, table: &Table, flags: u32) {
    batch.add(NEWTABLE, NLM_F_CREATE, table.name, |w| {
        w.string(1, table.name);
        w.be32(2, flags);
    });
    add_table(batch, table);
}

impl Drop for TraceTable {
    fn drop(&mut self) {
        let mut batch = Batch::new();
        batch.add(super::DELTABLE, NLM_F_ACK, self.name, |w| w.string(1, self.name));
        match batch.commit(&self.netlink, "removing the table that counts the probe") {
            Err(e) if !e.is_missing() => tracing::warn!("{e}"),
            _ => {}
        }
        lock(&IN_USE).remove(self.name);
    }
}
