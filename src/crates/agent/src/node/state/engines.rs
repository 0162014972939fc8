//! Access to the data plane. After a reload the engines outlive the node, so this holds no reference to it.

use crate::reconcile::Publisher;
use arctic_core::model::{PeerId, Transport, lock};
use arctic_host::env::{Choice, Dialled, FlowFilter, Flows, Questions, RunningEngines, Traffic};
use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
};

#[derive(Default)]
pub struct EngineHandle {
    /// The forwarding table that the engines read. After a reload the new process keeps restricting it.
    pub forwarding: Publisher,
    questions: Mutex<Option<Arc<dyn Questions>>>,
    /// Engines that have released their ports and still carry connections.
    retired: Mutex<Option<Box<dyn RunningEngines>>>,
}

impl EngineHandle {
    pub fn set_started(&self, engines: &dyn RunningEngines) {
        *lock(&self.questions) = engines.questions();
    }

    pub fn keep_retired(&self, engines: Box<dyn RunningEngines>) {
        *lock(&self.retired) = Some(engines);
    }

    pub fn take_retired(&self) -> Option<Box<dyn RunningEngines>> {
        lock(&self.retired).take()
    }

    /// Absent until the engines have started, and with simulated engines.
    pub fn questions(&self) -> Option<Arc<dyn Questions>> {
        lock(&self.questions).clone()
    }

    /// What the engines have carried for each service since they started.
    pub fn traffic(&self) -> Traffic {
        self.questions().map(|engines| engines.traffic()).unwrap_or_default()
    }

    /// The flows through this agent, including those that were refused.
    pub fn flows(&self, filter: &FlowFilter) -> Flows {
        self.questions().map(|engines| engines.flows(filter)).unwrap_or_default()
    }

    /// The address at which each transport has reached the peer.
    pub fn arrivals_of(&self, peer: PeerId) -> Vec<(Transport, SocketAddr)> {
        self.questions().map(|engines| engines.arrivals(peer)).unwrap_or_default()
    }

    /// The transport that `auto` selects for new flows to the target, and the reason.
    pub fn choice_for(&self, target: PeerId) -> Option<Choice> {
        self.questions()?.choice(target)
    }

    /// Opens and closes a connection as `client` would. Returns `None` if no route matches it.
    pub async fn dial_as_client(&self, client: SocketAddr, dest: SocketAddr) -> Option<Dialled> {
        self.questions()?.dial(client, dest).await
    }
}
