//! The messages on an agent's local control socket, which is used for reloads. The previous release sends and
//! reads them too.

use arctic_core::{
    model::{CollectMap, DataPorts, PeerId, PublicKey, ServiceId, UsageByPeer},
    routing::Forwarding,
};
use arctic_host::env::{Carried, FlowFilter, Flows, ObservedFlow};
use arctic_waits::WaitTimes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    os::linux::net::SocketAddrExt,
    path::PathBuf,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufStream},
    net::UnixStream,
};

/// The name of an agent's abstract Unix socket is this prefix followed by the agent's process ID.
pub(crate) const SOCKET_PREFIX: &str = "arctic/agent/";

/// A request on an agent's local control socket. The response is JSON `null` unless the variant says otherwise.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    /// Asks the running agent for its status ([`State`]) over the control socket.
    State,
    /// Asks the agent to hand over to the new process of a reload. The agent responds once it has released the ports,
    /// the data directory and the kernel state.
    Retire,
    /// Keeps an agent of version 0.7.0 from removing the routing lock at the next `Retire`. Later agents never remove it.
    KeepRoutingLock,
    /// Tells an agent of version 0.7.0 that the new process will forward the datagrams of its sessions. Later agents assume that.
    WillReach,
    /// Turns this connection to the control socket into a channel between the engines of the old and the new process of
    /// a reload. There is no response.
    Reach,
    /// Tells the old process of a reload that the API of the new process is now responding.
    Serves,
    /// Tells an old process that is draining after a reload which peers and services it may keep carrying connections
    /// for. There is no response.
    Trusts(Trusted),
    /// Makes a draining process send its [`Counters`] every second, and once more before it exits. Version 0.7.0 closes the
    /// connection at this request and at the following ones.
    Follow,
    /// Asks a draining process for a [`Listing`] of its flows.
    Flows(FlowFilter),
    /// Asks a draining process what the TCP flows of these clients wait for ([`ObservedFlow`]).
    Observed(BTreeSet<SocketAddr>),
    /// Makes a draining process write what it has carried so far to the usage record.
    SaveUsage,
}

/// What a process has carried. Only the growth of the totals matters to the process that follows them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Counters {
    pub services: BTreeMap<ServiceId, ServiceCounters>,
    pub wire: UsageByPeer,
}

/// A draining process accepts no connections and tunnels no packets, so no other counter of a service changes.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct ServiceCounters {
    pub carried: Carried,
    pub connections: u64,
    pub waits: WaitTimes,
}

/// The flows of one process that pass a filter.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Listing {
    /// The ID of the process's run, with which the IDs of its flows begin.
    pub start_id: String,
    pub found: Flows,
    /// What the TCP flows among them wait for.
    pub observed: Vec<ObservedFlow>,
}

/// The status that an agent reports on its control socket.
#[derive(Debug, Serialize, Deserialize)]
pub struct State {
    /// Whether the agent has started successfully.
    pub serves: bool,
    /// The number of connections that the agent carries and that would not survive a reload. It is always zero,
    /// and is sent because the CLI of version 0.7.0 requires it.
    #[serde(default)]
    pub ending: u64,
    /// Whether a reload waits until the agent has delivered what it has acknowledged early.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_delivering: bool,
    /// The environment variables that the agent got from systemd, and that the new process of a reload needs.
    pub of_systemd: BTreeMap<String, String>,
    /// The process IDs of the agent processes that are still draining after earlier reloads.
    pub(super) retired_before: Vec<u32>,
    pub running: Running,
    /// Whether the agent needs the request [`Request::KeepRoutingLock`].
    #[serde(rename = "knows_routing_lock", default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) needs_keep_routing_lock: bool,
}

/// What the new process of a reload and local CLI commands need to know about a running agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Running {
    pub api_bind: SocketAddr,
    pub data_ports: DataPorts,
    pub recovery_token_path: PathBuf,
    pub is_member: bool,
    pub is_retired: bool,
}

/// The peers that are still trusted and the services that still exist. An old process that is draining after a reload
/// is allowed to keep carrying connections only for these.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Trusted {
    pub peers: BTreeMap<PeerId, PublicKey>,
    services: BTreeSet<ServiceId>,
    /// The bandwidth limit, in Mbit/s, that an old process which is draining after a reload must apply to each service.
    /// A service that is not listed keeps its limit.
    #[serde(default)]
    limits: BTreeMap<ServiceId, u32>,
    /// The target peers that respond to the new process. A draining process has no channels, so it cannot probe them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub responding: BTreeSet<PeerId>,
}

impl Trusted {
    pub(crate) fn of(forwarding: &Forwarding) -> Self {
        let peers = forwarding.peers.iter().map(|(id, path)| (*id, path.public_key)).collect_map();
        let limits = forwarding.services.iter().map(|(id, service)| (*id, service.limit_mbps)).collect_map();
        let targets = forwarding.services.values().map(|service| service.target);
        let responding = targets.filter(|peer| !forwarding.unreachable.contains(peer)).collect();
        Self { peers, services: forwarding.services.keys().copied().collect(), limits, responding }
    }

    pub(crate) fn restrict(&self, forwarding: &mut Forwarding) {
        forwarding.peers.retain(|id, path| self.peers.get(id) == Some(&path.public_key));
        forwarding.services.retain(|id, _| self.services.contains(id));
        for (id, service) in &mut forwarding.services {
            service.limit_mbps = self.limits.get(id).copied().unwrap_or(service.limit_mbps);
        }
    }
}

pub(crate) fn socket_of(pid: u32) -> io::Result<std::os::unix::net::SocketAddr> {
    std::os::unix::net::SocketAddr::from_abstract_name(format!("{SOCKET_PREFIX}{pid}"))
}

pub(crate) async fn read_message<T: DeserializeOwned>(stream: &mut BufStream<UnixStream>) -> io::Result<T> {
    let mut line = String::new();
    if stream.read_line(&mut line).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(serde_json::from_str(&line)?)
}

pub(crate) async fn write_message(stream: &mut BufStream<UnixStream>, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(&line_of(message)?).await?;
    stream.flush().await
}

pub(crate) fn line_of(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    Ok(line)
}
