//! Adjusts TCP connections to what is known about the path to their peer.

use super::{
    duplication::Duplication,
    pacing::{Pace, Pacing},
    stream::TlsStream,
};
use arctic_core::{model::PeerId, routing::Forwarding};
use arctic_linux::Duplicator;
use tokio::net::TcpStream;

pub(crate) struct Tuning {
    pacing: Pacing,
    duplication: Duplication,
}

impl Tuning {
    /// Creates the state for tuning TCP connections between peers. `repeater` is the kernel facility that sends small
    /// segments twice; without it, no segments are duplicated.
    pub fn new(repeater: Option<Duplicator>) -> Self {
        Self { pacing: Pacing::default(), duplication: Duplication::new(repeater) }
    }

    /// Drops the pacing state and loss statistics of peers that were removed.
    pub fn prune(&self, forwarding: &Forwarding) {
        self.pacing.prune(forwarding);
        self.duplication.prune(forwarding);
    }

    /// Turns the duplication of small TCP segments on a connection on or off, depending on whether its path loses
    /// packets. Call this before a handshake and before each stream.
    pub fn prepare(&self, peer: PeerId, tcp: &TcpStream) {
        self.duplication.apply(peer, tcp);
    }

    /// Paces the stream together with the other bulk flows to the peer.
    pub fn pace(&self, peer: PeerId, stream: &TlsStream) -> Pace {
        self.pacing.begin(peer, stream.tcp().clone(), stream.restart().clone())
    }

    /// Adds the lost TCP segments of a stream that has ended to the loss statistics of its path.
    pub fn record_losses(&self, peer: PeerId, stream: &mut TlsStream) {
        self.duplication.record(peer, &stream.take_segments());
    }
}
