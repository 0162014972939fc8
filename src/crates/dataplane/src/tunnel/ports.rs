//! The IP tunnel's UDP sockets: the main one, and a spare one on a random port that exists only while it is of use.

use arctic_compat::iptun::{
    outbox::Envelope,
    paths::{Path, Port},
};
use arctic_linux::{datagram::Datagrams, sockets};
use std::{future::pending, io, time::Duration};
use tokio::time::Instant;

/// How long the spare port stays open without carrying a path. A search that goes on then gets a new port.
const SPARE_LIFETIME: Duration = Duration::from_secs(20);

pub(super) struct Ports<'a> {
    pub main: &'a Datagrams,
    /// The spare socket, and when it was opened or last carried a path.
    spare: Option<(Datagrams, Instant)>,
    mark: u32,
}

impl<'a> Ports<'a> {
    pub fn new(main: &'a Datagrams, mark: u32) -> Self {
        Self { main, spare: None, mark }
    }

    pub fn socket(&self, port: Port) -> Option<&Datagrams> {
        match port {
            Port::Main => Some(self.main),
            Port::Spare => self.spare.as_ref().map(|(socket, _)| socket),
        }
    }

    /// Waits until there may be a datagram to receive on either port.
    pub async fn readable(&self) -> io::Result<()> {
        let spare = async {
            match &self.spare {
                Some((socket, _)) => socket.readable().await,
                None => pending().await,
            }
        };
        tokio::select! {
            biased;
            ready = self.main.readable() => ready,
            ready = spare => ready,
        }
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
            (Port::Main, _) => self.main,
            (Port::Spare, Some((socket, _))) => socket,
            (Port::Spare, none) => {
                &none.insert((Datagrams::new(sockets::wan_datagrams(0, self.mark)?)?, Instant::now())).0
            }
        };
        socket.allow_fragments(may_fragment)?;
        socket.send_with_ecn(way, ecn as u8, datagrams, size).await
    }
}
