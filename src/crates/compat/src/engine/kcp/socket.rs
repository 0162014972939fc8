//! The UDP sockets of the kcp transport, which send and receive datagrams in batches.

use super::shared::Shared;
use crate::{
    engine::context::{BATCH_MAX, Context},
    kcp::connection::NetworkPath,
    traversal::wire::Kind,
};
use arctic_linux::datagram::{Buffers, Datagrams};
use arctic_transport::{
    Way,
    packet::{BASE_MTU_BYTES, COMMON_MTU_BYTES},
};
use std::{io, sync::Arc};

pub(super) struct Socket {
    pub own: Datagrams,
    /// Whether datagrams may also leave from the IP tunnel's port, which ends with a reload.
    pub has_tunnel_port: bool,
    context: Arc<Context>,
    pub buffers: Buffers,
    out: Vec<u8>,
    pub parts: Vec<(NetworkPath, usize)>,
}

impl Socket {
    pub fn new(own: Datagrams, context: Arc<Context>) -> Self {
        Self { own, has_tunnel_port: true, context, buffers: Buffers::default(), out: vec![], parts: vec![] }
    }

    /// Sets whether arriving kcp datagrams wake the task that reads the sockets, and returns whether they now do. If
    /// not, that task must poll on a timer.
    pub fn watch(&mut self, watches: bool) -> bool {
        self.own.watch(watches).is_ok() && watches
    }

    /// Receives a batch of datagrams on kcp's own port, and returns whether any was waiting.
    pub fn receive(&mut self) -> bool {
        let received = self.own.receive(&mut self.buffers);
        // An error concerns an earlier datagram, as ICMP's port unreachable does.
        if let Some(e) = received.as_ref().err().filter(|e| e.kind() != io::ErrorKind::WouldBlock) {
            tracing::trace!("cannot receive kcp datagrams: {e}");
        }
        received.is_ok()
    }

    fn is_on_tunnel_port(&self, path: &NetworkPath) -> bool {
        path.local.is_some_and(|local| local.port() == self.context.ports.iptun)
    }

    /// Collects the next outgoing datagrams from the kcp state machine, and returns whether there are any.
    pub fn fill(&mut self, shared: &Shared) -> bool {
        self.out.clear();
        self.parts.clear();
        let now = shared.now();
        shared.run_as_driver(|state| {
            while self.parts.len() < BATCH_MAX {
                let before = self.out.len();
                if let Some((path, datagram)) = state.others.leaving.pop_front() {
                    self.out.extend_from_slice(&datagram);
                    self.parts.push((path, datagram.len()));
                    continue;
                }
                let Some(path) = state.endpoint.poll_transmit(now, &mut self.out) else { break };
                if !self.has_tunnel_port && self.is_on_tunnel_port(&path) {
                    state.others.send(path, &self.out[before..]);
                    self.out.truncate(before);
                    continue;
                }
                self.parts.push((path, self.out.len() - before));
            }
        });
        !self.parts.is_empty()
    }

    /// Sends the collected datagrams, with one system call for each run of the same size and path. Datagrams that the
    /// kernel rejects count as packet loss.
    pub async fn flush(&self) {
        let (mut at, mut parts) = (0, self.parts.as_slice());
        while let Some(&(path, size)) = parts.first() {
            let batch = self.own.train_max();
            let mut count = parts.iter().take_while(|part| **part == (path, size)).count().min(batch);
            let mut bytes = count * size;
            // The last datagram of a batch may be shorter. An MTU probe is sent alone, because it may be rejected.
            if let Some(&(other, shorter)) = parts.get(count)
                && other == path
                && shorter < size
                && (2..batch).contains(&count)
            {
                count += 1;
                bytes += shorter;
            }
            self.send(path, size, &self.out[at..at + bytes]).await;
            at += bytes;
            parts = &parts[count..];
        }
    }

    async fn send(&self, path: NetworkPath, size: usize, contents: &[u8]) {
        let way = Way { remote: path.remote, local: path.local.map(|local| local.ip()) };
        // A fragmented MTU probe would wrongly succeed on a path with a smaller MTU. Short datagrams fit regardless.
        // A relayed datagram may come from a peer that does not probe.
        let fragmented_max = if Kind::of(contents).is_some() { COMMON_MTU_BYTES } else { BASE_MTU_BYTES };
        let may_fragment = size <= fragmented_max;
        let sent = async {
            if self.is_on_tunnel_port(&path) {
                return self.context.send_on_tunnel_port(way, contents, size, may_fragment);
            }
            if size > BASE_MTU_BYTES / 2 {
                self.own.allow_fragments(may_fragment)?;
            }
            self.own.send(way, contents, size).await
        };
        if let Err(e) = sent.await {
            tracing::trace!("some kcp datagrams to {} could not be sent: {e}", path.remote);
        }
    }
}
