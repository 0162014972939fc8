//! Finds the tables of iptables-legacy, whose rules nftables does not show.

use arctic_host::kernel::{Family, ForeignChain, Hook};
use socket2::{Domain, Protocol, Socket, Type};
use std::{fs, os::fd::AsRawFd};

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

/// Returns the names of the tables that are in use. Asking the kernel about any other would create it.
fn tables() -> impl Iterator<Item = (Family, String)> {
    [(Family::V4, "ip_tables_names"), (Family::V6, "ip6_tables_names")].into_iter().flat_map(|(family, file)| {
        let names = fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap_or_default();
        Vec::from_iter(names.lines().map(|name| (family, name.to_owned())))
    })
}

pub fn has_filter_table() -> bool {
    tables().any(|(_, name)| name == "filter")
}

pub fn chains() -> Vec<ForeignChain> {
    let mut found = vec![];
    for (family, table) in tables() {
        let Some(&(_, priority, hooks)) = TABLES.iter().find(|(name, ..)| *name == table) else { continue };
        found.extend(hooks.iter().map(|&hook| ForeignChain {
            family: Some(family),
            table: table.clone(),
            name: hook.to_string().to_uppercase(),
            hook,
            priority,
            is_legacy: true,
        }));
    }
    found
}

/// Returns the size and layout of each table. The kernel announces no changes, but nearly every one shows here.
pub fn layouts() -> Vec<Option<[u8; INFO_BYTES]>> {
    tables().map(|(family, name)| layout(family, &name)).collect()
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
