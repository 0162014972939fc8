//! DNS queries that bypass Arctic's own routes.
//!
//! The resolver of libc uses ordinary sockets, and a local cache such as systemd-resolved is another process. A route
//! that covers the name server captures the queries of both, so the agent could not resolve the name of that route's
//! own target peer. The queries of this module carry the agent's fwmark, which exempts them from capture, and go
//! straight to the upstream servers.

use super::egress::udp_socket_to;
use arctic_core::{model::InterfaceId, routing::is_private};
use arctic_host::race;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, rdata::RData};
use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::unix::fs::MetadataExt,
    path::Path,
    sync::Once,
    time::Duration,
};
use tokio::{net::UdpSocket, task::JoinSet, time::timeout};

/// The `resolv.conf` files to read: the system's own, and those in which local DNS caches list their upstream servers.
const RESOLVER_FILES: [&str; 4] = [
    "/etc/resolv.conf",
    "/run/systemd/resolve/resolv.conf",
    "/run/NetworkManager/no-stub-resolv.conf",
    "/run/dnsmasq/resolv.conf",
];
/// The files in which OpenWrt and pppd list the name servers of the providers.
const PROVIDER_FILES: [&str; 3] =
    ["/tmp/resolv.conf.d/resolv.conf.auto", "/tmp/resolv.conf.auto", "/etc/ppp/resolv.conf"];
const PORT: u16 = 53;
const TIMEOUT: Duration = Duration::from_secs(3);
const MAX_SERVERS: usize = 6;
/// The maximum size of a response to a query without EDNS (RFC 1035 §4.2.1).
const MAX_RESPONSE_BYTES: usize = 512;

#[derive(Debug, Default, PartialEq, Eq)]
struct ResolverConfig {
    servers: Vec<IpAddr>,
    search_domains: Vec<String>,
}

impl ResolverConfig {
    fn read(files: &[&str]) -> Self {
        let mut config = Self::default();
        // Trust a file below /tmp only if root owns it and its directories, because any user could have created it.
        let is_of_root = |path: &Path| path.symlink_metadata().is_ok_and(|found| found.uid() == 0);
        for file in
            files.iter().map(Path::new).filter(|file| !file.starts_with("/tmp") || file.ancestors().all(is_of_root))
        {
            match std::fs::read(file) {
                Ok(bytes) => config.add_file(&String::from_utf8_lossy(&bytes)),
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => warn_of_unreadable(file, &e),
            }
        }
        config
    }

    async fn read_all() -> Self {
        tokio::task::spawn_blocking(|| Self::read(&[&RESOLVER_FILES[..], &PROVIDER_FILES].concat()))
            .await
            .unwrap_or_default()
    }

    fn add_file(&mut self, text: &str) {
        for mut words in text.lines().map(|line| line.split(['#', ';']).next().unwrap_or_default().split_whitespace()) {
            match words.next() {
                Some("nameserver") => {
                    let server = words.next().and_then(|word| word.parse::<IpAddr>().ok());
                    let is_new = |ip: &IpAddr| !ip.is_loopback() && !self.servers.contains(ip);
                    self.servers.extend(server.filter(is_new));
                }
                Some("search" | "domain") if self.search_domains.is_empty() => {
                    self.search_domains = words.filter(|domain| *domain != ".").map(str::to_owned).collect();
                }
                _ => {}
            }
        }
    }

    /// Returns the names to query for `host`, with and without the DNS search domains, in the order that libc uses by
    /// default.
    fn candidates(&self, host: &str) -> Vec<String> {
        let mut names: Vec<String> = self.search_domains.iter().map(|domain| format!("{host}.{domain}")).collect();
        names.insert(if host.contains('.') { 0 } else { names.len() }, host.to_owned());
        names
    }
}

/// Warns only once, because the files are read again and again.
fn warn_of_unreadable(file: &Path, error: &io::Error) {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        tracing::warn!("cannot read {}, so the agent does not know any name servers in it: {error}", file.display());
    });
}

/// Returns the name servers that may answer only queries from the Internet provider's own line. Private addresses in the host's
/// own configuration are left out, because such a server is more likely to be at another site.
pub(crate) fn provider_servers() -> Vec<IpAddr> {
    let public = ResolverConfig::read(&RESOLVER_FILES).servers.into_iter().filter(|ip| !is_private(*ip));
    public.chain(ResolverConfig::read(&PROVIDER_FILES).servers).take(2 * MAX_SERVERS).collect()
}

/// Tests an uplink by querying a unique name that does not exist, and returns whether a name server confirms that. A modem whose
/// line is dead cannot do so, because it responds only from its cache or with a failure.
pub(crate) async fn responds(mark: u32, uplink: InterfaceId) -> bool {
    let name = format!("arctic-{}.example.com", super::since_boot().as_micros());
    let servers =
        Vec::from_iter(ResolverConfig::read_all().await.servers.into_iter().filter(IpAddr::is_ipv4).take(MAX_SERVERS));
    let ask = |server| {
        let name = name.clone();
        async move {
            query(server, &name, TYPE::A, mark, Some(uplink))
                .await
                .ok()
                .filter(|(is_known, found)| *is_known && found.is_empty())
                .ok_or(())
        }
    };
    matches!(timeout(TIMEOUT, race::first(servers, Duration::ZERO, ask)).await, Ok(Some(Ok(_))))
}

/// Queries the upstream DNS servers for the addresses of a host name. Returns `None` if no server returns any.
/// Without an uplink, the queries follow the routing table.
pub(crate) async fn resolve(host: &str, mark: u32, uplink: Option<InterfaceId>) -> Option<Vec<IpAddr>> {
    let config = ResolverConfig::read_all().await;
    for name in config.candidates(host) {
        let mut queries = JoinSet::new();
        for server in config.servers.iter().copied().take(MAX_SERVERS) {
            let name = name.clone();
            queries.spawn(async move {
                let ask = async |kind| {
                    timeout(TIMEOUT, query(server, &name, kind, mark, uplink)).await.ok()?.ok().map(|(_, found)| found)
                };
                let (v4, v6) = tokio::join!(ask(TYPE::A), ask(TYPE::AAAA));
                (v4.is_some() || v6.is_some()).then(|| v4.into_iter().chain(v6).flatten().collect::<Vec<_>>())
            });
        }
        let mut has_response = false;
        while let Some(response) = queries.join_next().await {
            match response.ok().flatten() {
                Some(addresses) if !addresses.is_empty() => return Some(addresses),
                response => has_response |= response.is_some(),
            }
        }
        // A later candidate names a different host, so it is tried only if this name is known not to exist.
        if !has_response {
            return None;
        }
    }
    None
}

/// Sends one DNS query. Returns whether the response is conclusive (NOERROR or NXDOMAIN), and the addresses in it.
async fn query(
    server: IpAddr,
    name: &str,
    kind: TYPE,
    mark: u32,
    uplink: Option<InterfaceId>,
) -> io::Result<(bool, Vec<IpAddr>)> {
    let socket = UdpSocket::from_std(udp_socket_to(SocketAddr::new(server, PORT), mark, uplink)?.into())?;

    let mut id = [0; 2];
    aws_lc_rs::rand::fill(&mut id)
        .map_err(|_| io::Error::other("cannot get random numbers from the operating system"))?;
    let mut query = Packet::new_query(u16::from_be_bytes(id));
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(
        Name::new(name).map_err(io::Error::other)?,
        kind.into(),
        CLASS::IN.into(),
        false,
    ));
    socket.send(&query.build_bytes_vec().map_err(io::Error::other)?).await?;

    let mut buffer = [0; MAX_RESPONSE_BYTES];
    loop {
        let length = socket.recv(&mut buffer).await?;
        let Ok(response) = Packet::parse(&buffer[..length]) else { continue };
        if response.id() == query.id() && response.has_flags(PacketFlag::RESPONSE) {
            let addresses = response.answers.iter().filter_map(|record| match &record.rdata {
                RData::A(a) => Some(IpAddr::from(Ipv4Addr::from(a.address))),
                RData::AAAA(aaaa) => Some(Ipv6Addr::from(aaaa.address).to_canonical()),
                _ => None,
            });
            return Ok((matches!(response.rcode(), RCODE::NoError | RCODE::NameError), addresses.collect()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_the_upstream_servers_of_a_local_cache_and_applies_search_domains() {
        let mut config = ResolverConfig::default();
        config.add_file("# stub\r\nnameserver 127.0.0.53\r\nsearch corp.example . # office\r\n");
        config.add_file("nameserver 192.0.2.53 ; first\nnameserver 2001:db8::53\nnameserver 192.0.2.53\nnameserver\n");
        assert_eq!(config.servers, ["192.0.2.53", "2001:db8::53"].map(|ip| ip.parse::<IpAddr>().unwrap()));
        assert_eq!(config.candidates("gate"), ["gate.corp.example", "gate"]);
        assert_eq!(config.candidates("gate.example"), ["gate.example", "gate.example.corp.example"]);
    }
}
