//! The client for an agent's control socket, the local Unix socket through which the new process of a reload and CLI
//! commands reach a running agent.

use super::messages::{Request, SOCKET_PREFIX, State, line_of, read_message, socket_of, write_message};
use arctic_host::{env::BoxStream, system::is_root_or_own_user};
use serde::de::DeserializeOwned;
use std::{
    collections::BTreeSet,
    io::{self, Write},
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt, BufStream},
    net::UnixStream,
    time::timeout,
};

/// The timeout for a response on an agent's local control socket.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

/// A connection to another agent process on this host.
pub struct Other(pub(super) BufStream<UnixStream>);

impl Other {
    /// Connects to the control socket of the agent that runs as process `pid`.
    pub fn reach(pid: u32) -> io::Result<Self> {
        Ok(Self(BufStream::new(connect(pid, None)?)))
    }

    /// Connects to the engines of an old agent process that is draining after a reload.
    pub(super) fn reach_engines(pid: u32) -> io::Result<BoxStream> {
        Ok(Box::new(connect(pid, Some(&Request::Reach))?))
    }

    /// Returns whether the process at the other end of the control socket runs as root or as the same user as this
    /// process. The check is needed because any user can open a control socket and pose as an agent.
    pub fn is_of_root_or_own_user(&self) -> bool {
        self.0.get_ref().peer_cred().is_ok_and(|other| is_root_or_own_user(other.uid()))
    }

    pub async fn state(&mut self) -> io::Result<State> {
        self.ask(&Request::State).await
    }

    /// Asks the running agent to hand over for a reload, and returns once that agent has released its ports, its data
    /// directory and its control of the kernel state. It has no timeout, because the request cannot be taken back.
    pub async fn retire(&mut self) -> io::Result<()> {
        if self.state().await?.needs_keep_routing_lock {
            self.ask::<()>(&Request::KeepRoutingLock).await?;
        }
        self.send(&Request::Retire).await?;
        read_message(&mut self.0).await
    }

    /// Waits until the agent process at the other end of the control socket has exited.
    pub(super) async fn exited(mut self) {
        // An agent sends nothing unless it is asked, so this returns when the connection closes.
        let _ = self.0.fill_buf().await;
    }

    /// Sends a request that has no response to another agent process over its control socket.
    pub(super) async fn send(&mut self, request: &Request) -> io::Result<()> {
        write_message(&mut self.0, request).await
    }

    pub(super) async fn ask<T: DeserializeOwned>(&mut self, request: &Request) -> io::Result<T> {
        let answer = async {
            self.send(request).await?;
            read_message(&mut self.0).await
        };
        timeout(ANSWER_TIMEOUT, answer).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }
}

/// Connects to the control socket of the agent that runs as process `pid`, and sends the request `first` if it is
/// given.
fn connect(pid: u32, first: Option<&Request>) -> io::Result<UnixStream> {
    let mut stream = std::os::unix::net::UnixStream::connect_addr(&socket_of(pid)?)?;
    if let Some(first) = first {
        stream.write_all(&line_of(first)?)?;
    }
    stream.set_nonblocking(true)?;
    let stream = UnixStream::from_std(stream)?;
    // Any user may have bound the socket name, so check which process is listening.
    match stream.peer_cred()?.pid() {
        Some(found) if found.cast_unsigned() == pid => Ok(stream),
        _ => Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "the agent's control socket belongs to another process",
        )),
    }
}

/// Returns the process IDs of the agents in this network namespace, including those that are draining.
pub fn agent_processes() -> BTreeSet<u32> {
    let sockets = std::fs::read("/proc/net/unix").unwrap_or_default();
    let (sockets, prefix) = (String::from_utf8_lossy(&sockets), format!(" @{SOCKET_PREFIX}"));
    let named: BTreeSet<u32> = sockets.lines().filter_map(|line| line.split_once(&prefix)?.1.parse().ok()).collect();
    named.into_iter().filter(|pid| Other::reach(*pid).is_ok()).collect()
}
