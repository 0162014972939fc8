//! The control plane's ways to reach released peers.
//!
//! | Module | Job | Needed by |
//! |---|---|---|
//! | `calls` | Finds a connection for each signed request in plain HTTP. | 0.1.0 |
//! | `reverse` | Keeps and holds spare reverse connections. | 0.1.0 |
//! | `monitor` | Watches a target with `GET /livez`. | 0.1.0 |
//! | `bridges` | Carries datagrams over TCP, by way of a loopback socket. | 0.1.0 and 0.2.0 |

pub mod bridges;
pub mod calls;
pub mod monitor;
pub mod reverse;

use arctic_cluster::membership::{Detour, Reached};
use arctic_core::{
    model::{Endpoint, Mono, PeerId},
    wire::detour::DatagramPort,
};
use arctic_host::env::BoxStream;
use std::{
    io,
    sync::{Arc, MutexGuard},
    time::Duration,
};

/// The state that an agent keeps for its released peers.
#[derive(Default)]
pub struct Control {
    pub reverse: reverse::Reverse,
    bridges: bridges::Bridges,
}

/// What this module needs of the agent that it runs in.
pub trait Agent: Send + Sync + 'static {
    fn control(&self) -> &Control;
    fn now(&self) -> Mono;
    fn reached(&self) -> MutexGuard<'_, Reached>;
    /// Returns the peer's endpoints in the order in which to try them.
    fn endpoints(&self, peer: PeerId) -> Vec<Endpoint>;
    fn is_trusted(&self, peer: PeerId) -> bool;
    fn is_healthy(&self, peer: PeerId) -> bool;
    fn has_link(&self, peer: PeerId) -> bool;
    fn dial_endpoint(&self, endpoint: &Endpoint) -> impl Future<Output = io::Result<BoxStream>> + Send;
    /// Connects over a reverse connection or via a relay.
    fn dial_around(self: &Arc<Self>, peer: PeerId) -> impl Future<Output = io::Result<(BoxStream, Detour)>> + Send;
    /// Opens a spare reverse connection, and returns whether the peer used it in time.
    fn open_reverse(&self, peer: PeerId, within: Duration) -> impl Future<Output = io::Result<bool>> + Send;
    /// Opens a connection that the peer joins to one of its engines.
    fn open_datagrams(
        self: Arc<Self>,
        peer: PeerId,
        port: DatagramPort,
    ) -> impl Future<Output = io::Result<BoxStream>> + Send;
    /// Waits until the peer's link has replaced its channel, without keeping the agent alive.
    fn channel_replaced(self: Arc<Self>, peer: PeerId) -> impl Future<Output = ()> + Send;
}
