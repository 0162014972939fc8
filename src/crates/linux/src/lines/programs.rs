//! Finds the sockets of the programs that serve a line's TUN device, such as OpenVPN. That takes a look at their descriptors in
//! `/proc`, so an agent without root or in a container finds none.

use crate::host_sockets::parse_end;
use arctic_core::wire::ip::{TCP, UDP};
use arctic_host::kernel::{Family, OuterPackets};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
};

/// The most far ends that count for one device. A program that has more is a proxy, and no tunnel.
const FAR_ENDS_MAX: usize = 16;
/// The columns of a socket table in `/proc/net` that hold the user and the inode.
const USER_COLUMN: usize = 7;
const INODE_COLUMN: usize = 9;
const ICMP_PROTOCOLS: [u8; 2] = [1, 58];

/// What is known about the programs of each device, by its name.
#[derive(Default)]
pub(crate) struct Programs(BTreeMap<String, Served>);

struct Served {
    processes: Vec<Process>,
    /// Whether the agent could not see any process that has the device open.
    is_hidden: bool,
    /// The far ends of their latest connections. They outlast a connection, so that the next one is not captured.
    far_ends: Vec<OuterPackets>,
}

struct Process {
    /// Its directory in `/proc`.
    directory: PathBuf,
    /// Its program, which tells it from a later process with the same ID.
    program: Option<PathBuf>,
}

impl Process {
    fn at(directory: PathBuf) -> Self {
        Self { program: fs::read_link(directory.join("exe")).ok(), directory }
    }

    fn is_running(&self) -> bool {
        self.program.is_some() && Self::at(self.directory.clone()).program == self.program
    }
}

impl Programs {
    /// Returns the packets that the programs of these devices send. A program still counts after it has removed its device or its
    /// route, because it must then reach its server to restore them.
    pub(crate) fn outer_packets(&mut self, devices: &[String]) -> Vec<OuterPackets> {
        self.0.retain(|name, served| {
            served.processes.retain(Process::is_running);
            !served.processes.is_empty() || (devices.contains(name) && served.is_hidden)
        });
        for name in devices {
            // A search that has found nothing is not repeated, because it reads the descriptors of every process.
            if self.0.get(name).is_none_or(|known| !known.processes.iter().all(|old| has_open(&old.directory, name))) {
                let processes = processes_of(name);
                if processes.is_empty() {
                    tracing::warn!(
                        "cannot see the program behind the line {name}, so an Arctic default route would capture that \
                         program's own packets; if it is a VPN, add a static route to its server"
                    );
                }
                self.0.insert(name.clone(), Served { is_hidden: processes.is_empty(), processes, far_ends: vec![] });
            }
        }
        let mut found = vec![];
        for Served { processes, far_ends, .. } in self.0.values_mut() {
            let is_far_end = |packets: &OuterPackets| matches!(packets, OuterPackets::SentTo { .. });
            let (connected, others): (BTreeSet<_>, _) = sent_by(processes).into_iter().partition(is_far_end);
            if !connected.is_empty() {
                *far_ends = connected.into_iter().take(FAR_ENDS_MAX).collect();
            }
            found.extend(others.into_iter().chain(far_ends.iter().cloned()));
        }
        found
    }
}

/// Returns the processes that have a device open. Those in another network namespace send their outer packets there.
fn processes_of(device: &str) -> Vec<Process> {
    let here = fs::read_link("/proc/thread-self/ns/net").ok();
    let is_process = |path: &PathBuf| {
        path.to_string_lossy().ends_with(|c: char| c.is_ascii_digit())
            && fs::read_link(path.join("ns/net")).ok() == here
    };
    entries(Path::new("/proc")).filter(|path| is_process(path) && has_open(path, device)).map(Process::at).collect()
}

/// Lists a directory of `/proc`. It is empty if its process has ended or belongs to another user.
fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn has_open(process: &Path, device: &str) -> bool {
    let is_tun = |descriptor: &PathBuf| fs::read_link(descriptor).is_ok_and(|file| file.ends_with("tun"));
    entries(&process.join("fd")).filter(is_tun).any(|descriptor| {
        let info = fs::read_to_string(process.join("fdinfo").join(descriptor.file_name().unwrap_or_default()));
        info.is_ok_and(|info| info.lines().any(|line| line.strip_prefix("iff:\t") == Some(device)))
    })
}

/// Returns what the sockets of these processes send in this network namespace.
fn sent_by(processes: &[Process]) -> Vec<OuterPackets> {
    let inode = |descriptor| {
        let file = fs::read_link(descriptor).ok()?;
        Some(file.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.to_owned())
    };
    let descriptors = processes.iter().flat_map(|process| entries(&process.directory.join("fd")));
    let inodes: BTreeSet<String> = descriptors.filter_map(inode).collect();
    let mut found = vec![];
    for (table, protocol) in [("udp", Some(UDP)), ("tcp", Some(TCP)), ("raw", None)] {
        for suffix in ["", "6"].into_iter().filter(|_| !inodes.is_empty()) {
            let Ok(file) = File::open(format!("/proc/thread-self/net/{table}{suffix}")) else { continue };
            let is_theirs =
                |line: &String| line.split_whitespace().nth(INODE_COLUMN).is_some_and(|n| inodes.contains(n));
            let lines = BufReader::new(file).lines().map_while(Result::ok).filter(is_theirs);
            found.extend(lines.filter_map(|line| parse_socket(&line, protocol)));
        }
    }
    found
}

/// Parses a line of a socket table. A raw socket has no `protocol`, and the table shows its protocol as the local port.
fn parse_socket(line: &str, protocol: Option<u8>) -> Option<OuterPackets> {
    let mut ends = line.split_whitespace().skip(1).map(parse_end);
    let (local, remote) = (ends.next()??, ends.next()??);
    let far_end = Some(remote.ip().to_canonical()).filter(|ip| !ip.is_unspecified());
    match (protocol, far_end) {
        _ if local.ip().to_canonical().is_loopback() => None,
        (Some(UDP), None) => {
            let user = line.split_whitespace().nth(USER_COLUMN)?.parse().ok()?;
            Some(OuterPackets::SentFrom { port: local.port(), user: Some(user) })
        }
        // The program may look up its server's name, but the host's other DNS queries must stay in their routes.
        (Some(_), Some(_)) if remote.port() == 53 => None,
        (Some(protocol), _) => {
            Some(OuterPackets::SentTo { far_end: far_end?.into(), protocol, port: Some(remote.port()) })
        }
        (None, _) => {
            let is_tunnel = |protocol: &u8| ![TCP, UDP].contains(protocol) && !ICMP_PROTOCOLS.contains(protocol);
            let protocol = u8::try_from(local.port()).ok().filter(is_tunnel)?;
            let far_end = far_end.map_or(Family::of(local.ip()).everything(), Into::into);
            Some(OuterPackets::SentTo { far_end, protocol, port: None })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sockets_that_can_carry_a_tunnel_count() {
        let parsed = |protocol, ends: [([u8; 4], u16); 2]| {
            let [local, remote] = ends.map(|(ip, port)| format!("{:08X}:{port:04X}", u32::from_ne_bytes(ip)));
            parse_socket(&format!("  7: {local} {remote} 07 0:0 0:0 0 998"), protocol)
        };
        let to = |far_end: &str, protocol, port| {
            Some(OuterPackets::SentTo { far_end: far_end.parse().unwrap(), protocol, port })
        };
        let (any, own, far) = ([0; 4], [10, 0, 0, 1], [192, 0, 2, 1]);
        assert_eq!(
            parsed(Some(UDP), [(any, 1194), (any, 0)]),
            Some(OuterPackets::SentFrom { port: 1194, user: Some(998) })
        );
        assert_eq!(parsed(Some(TCP), [(own, 40000), (far, 443)]), to("192.0.2.1/32", TCP, Some(443)));
        assert_eq!(parsed(None, [(any, 47), (any, 0)]), to("0.0.0.0/0", 47, None));
        assert_eq!(parsed(Some(TCP), [(any, 7505), (any, 0)]), None);
        assert_eq!(parsed(Some(UDP), [(own, 40000), (far, 53)]), None);
        assert_eq!(parsed(Some(UDP), [([127, 0, 0, 1], 5353), (any, 0)]), None);
        assert_eq!(parsed(None, [(any, 1), (any, 0)]), None);
    }
}
