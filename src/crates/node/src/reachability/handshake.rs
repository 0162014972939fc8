//! The reverse connection of a handshake (cluster.md §4). The responder sends its callback on it if it cannot dial the
//! initiator.

use super::{
    Reachability,
    peer_client::{Connection, PeerRequest, RequestError},
    switched::Switched,
};
use arctic_cluster::handshake::{Reason, Refusal};
use arctic_core::{
    model::{Refused, lock},
    wire::{
        detour::{HANDSHAKE_REVERSE_PATH, HandshakeReverse, READY},
        handshake::SessionId,
    },
};
use arctic_host::env::BoxStream;
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{io::AsyncWriteExt, sync::watch, time::timeout};

/// How long the responder waits for the initiator to offer a connection, which it does while it asks for the callback.
const OFFER_TIMEOUT: Duration = Duration::from_millis(300);
/// How long the initiator keeps its connection for the responder's callback.
const USE_TIMEOUT: Duration = Duration::from_secs(5);

/// The connections that the initiators of running handshakes have offered, each as soon as it is ready.
#[derive(Default)]
pub(crate) struct CallBacks {
    offered: Mutex<Vec<(SessionId, Option<BoxStream>)>>,
    changed: watch::Sender<()>,
}

impl CallBacks {
    async fn until<T>(&self, find: impl Fn(&mut Vec<(SessionId, Option<BoxStream>)>) -> Option<T>) -> T {
        let mut changed = self.changed.subscribe();
        loop {
            if let Some(found) = find(&mut lock(&self.offered)) {
                return found;
            }
            changed.changed().await.expect("the table holds the sender");
        }
    }
}

impl Reachability {
    /// Handles `POST /v1/handshake/reverse`. `is_open` says whether a handshake is still running.
    pub fn hold_call_back(
        self: &Arc<Self>,
        session: SessionId,
        switched: Switched,
        is_open: impl Fn(&SessionId) -> bool,
    ) -> Result<(), Refused> {
        if !is_open(&session) {
            return Err(Refusal::from(Reason::SessionExpired).into());
        }
        let mut offered = lock(&self.call_backs.offered);
        offered.retain(|(of, _)| *of != session && is_open(of));
        offered.push((session, None));
        self.call_backs.changed.send_replace(());
        let this = self.clone();
        tokio::spawn(async move {
            let opened = switched.ready().await;
            let mut offered = lock(&this.call_backs.offered);
            match (opened, offered.iter().position(|(of, _)| *of == session)) {
                (Ok(stream), Some(at)) => offered[at].1 = Some(stream),
                (_, Some(at)) => drop(offered.remove(at)),
                _ => {}
            }
            this.call_backs.changed.send_replace(());
        });
        Ok(())
    }

    /// Takes the connection that the initiator of a handshake has offered, or is about to offer.
    pub(crate) async fn take_call_back(&self, session: SessionId) -> Option<Connection> {
        let is_offered = self.call_backs.until(|offered| offered.iter().any(|(of, _)| *of == session).then_some(()));
        timeout(OFFER_TIMEOUT, is_offered).await.ok()?;
        let ready = self.call_backs.until(|offered| match offered.iter_mut().find(|(of, _)| *of == session) {
            Some((_, stream)) => stream.take().map(Some),
            None => Some(None),
        });
        ready.await.map(Connection::to_caller)
    }

    /// Offers the responder of a handshake a connection on which to send its callback to this agent.
    pub(crate) async fn offer_call_back(&self, connection: Connection, session: SessionId) -> Result<(), RequestError> {
        let body = serde_json::to_vec(&HandshakeReverse { session }).expect("a session number serializes");
        let mut stream = self.client.switch(None, connection, &PeerRequest::post(HANDSHAKE_REVERSE_PATH, body)).await?;
        stream.write_all(&[READY]).await.map_err(RequestError::Io)?;
        self.serve_dialled(stream, USE_TIMEOUT).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{ScriptedNet, agent, identity, node_on};
    use arctic_cluster::handshake::{PendingReverse, REVERSE_BUDGET};
    use arctic_core::model::Endpoint;
    use arctic_host::env::BoxFuture;
    use serde_json::from_value;
    use std::io;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn a_call_back_that_is_under_way_outlives_those_to_endpoints() {
        let refused = |_: &Endpoint| {
            Box::pin(async {
                sleep(REVERSE_BUDGET / 2 + Duration::from_millis(200)).await;
                Err(io::ErrorKind::ConnectionRefused.into())
            }) as BoxFuture<_>
        };
        let (node, _dir) = node_on(ScriptedNet(refused)).await;
        let (identity, endpoint) = (identity(2), "10.0.0.2".parse::<Endpoint>().unwrap());
        let pending = PendingReverse {
            session: SessionId([1; 16]),
            peer_id: from_value(identity["peer_id"].clone()).unwrap(),
            public_key: from_value(identity["public_key"].clone()).unwrap(),
            endpoints: vec![endpoint.clone()],
            seen_at: endpoint,
        };
        let opened = agent(&identity, Duration::from_millis(600));
        lock(&node.inner.reachability.call_backs.offered).push((pending.session, Some(opened)));
        let (answer, by_reverse) = node.inner.cluster.handshakes.call_back(&pending).await;
        assert!(by_reverse && pending.is_decided_by(&answer), "{answer:?}");
    }
}
