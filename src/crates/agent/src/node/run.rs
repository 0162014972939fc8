//! The life of a node: API and reconcilers from the start, everything else once it is a member of a cluster.

use super::{Node, PeerCall, RecoveryToken, events::News};
use crate::api::Api;
use arctic_cluster::license::State;
use serde_json::json;
use std::{net::SocketAddr, time::Duration};
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

/// How long drivers may take to end after a stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// For telling the peers of a stop, whoever of them is dead, and how many are told at once.
const LAST_WORDS_TIMEOUT: Duration = Duration::from_secs(1);
const LAST_WORDS_AT_ONCE_MAX: usize = 64;

/// Why a running node ends by itself.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error("API port {addr} cannot be bound: free it, or set API_PORT or API_BIND")]
    Bind { addr: SocketAddr, source: std::io::Error },
    #[error("a driver of the agent ended")]
    Driver(#[from] JoinError),
}

impl Node {
    /// Runs until `stop`. A defect that ends a driver ends the node: a supervisor starts it anew.
    pub async fn run(self, recovery: Option<RecoveryToken>, stop: CancellationToken) -> Result<(), RunError> {
        let addr = self.config().api_bind;
        let listener = self.env().net.listen(addr).await.map_err(|source| RunError::Bind { addr, source })?;
        let listener = self.listen_both_ways(listener);
        tracing::info!(%addr, version = arctic_core::model::VERSION, "agent started");
        self.tell([News::new("agent.started", json!({"version": arctic_core::model::VERSION}))]);

        // Before the API answers: the port is open from then on.
        let reserved = self.env().engines.reserve(self.config().data_ports, self.config().fwmark_mask.own());
        let mut drivers: JoinSet<Result<(), RunError>> = JoinSet::new();
        // Of its own, so that listeners hear of the stop before their streams end.
        let ending = CancellationToken::new();
        let (api, until) = (Api::new(self.clone(), recovery), ending.clone());
        drivers.spawn(async move {
            api.serve(listener, until).await;
            Ok(())
        });
        drivers.spawn(self.clone().live_as_member(ending.clone()));
        drivers.spawn(self.clone().drive_kernel(reserved, ending.clone()));

        let first = tokio::select! {
            biased;
            () = stop.cancelled() => None,
            () = self.inner.leaving.ended.cancelled() => None,
            () = self.inner.handover.asked.cancelled() => None,
            ended = drivers.join_next() => ended,
        };
        self.tell([News::new("agent.stopping", json!({"version": arctic_core::model::VERSION}))]);
        if stop.is_cancelled() {
            self.finish_deliveries().await;
        }
        ending.cancel();
        let outcome = first.map_or(Ok(()), |ended| ended?);
        let all_ended = async {
            // Another agent of this host takes over, or the peers hear that this one has left: neither is a stop.
            if stop.is_cancelled() {
                self.say_last_words().await;
            }
            while drivers.join_next().await.is_some() {}
        };
        if tokio::time::timeout(STOP_TIMEOUT, all_ended).await.is_err() {
            tracing::warn!("drivers did not end in {} s", STOP_TIMEOUT.as_secs());
        }
        tracing::info!("agent stopped");
        outcome
    }

    /// Tells the peers that this agent stops, as many as hear it in time: the others notice the silence.
    async fn say_last_words(&self) {
        if self.entitlement().is_some_and(|e| e.state == State::Suspended) {
            return;
        }
        let words = self.with_member(|member, now| member.gossip.last_words(now)).unwrap_or_default();
        let telling = async {
            let mut calls = JoinSet::new();
            for word in words {
                if calls.len() == LAST_WORDS_AT_ONCE_MAX {
                    calls.join_next().await;
                }
                let (node, call) = (self.clone(), PeerCall::post(word.request.op().path(), word.request.encode()));
                calls.spawn(async move { node.call_peer(word.to, &call, None).await });
            }
            while calls.join_next().await.is_some() {}
        };
        if tokio::time::timeout(LAST_WORDS_TIMEOUT, telling).await.is_err() {
            tracing::debug!("not every peer heard in time that this agent stops");
        }
    }

    /// A store that refuses ends none of the drivers: they try again.
    async fn live_as_member(self, stop: CancellationToken) -> Result<(), RunError> {
        let mut identity = self.inner.identity.subscribe();
        let is_new = identity.borrow().is_none();
        tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            known = identity.wait_for(Option::is_some) => drop(known),
        }
        let mut drivers = JoinSet::new();
        drivers.spawn(self.clone().drive_gossip(stop.clone()));
        drivers.spawn(self.clone().drive_lock(stop.clone()));
        drivers.spawn(self.clone().drive_events(is_new, stop.clone()));
        drivers.spawn(self.clone().drive_confirm(stop.clone()));
        drivers.spawn(self.clone().drive_license(stop.clone()));
        drivers.spawn(self.clone().drive_store(stop.clone()));
        drivers.spawn(self.clone().drive_vouchers(stop.clone()));
        drivers.spawn(self.clone().drive_reverse(stop.clone()));
        if self.config().advertise_endpoints.is_empty() {
            drivers.spawn(self.clone().drive_addresses(stop.clone()));
        }
        let mut outcome = Ok(());
        while let Some(ended) = drivers.join_next().await {
            if outcome.is_ok() {
                outcome = ended.map_err(RunError::from);
            }
            stop.cancel();
        }
        outcome
    }
}
