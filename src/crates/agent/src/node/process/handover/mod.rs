//! One agent takes over from another on the same host (operations.md §5). The old one lets go of all that only one may
//! have, and goes on with what it carries until that ends. The new one keeps telling it whom the host trusts and which
//! limits services have, and hands on datagrams that are for it; the same to those that retired before and are still there.
//!
//! They speak over a socket that each agent has under the number of its process: a line of JSON, and one as answer.

use super::{Node, lock};
use crate::reconcile::Publisher;
use arctic_cluster::license::Entitlement;
use arctic_core::{
    model::{DataPorts, PeerId, PublicKey, ServiceId},
    routing::Forwarding,
};
use arctic_host::env::{BoxStream, Questions, ReachRetired, RunningEngines};
use sd_notify::NotifyState;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
    net::SocketAddr,
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr as UnixAddr, UnixListener as StdListener, UnixStream as StdStream},
    },
    path::PathBuf,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufStream},
    net::{UnixListener, UnixStream},
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

/// Longer than an agent takes to stop.
const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// A retired agent starts again this long after the process that asked it to retire has gone without a successor.
const ABANDONED_AFTER: Duration = Duration::from_secs(2);
const ACCEPT_RETRY: Duration = Duration::from_secs(1);
/// What an agent that systemd has started knows of it, and its successor needs.
const OF_SYSTEMD: [&str; 2] = ["NOTIFY_SOCKET", "WATCHDOG_USEC"];
/// The abstract socket of an agent has this name, followed by its process ID.
const SOCKET_PREFIX: &str = "arctic/agent/";

/// What runs of the data planes, and may outlive the node.
#[derive(Default)]
pub struct Handover {
    /// The agent is to retire.
    pub asked: CancellationToken,
    /// How many asked for it; who is still there listens.
    asking: watch::Sender<u64>,
    retired: CancellationToken,
    succeeded: CancellationToken,
    /// The successor hands on what arrives for the engines here.
    reached: CancellationToken,
    /// Processes that retired before this one began.
    retired_before: OnceLock<Vec<u32>>,
    serves: CancellationToken,
    /// The settings of this agent, and its entitlement, which exists as long as it is a member of a cluster.
    own: OnceLock<(Running, watch::Receiver<Option<Arc<Entitlement>>>)>,
    /// What the engines read; they still hear something after a stop that hands over.
    pub forwarding: Publisher,
    questions: Mutex<Option<Arc<dyn Questions>>>,
    retired_engines: Mutex<Option<Box<dyn RunningEngines>>>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Ask {
    State,
    /// Answered once the data, the ports and the kernel state of the host are free.
    Retire,
    /// The successor will hand on datagrams; only to who says `retired_before`.
    WillReach,
    /// From here on the stream is one between engines.
    Reach,
    /// The successor serves.
    Serves,
    Trusts(Trusted),
}

/// How an agent is that another might succeed.
#[derive(Debug, Serialize, Deserialize)]
pub struct State {
    pub serves: bool,
    /// Connections that would end.
    pub ending: u64,
    pub of_systemd: BTreeMap<String, String>,
    /// Processes that retired before it and are still there; absent with one whose engines cannot be reached then.
    #[serde(default)]
    retired_before: Option<Vec<u32>>,
    /// Agents of earlier releases do not report this.
    #[serde(default)]
    pub running: Option<Running>,
}

/// What a successor and the commands of this host need to know about a running agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Running {
    pub api_bind: SocketAddr,
    pub data_ports: DataPorts,
    pub recovery_token_path: PathBuf,
    pub is_member: bool,
    pub is_retired: bool,
}

/// Whose connections may go on, and how fast.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Trusted {
    peers: BTreeMap<PeerId, PublicKey>,
    services: BTreeSet<ServiceId>,
    /// Of each service, in Mbit/s; an earlier release does not tell them, and those of before stay.
    #[serde(default)]
    limits: BTreeMap<ServiceId, u32>,
}

impl Trusted {
    fn of(forwarding: &Forwarding) -> Self {
        let peers = forwarding.peers.iter().map(|(id, path)| (*id, path.public_key)).collect();
        let limits = forwarding.services.iter().map(|(id, service)| (*id, service.limit_mbps)).collect();
        Self { peers, services: forwarding.services.keys().copied().collect(), limits }
    }

    fn restrict(&self, forwarding: &mut Forwarding) {
        forwarding.peers.retain(|id, path| self.peers.get(id) == Some(&path.public_key));
        forwarding.services.retain(|id, _| self.services.contains(id));
        for (id, service) in &mut forwarding.services {
            service.limit_mbps = self.limits.get(id).copied().unwrap_or(service.limit_mbps);
        }
    }
}

impl Handover {
    pub fn carries(&self, engines: &dyn RunningEngines) {
        *lock(&self.questions) = engines.questions();
    }

    /// Records what [`State::running`] reports. It keeps no handle to the node, whose database closes when it retires.
    pub fn describes(&self, node: &Node) {
        let config = node.config();
        let token = &config.recovery_token_path;
        let running = Running {
            api_bind: config.api_bind,
            data_ports: config.data_ports,
            recovery_token_path: std::path::absolute(token).unwrap_or_else(|_| token.clone()),
            is_member: false,
            is_retired: false,
        };
        let _ = self.own.set((running, node.entitlement_watch()));
    }

    /// This agent takes over where these processes were.
    pub fn follows(&self, retired: Vec<u32>) {
        let _ = self.retired_before.set(retired);
    }

    /// Tells all that have retired whom the host trusts, from now on.
    pub fn tell_retired(self: &Arc<Self>, predecessor: Other) {
        let before = self.retired_before.get().into_iter().flatten().skip(1);
        let others = before.filter_map(|pid| Other::reach(*pid).ok());
        for other in std::iter::once(predecessor).chain(others) {
            tokio::spawn(other.keep_told(self.clone()));
        }
    }

    /// Waits until the retired processes have exited. They need this agent's kernel rules to deliver their data.
    pub async fn retired_processes_ended(&self) {
        for mut other in self.retired_before.get().into_iter().flatten().filter_map(|pid| Other::reach(*pid).ok()) {
            // An agent sends nothing unless it is asked, so this returns when the connection closes.
            let _ = other.0.fill_buf().await;
        }
    }

    /// By which the engines here reach those that are retired.
    pub fn retired_engines(&self) -> ReachRetired {
        let processes = self.retired_before.get().cloned().unwrap_or_default();
        Arc::new(move || processes.iter().filter_map(|pid| Other::reach_engines(*pid).ok()).collect())
    }

    /// Of the engines that were started last, where they are real ones.
    pub fn questions(&self) -> Option<Arc<dyn Questions>> {
        lock(&self.questions).clone()
    }

    pub fn keep(&self, engines: Box<dyn RunningEngines>) {
        *lock(&self.retired_engines) = Some(engines);
    }

    /// This agent answers as one that serves.
    pub fn serves(&self) {
        self.serves.cancel();
    }

    /// To be called once the node is gone: goes on with what is carried until that ends, or until `stop`. Whether a successor
    /// was there in time.
    pub async fn finish(&self, stop: CancellationToken) -> bool {
        let engines = lock(&self.retired_engines).take();
        self.retired.cancel();
        let finished = async {
            let has_successor = tokio::select! {
                biased;
                () = self.succeeded.cancelled() => true,
                () = self.abandoned() => false,
            };
            if let (true, Some(engines)) = (has_successor, &engines) {
                engines.finished(self.reached.is_cancelled()).await;
            }
            has_successor
        };
        let has_successor = tokio::select! {
            biased;
            () = stop.cancelled() => true,
            has_successor = finished => has_successor,
        };
        if let Some(engines) = engines {
            engines.shutdown().await;
        }
        has_successor
    }

    async fn abandoned(&self) {
        loop {
            self.asking.closed().await;
            let asked = *self.asking.borrow();
            sleep(ABANDONED_AFTER).await;
            if self.asking.is_closed() && *self.asking.borrow() == asked {
                return;
            }
        }
    }

    fn state(&self) -> State {
        let of_systemd = OF_SYSTEMD.into_iter().filter_map(|name| Some((name.to_owned(), std::env::var(name).ok()?)));
        let before = self.retired_before.get().into_iter().flatten().copied();
        State {
            serves: self.serves.is_cancelled(),
            ending: self.questions().map_or(0, |engines| engines.ending()),
            of_systemd: of_systemd.collect(),
            retired_before: Some(before.filter(|pid| Other::reach(*pid).is_ok()).collect()),
            running: self.own.get().map(|(running, entitlement)| Running {
                is_member: entitlement.borrow().is_some(),
                is_retired: self.asked.is_cancelled(),
                ..running.clone()
            }),
        }
    }

    /// Answers other agents and commands of this host, as long as the process lives.
    pub fn listen(self: &Arc<Self>) -> io::Result<()> {
        let listener = StdListener::bind_addr(&name_of(std::process::id())?)?;
        listener.set_nonblocking(true)?;
        let (listener, handover) = (UnixListener::from_std(listener)?, self.clone());
        tokio::spawn(async move {
            loop {
                match listener.accept().await {
                    Ok((stream, _)) => drop(tokio::spawn(handover.clone().answer(stream))),
                    Err(_) => sleep(ACCEPT_RETRY).await,
                }
            }
        });
        Ok(())
    }

    async fn answer(self: Arc<Self>, stream: UnixStream) {
        let Ok(other) = stream.peer_cred() else { return };
        if ![0, arctic_host::system::own_user()].contains(&other.uid()) {
            // The CLI of any user asks where the API listens, so this is no cause for a warning.
            return tracing::debug!("process {:?} of user {} may not control the agent", other.pid(), other.uid());
        }
        let mut stream = BufStream::new(stream);
        let mut _asking = None;
        while let Ok(ask) = read(&mut stream).await {
            let answered = match ask {
                Ask::State => write(&mut stream, &self.state()).await,
                Ask::Retire => {
                    _asking.get_or_insert_with(|| {
                        self.asking.send_modify(|askers| *askers += 1);
                        self.asking.subscribe()
                    });
                    self.asked.cancel();
                    self.retired.cancelled().await;
                    write(&mut stream, &()).await
                }
                Ask::WillReach => {
                    self.reached.cancel();
                    write(&mut stream, &()).await
                }
                Ask::Reach => {
                    if let Some(engines) = self.questions() {
                        engines.take_next(Box::new(stream));
                    }
                    return;
                }
                Ask::Serves => {
                    if let Some(pid) = other.pid() {
                        super::supervisor::tell(NotifyState::MainPid(pid.cast_unsigned()));
                    }
                    self.succeeded.cancel();
                    write(&mut stream, &()).await
                }
                Ask::Trusts(trusted) => {
                    self.forwarding.send_modify(|known| trusted.restrict(Arc::make_mut(known)));
                    Ok(())
                }
            };
            if answered.is_err() {
                return;
            }
        }
    }
}

/// The agent from which this one takes over, or which a command asks.
pub struct Other(BufStream<UnixStream>);

impl Other {
    /// The agent that runs as process `pid`; one of an earlier release does not answer.
    pub fn reach(pid: u32) -> io::Result<Self> {
        Ok(Self(BufStream::new(connect(pid, None)?)))
    }

    /// The engines of a process that has retired.
    fn reach_engines(pid: u32) -> io::Result<BoxStream> {
        Ok(Box::new(connect(pid, Some(&Ask::Reach))?))
    }

    /// Whether root or the user of this process runs it. Any user can pose as an agent under their own process ID.
    pub fn is_of_root_or_own_user(&self) -> bool {
        self.0.get_ref().peer_cred().is_ok_and(|other| [0, arctic_host::system::own_user()].contains(&other.uid()))
    }

    pub async fn state(&mut self) -> io::Result<State> {
        self.ask(&Ask::State).await
    }

    /// Returns once its data, ports and kernel state are free.
    pub async fn retire(&mut self) -> io::Result<()> {
        self.ask(&Ask::Retire).await
    }

    /// The same for its successor, which goes on reaching its engines: the processes that then have retired, this one first.
    /// None where it cannot be reached.
    pub async fn retire_and_stay(&mut self, pid: u32) -> io::Result<Vec<u32>> {
        let before = self.state().await?.retired_before;
        if before.is_some() {
            self.ask::<()>(&Ask::WillReach).await?;
        }
        self.retire().await?;
        Ok(before.map(|before| [vec![pid], before].concat()).unwrap_or_default())
    }

    /// Tells it that this process serves now.
    pub async fn succeed(&mut self) -> io::Result<()> {
        self.ask(&Ask::Serves).await
    }

    /// Tells it at once whom the host does not trust any more, and changed limits, as long as it is there.
    pub async fn keep_told(mut self, handover: Arc<Handover>) {
        let mut forwarding = handover.forwarding.subscribe();
        let mut told = None;
        loop {
            let now = Trusted::of(&forwarding.borrow_and_update());
            // Before the first pass of the reconcilers nothing is known of anybody.
            if (told.is_some() || !now.peers.is_empty()) && told.as_ref() != Some(&now) {
                if write(&mut self.0, &Ask::Trusts(now.clone())).await.is_err() {
                    return;
                }
                told = Some(now);
            }
            if forwarding.changed().await.is_err() {
                return;
            }
        }
    }

    async fn ask<T: DeserializeOwned>(&mut self, ask: &Ask) -> io::Result<T> {
        let answer = async {
            write(&mut self.0, ask).await?;
            read(&mut self.0).await
        };
        timeout(ANSWER_WITHIN, answer).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }
}

/// Connects to the agent that runs as process `pid`, with a first word.
fn connect(pid: u32, first: Option<&Ask>) -> io::Result<UnixStream> {
    let mut stream = StdStream::connect_addr(&name_of(pid)?)?;
    if let Some(first) = first {
        stream.write_all(&line_of(first)?)?;
    }
    stream.set_nonblocking(true)?;
    let stream = UnixStream::from_std(stream)?;
    // Any user may have taken the name.
    match stream.peer_cred()?.pid() {
        Some(found) if found.cast_unsigned() == pid => Ok(stream),
        _ => Err(io::Error::new(io::ErrorKind::PermissionDenied, "another process answers for the agent")),
    }
}

fn name_of(pid: u32) -> io::Result<UnixAddr> {
    UnixAddr::from_abstract_name(format!("{SOCKET_PREFIX}{pid}"))
}

/// The process IDs of the agents in this network namespace, retired ones included.
pub fn agent_processes() -> BTreeSet<u32> {
    let sockets = std::fs::read("/proc/net/unix").unwrap_or_default();
    let (sockets, prefix) = (String::from_utf8_lossy(&sockets), format!(" @{SOCKET_PREFIX}"));
    let named: BTreeSet<u32> = sockets.lines().filter_map(|line| line.split_once(&prefix)?.1.parse().ok()).collect();
    named.into_iter().filter(|pid| Other::reach(*pid).is_ok()).collect()
}

async fn read<T: DeserializeOwned>(stream: &mut BufStream<UnixStream>) -> io::Result<T> {
    let mut line = String::new();
    if stream.read_line(&mut line).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(serde_json::from_str(&line)?)
}

async fn write(stream: &mut BufStream<UnixStream>, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(&line_of(message)?).await?;
    stream.flush().await
}

fn line_of(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    Ok(line)
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::{
        model::{Rng, SigningKey, Transport, UnixTime, X25519Public},
        routing::{ForwardedService, PeerPath},
    };

    #[test]
    fn a_retired_agent_keeps_to_the_limits_of_the_present_though_earlier_releases_do_not_tell_them() {
        let (at, mut rng) = (UnixTime::from_secs(1), Rng::from_seed([1; 32]));
        let (peer, service) = (PeerId::mint(at, &mut rng), ServiceId::mint(at, &mut rng));
        let with_limit = |limit_mbps| {
            let forwarded = ForwardedService {
                source: peer,
                target: peer,
                other_targets: vec![],
                transport: Transport::Tcp,
                transparent: false,
                limit_mbps,
                mark: None,
                routes: vec![],
                whole_interface: false,
            };
            Forwarding::new(1, BTreeMap::new(), BTreeMap::from([(service, forwarded)]), &[])
        };
        let mut retired = with_limit(100);
        let mut hears = |told: serde_json::Value| {
            serde_json::from_value::<Trusted>(told).unwrap().restrict(&mut retired);
            retired.services[&service].limit_mbps
        };
        assert_eq!(hears(serde_json::to_value(Trusted::of(&with_limit(20))).unwrap()), 20);
        assert_eq!(hears(serde_json::json!({"peers": {}, "services": [service]})), 20);
        assert_eq!(hears(serde_json::to_value(Trusted::of(&with_limit(0))).unwrap()), 0);
    }

    #[tokio::test]
    async fn a_retired_agent_is_told_whom_the_host_trusts_though_that_is_known_later() {
        let (here, there) = UnixStream::pair().unwrap();
        let handover = Arc::new(Handover::default());
        tokio::spawn(Other(BufStream::new(here)).keep_told(handover.clone()));
        tokio::task::yield_now().await;
        let path = PeerPath {
            public_key: SigningKey::from_seed([1; 32]).public(),
            x25519_key: X25519Public([1; 32]),
            endpoints: vec![],
            data_ports: DataPorts::default(),
        };
        let peer = PeerId::mint(UnixTime::from_secs(1), &mut Rng::from_seed([1; 32]));
        let forwarding = Forwarding::new(1, BTreeMap::from([(peer, path)]), BTreeMap::new(), &[]);
        let trusted = Trusted::of(&forwarding);
        handover.forwarding.send_replace(Arc::new(forwarding));
        let told = read::<Ask>(&mut BufStream::new(there)).await.unwrap();
        assert!(matches!(told, Ask::Trusts(told) if told == trusted));
    }
}
