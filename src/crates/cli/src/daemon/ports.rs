//! Checks whether a new agent could bind its ports, given that a running agent hands over the ports that it holds.

use arctic_host::env::Net;
use arctic_linux::{host_sockets::parse_end, net::TokioNet, sockets};
use arctic_node::{Config, handover::agent_processes};
use std::{
    collections::BTreeSet,
    fs, io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
};

/// The state `TCP_LISTEN`, as `/proc/net/tcp` prints it.
const LISTENING: &str = "0A";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Port {
    Api,
    Tproxy,
    Iptun,
}

/// Why a TCP or UDP port counts as available to a new agent that is about to start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Available {
    Free,
    HeldByAgent,
    /// The port is in use, and this process lacks the permission to see whether the agent holds it.
    HolderUnknown,
}

impl Port {
    pub const ALL: [Self; 3] = [Self::Api, Self::Tproxy, Self::Iptun];

    pub fn setting(self) -> &'static str {
        match self {
            Self::Api => "API_PORT",
            Self::Tproxy => "TPROXY_PORT",
            Self::Iptun => "IPTUN_PORT",
        }
    }

    pub fn protocol(self) -> &'static str {
        match self {
            Self::Api | Self::Tproxy => "tcp",
            Self::Iptun => "udp",
        }
    }

    pub fn address(self, config: &Config) -> SocketAddr {
        let everywhere = |port| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        match self {
            Self::Api => config.api_bind,
            Self::Tproxy => everywhere(config.data_ports.tproxy),
            Self::Iptun => everywhere(config.data_ports.iptun),
        }
    }

    /// Tests whether the agent could bind `address`, by opening the same kind of socket and closing it again. The
    /// socket gets no fwmark, because setting one needs privileges.
    pub(crate) async fn try_bind(self, address: SocketAddr) -> io::Result<()> {
        match self {
            Self::Api => TokioNet::new(None).listen(address).await.map(drop),
            Self::Tproxy => sockets::wan_listener(address.port(), 0).map(drop),
            Self::Iptun => sockets::wan_datagrams(address.port(), 0).map(drop),
        }
    }

    /// Checks whether a new agent could use this port. Fails with the error that the agent would get.
    pub(crate) async fn examine(self, config: &Config, agent_runs: bool) -> io::Result<Available> {
        let address = self.address(config);
        match self.try_bind(address).await {
            Ok(()) => Ok(Available::Free),
            Err(e) if agent_runs && e.kind() == io::ErrorKind::AddrInUse => {
                let of_agents = sockets_of_agents();
                if of_agents.is_empty() {
                    return Ok(Available::HolderUnknown);
                }
                let is_held = only_agents_hold(address, &bound_sockets(self.protocol()), &of_agents);
                if is_held { Ok(Available::HeldByAgent) } else { Err(e) }
            }
            Err(e) => Err(e),
        }
    }
}

/// Returns whether the sockets that occupy the address `wanted` all belong to Arctic agents, which hand them over in a
/// reload. `bound` holds each socket's local address and inode, and `of_agents` holds the inodes of the agents'
/// sockets.
fn only_agents_hold(wanted: SocketAddr, bound: &[(SocketAddr, u64)], of_agents: &BTreeSet<u64>) -> bool {
    let covers = |a: IpAddr, b: IpAddr| a == b || a.is_unspecified() && (a.is_ipv6() || b.is_ipv4());
    let overlaps = |at: &SocketAddr| covers(at.ip(), wanted.ip()) || covers(wanted.ip(), at.ip());
    let in_the_way = bound.iter().filter(|(at, _)| at.port() == wanted.port() && overlaps(at));
    let (own, foreign): (Vec<&(SocketAddr, u64)>, Vec<_>) =
        in_the_way.partition(|(_, inode)| of_agents.contains(inode));
    // A socket that already coexists with an agent socket on exactly this address, such as an IPv6-only listener, is no
    // conflict.
    own.iter().any(|(at, _)| *at == wanted) || !own.is_empty() && foreign.is_empty()
}

/// Returns the inodes of the sockets of the running agent and of draining agents.
fn sockets_of_agents() -> BTreeSet<u64> {
    let files = agent_processes().into_iter().filter_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")).ok());
    let targets = files.flatten().filter_map(|file| fs::read_link(file.ok()?.path()).ok());
    targets.filter_map(|target| target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()).collect()
}

/// Returns the address and inode of each TCP listener or UDP socket in this network namespace.
fn bound_sockets(protocol: &str) -> Vec<(SocketAddr, u64)> {
    let tables =
        ["", "6"].map(|family| fs::read_to_string(format!("/proc/net/{protocol}{family}")).unwrap_or_default());
    let socket = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, local, _, state, _, _, _, _, _, inode, ..] = fields[..] else { return None };
        let local = parse_end(local)?;
        let socket = (SocketAddr::new(local.ip().to_canonical(), local.port()), inode.parse().ok()?);
        (protocol == "udp" || state == LISTENING).then_some(socket)
    };
    tables.iter().flat_map(|table| table.lines()).filter_map(socket).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_handed_over_only_if_no_other_program_overlaps_the_new_address() {
        let is_held = |wanted: &str, agent: &str, other: &str| {
            let bound = [(agent.parse().unwrap(), 1), (other.parse().unwrap(), 2)];
            only_agents_hold(wanted.parse().unwrap(), &bound, &BTreeSet::from([1]))
        };
        assert!(is_held("127.0.0.1:8080", "[::]:8080", "[::]:9090"));
        assert!(is_held("127.0.0.1:8080", "127.0.0.1:8080", "10.0.0.1:8080"));
        assert!(is_held("0.0.0.0:8080", "0.0.0.0:8080", "[::]:8080"));
        assert!(!is_held("[::]:9090", "[::]:8080", "0.0.0.0:9090"));
        assert!(!is_held("[::]:8080", "127.0.0.1:8080", "10.0.0.1:8080"));
    }

    #[test]
    fn finds_a_listener_with_its_address() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert!(bound_sockets("tcp").iter().any(|(at, _)| *at == address));
    }
}
