//! The IP tunnel's UDP ports: the data plane's, and a random spare one that exists only while it is of use.

use crate::{
    engine::context::Context,
    iptun::{
        outbox::Envelope,
        paths::{Path, Port},
    },
};
use arctic_linux::datagram::{Buffers, Datagrams};
use std::{future::pending, io, sync::Arc, time::Duration};
use tokio::time::Instant;

/// How long the spare port stays open without carrying a path. A search that goes on then gets a new port.
const SPARE_LIFETIME: Duration = Duration::from_secs(20);

pub(super) struct Ports {
    context: Arc<Context>,
    /// The spare socket, and when it was opened or last carried a path.
    spare: Option<(Datagrams, Instant)>,
    buffers: Option<Buffers>,
}

impl Ports {
    pub fn new(context: Arc<Context>) -> Self {
        Self { context, spare: None, buffers: None }
    }

    /// Waits until there may be a datagram to receive on the spare port.
    pub async fn readable(&self) {
        match &self.spare {
            Some((socket, _)) if socket.readable().await.is_ok() => {}
            _ => pending().await,
        }
    }

    /// Receives a batch of datagrams on the spare port.
    pub fn receive(&mut self) -> Option<&mut Buffers> {
        let ((socket, _), buffers) = (self.spare.as_ref()?, self.buffers.get_or_insert_default());
        // An error concerns an earlier datagram, as ICMP's port unreachable does.
        socket.receive(buffers).is_ok().then_some(buffers)
    }

    /// Closes the spare port if it has not carried a path for a while. `is_used` says whether it does now.
    pub fn expire_spare(&mut self, is_used: bool) {
        self.spare.iter_mut().filter(|_| is_used).for_each(|(_, used_at)| *used_at = Instant::now());
        self.spare.take_if(|(_, used_at)| used_at.elapsed() >= SPARE_LIFETIME);
    }

    /// Sends a batch of datagrams of `size` bytes each, and opens the spare port if they need it.
    pub async fn send(&mut self, envelope: Envelope, datagrams: &[u8], size: usize) -> io::Result<()> {
        let Envelope { path: Path { way, port }, ecn, may_fragment } = envelope;
        let socket = match (port, &mut self.spare) {
            (Port::Main, _) => return self.context.send_on_tunnel_port(way, datagrams, size, may_fragment),
            (Port::Spare, Some((socket, _))) => socket,
            (Port::Spare, none) => &none.insert((self.context.open_random_port()?, Instant::now())).0,
        };
        socket.allow_fragments(may_fragment)?;
        socket.send_with_ecn(way, ecn as u8, datagrams, size).await
    }
}
