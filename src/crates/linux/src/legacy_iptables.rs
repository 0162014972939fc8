//! Finds the tables of iptables-legacy, whose rules nftables does not show.
//!
//! The kernel lets only root list them, so `arctic agent prepare` shares the lists with the agent's group. Where that has not
//! happened, every table that the kernel could have is presumed to be in use.

use arctic_host::kernel::{Family, ForeignChain, Hook};
use socket2::{Domain, Protocol, Socket, Type};
use std::{fs, io, os::fd::AsRawFd};

/// `IPT_SO_GET_INFO`, which has the same number for IPv6.
const GET_INFO: libc::c_int = 64;
/// The size of `struct ipt_getinfo`, which begins with the table's name.
const INFO_BYTES: usize = 84;
/// The tables that can drop packets, with their priorities and hooks.
const TABLES: [(&str, i32, &[Hook]); 4] = [
    ("raw", -300, &[Hook::Prerouting, Hook::Output]),
    ("mangle", -150, &Hook::ALL),
    ("filter", 0, &[Hook::Input, Hook::Forward, Hook::Output]),
    ("security", 50, &[Hook::Input, Hook::Forward, Hook::Output]),
];

/// The reason to believe that a table is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Evidence {
    Listed,
    /// The list cannot be read, but some program has made the kernel load the table's module.
    ModuleLoaded,
    /// The list cannot be read, and the table may be built into the kernel.
    Unknown,
}

struct Table {
    family: Family,
    name: String,
    evidence: Evidence,
}

/// Returns the tables that are or may be in use.
fn tables() -> Vec<Table> {
    let mut found = vec![];
    for (family, prefix) in [(Family::V4, "ip"), (Family::V6, "ip6")] {
        let table = |name: &str, evidence| Table { family, name: name.to_owned(), evidence };
        match fs::read_to_string(format!("/proc/thread-self/net/{prefix}_tables_names")) {
            Ok(names) => found.extend(names.lines().map(|name| table(name, Evidence::Listed))),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(_) => {
                // Without this file, every table stays unknown.
                let modules = fs::read_to_string("/proc/modules").unwrap_or_default();
                for (name, ..) in TABLES {
                    found.extend(evidence_in(&modules, prefix, name).map(|evidence| table(name, evidence)));
                }
            }
        }
    }
    found
}

/// Returns what the text of `/proc/modules` says about a table, or `None` if it rules the table out.
fn evidence_in(modules: &str, prefix: &str, table: &str) -> Option<Evidence> {
    let is_loaded = |module: &str| modules.lines().any(|line| line.split(' ').next() == Some(module));
    if is_loaded(&format!("{prefix}table_{table}")) {
        return Some(Evidence::ModuleLoaded);
    }

    // A table cannot be built in if the code that it depends on is a module.
    (!is_loaded(&format!("{prefix}_tables"))).then_some(Evidence::Unknown)
}

/// Returns whether there is any sign of a table.
pub(crate) fn has_table(name: &str) -> bool {
    tables().iter().any(|table| table.name == name && table.evidence != Evidence::Unknown)
}

/// Returns whether rules may change without a trace in [`layouts`].
pub(crate) fn may_change_unseen() -> bool {
    tables().iter().any(|table| table.evidence != Evidence::Listed)
}

pub(crate) fn chains() -> Vec<ForeignChain> {
    let mut found = vec![];
    for Table { family, name: table, evidence } in tables() {
        let Some(&(_, priority, hooks)) = TABLES.iter().find(|(name, ..)| *name == table) else { continue };
        found.extend(hooks.iter().map(|&hook| ForeignChain {
            family: Some(family),
            table: table.clone(),
            name: hook.to_string().to_uppercase(),
            hook,
            priority,
            is_legacy: true,
            is_presumed: evidence != Evidence::Listed,
        }));
    }
    found
}

/// Returns the size and layout of each table. The kernel announces no changes, but nearly every one shows here.
pub(crate) fn layouts() -> Vec<Option<[u8; INFO_BYTES]>> {
    // Asking the kernel about a table that is not in use would create it.
    let listed = tables().into_iter().filter(|table| table.evidence == Evidence::Listed);
    listed.map(|table| layout(table.family, &table.name)).collect()
}

fn layout(family: Family, table: &str) -> Option<[u8; INFO_BYTES]> {
    let (domain, level) = match family {
        Family::V4 => (Domain::IPV4, libc::IPPROTO_IP),
        Family::V6 => (Domain::IPV6, libc::IPPROTO_IPV6),
    };
    let socket = Socket::new(domain, Type::RAW, Some(Protocol::from(libc::IPPROTO_RAW))).ok()?;
    let (mut info, mut length) = ([0; INFO_BYTES], INFO_BYTES as libc::socklen_t);
    info.get_mut(..table.len())?.copy_from_slice(table.as_bytes());
    // SAFETY: the kernel reads and writes at most `length` bytes of `info`, and both outlive the call.
    let rc =
        unsafe { libc::getsockopt(socket.as_raw_fd(), level, GET_INFO, info.as_mut_ptr().cast(), &raw mut length) };
    (rc == 0).then_some(info)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_modular_kernel_rules_out_a_table_that_cannot_be_listed() {
        let modules = "iptable_raw 12288 1 - Live 0x0\nip_tables 32768 1 iptable_raw, Live 0x0\n";
        assert_eq!(evidence_in(modules, "ip", "raw"), Some(Evidence::ModuleLoaded));
        assert_eq!(evidence_in(modules, "ip", "filter"), None);
        assert_eq!(evidence_in(modules, "ip6", "raw"), Some(Evidence::Unknown));
        assert_eq!(evidence_in("", "ip", "filter"), Some(Evidence::Unknown));
    }
}
