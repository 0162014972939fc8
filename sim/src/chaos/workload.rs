//! A simulated operator who keeps changing the cluster while faults are active.

use super::{
    errands::Licenses,
    inspection::services_at,
    memory::{Memory, Presence, WriteOutcome},
};
use crate::{AgentResponse, Operator};
use arctic_core::model::Rng;
use hyper::Method;
use serde_json::{Value, json};
use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

/// The most services that the simulated operator tries to create in one run. It stays below the license's limit of 100.
const SERVICES_MAX: usize = 40;

/// The state of the simulated operator: the hosts that it manages, and its record of the writes that it has sent to
/// them.
pub(super) struct Workload {
    pub op: Operator,
    pub rng: Rng,
    pub hosts: Vec<String>,
    pub peer_ids: BTreeMap<String, String>,
    pub license: Value,
    pub licenses: Licenses,
    pub memory: Rc<RefCell<Memory>>,
    /// The host that the operator removes during the run, and may readmit.
    pub leaving_host: Option<String>,
    /// The host that may lose its database.
    pub data_loss_host: String,
    pub ends_at: Duration,
}

impl Workload {
    pub(crate) async fn run(mut self) {
        let started = turmoil::elapsed();
        let (leaves_at, returns_at) = (self.moment(started, 30, 60), self.moment(started, 65, 90));
        let returns = self.rng.below(2) == 0;
        let (mut left, mut came_back) = (self.leaving_host.is_none(), self.leaving_host.is_none() || !returns);
        while turmoil::elapsed() < started + self.ends_at {
            let pause = Duration::from_millis(50 + self.rng.below(800));
            tokio::time::sleep(pause).await;
            self.bootstrap_the_wiped().await;
            self.see_who_caught_up().await;
            self.run_an_errand().await;
            if !left && turmoil::elapsed() >= leaves_at {
                left = self.remove_leaver().await;
            } else if left && !came_back && turmoil::elapsed() >= returns_at {
                came_back = self.readmit_leaver().await;
            } else {
                self.one_write().await;
            }
        }
    }

    /// Draws a random time between `from` and `to` percent of the period in which faults are injected.
    fn moment(&mut self, started: Duration, from: u64, to: u64) -> Duration {
        let percent = from + self.rng.below(to - from);
        started + self.ends_at * u32::try_from(percent).unwrap_or(100) / 100
    }

    async fn one_write(&mut self) {
        match self.rng.below(17) {
            0..=5 => self.create().await,
            6..=11 => self.add_route().await,
            12..=13 => self.delete_route().await,
            14..=15 => self.delete_service().await,
            _ => self.observe().await,
        }
    }

    fn pick<T: Clone>(&mut self, from: &[T]) -> Option<T> {
        let at = self.rng.below(from.len() as u64) as usize;
        from.get(at).cloned()
    }

    /// Picks a host for the operator's next API request: a cluster member whose database is not known to be out of
    /// date.
    fn called(&mut self) -> Option<String> {
        let memory = self.memory.borrow();
        let usable = |h: &&String| memory.is_member(h) == Some(true) && !memory.recovering.contains(*h);
        let usable: Vec<String> = self.hosts.iter().filter(usable).cloned().collect();
        drop(memory);
        self.pick(&usable)
    }

    async fn send(&self, host: &str, method: Method, path: &str, body: Option<Value>) -> (WriteOutcome, AgentResponse) {
        let losses = self.memory.borrow().losses;
        self.memory.borrow_mut().in_flight = Some(host.to_owned());
        let response = match (method, body) {
            (Method::POST, Some(body)) => self.op.post(host, path, body).await,
            _ => self.op.delete(host, path).await,
        };
        self.memory.borrow_mut().in_flight = None;
        let mut outcome = outcome_of(&response);
        if outcome == WriteOutcome::Acknowledged && losses != self.memory.borrow().losses {
            // A host lost data while the request was in flight, so the write may be gone despite the acknowledgement.
            outcome = WriteOutcome::Unknown;
        }
        crate::record(format_args!("operator {host}{path} {} {outcome:?}", response.status));
        (outcome, response)
    }

    async fn create(&mut self) {
        if self.memory.borrow().services.len() >= SERVICES_MAX {
            return;
        }
        let (Some(called), Some(source), Some(target)) = (self.called(), self.called(), self.called()) else { return };
        if source == target {
            return;
        }
        let name = format!("s{}", self.memory.borrow_mut().next_number());
        let body =
            json!({"name": name, "source_peer_id": self.peer_ids[&source], "target_peer_id": self.peer_ids[&target]});
        let (outcome, response) = self.send(&called, Method::POST, "/v1/services", Some(body)).await;
        let id = response.body["id"].as_str().map(str::to_owned).filter(|_| outcome == WriteOutcome::Acknowledged);
        self.memory.borrow_mut().created(name, source, target, id, outcome);
    }

    /// Picks a random existing service for the operator to change. Returns the service's name, its API path, and a host
    /// to send the request to.
    fn service(&mut self) -> Option<(String, String, String)> {
        let memory = self.memory.borrow();
        let writable = |host: &String| memory.is_member(host) == Some(true) && !memory.recovering.contains(host);
        let there: Vec<(String, String)> = memory
            .services
            .iter()
            .filter(|(_, s)| s.presence == Presence::Must && writable(&s.source))
            .filter_map(|(name, s)| Some((name.clone(), format!("/v1/services/{}", s.id.as_ref()?))))
            .collect();
        drop(memory);
        let (name, path) = self.pick(&there)?;
        Some((name, path, self.called()?))
    }

    async fn add_route(&mut self) {
        let Some((name, path, called)) = self.service() else { return };
        let number = self.memory.borrow_mut().next_number();
        let dest = format!("10.{}.{}.0/24", number / 256, number % 256);
        let body = json!({"routes": [{"dest_cidr": dest}]});
        let (outcome, response) = self.send(&called, Method::POST, &format!("{path}/routes"), Some(body)).await;
        let id = response.body["route_ids"][0].as_u64();
        self.memory.borrow_mut().route_added(&name, dest, id, outcome);
    }

    async fn delete_route(&mut self) {
        let Some((name, path, called)) = self.service() else { return };
        let there: Vec<(String, u64)> = self.memory.borrow().services[&name]
            .routes
            .iter()
            .filter(|(_, r)| r.presence == Presence::Must)
            .filter_map(|(dest, r)| Some((dest.clone(), r.id?)))
            .collect();
        let Some((dest, id)) = self.pick(&there) else { return };
        let (outcome, _) = self.send(&called, Method::DELETE, &format!("{path}/routes/{id}"), None).await;
        self.memory.borrow_mut().route_deleted(&name, &dest, outcome);
    }

    async fn delete_service(&mut self) {
        let Some((name, path, called)) = self.service() else { return };
        let (outcome, _) = self.send(&called, Method::DELETE, &path, None).await;
        self.memory.borrow_mut().deleted(&name, outcome);
    }

    /// Reads a random host's status and services. If the host is a service's source peer, its list shows whether writes
    /// to that service that got no response took effect. A suspended license in the status violates invariant L3,
    /// because a wrong wall clock alone must never suspend a license.
    async fn observe(&mut self) {
        let Some(called) = self.called() else { return };
        let response = self.op.get(&called, "/v1/cluster/status").await;
        if response.body["license_state"] == "suspended" {
            self.memory.borrow_mut().seen.push(format!("L3 {called} is suspended"));
        }
        if called != self.data_loss_host
            && let Some(services) = services_at(&self.op, &called).await
        {
            self.memory.borrow_mut().seen_at(&called, &services);
        }
    }

    async fn remove_leaver(&mut self) -> bool {
        let (Some(leaving_host), Some(called)) = (self.leaving_host.clone(), self.called()) else { return true };
        if leaving_host == called {
            return false;
        }
        let path = format!("/v1/peers/{}", self.peer_ids[&leaving_host]);
        let (outcome, _) = self.send(&called, Method::DELETE, &path, None).await;
        self.memory.borrow_mut().peer_removed(&leaving_host, outcome);
        outcome != WriteOutcome::Refused
    }

    async fn readmit_leaver(&mut self) -> bool {
        let (Some(leaving_host), Some(called)) = (self.leaving_host.clone(), self.called()) else { return true };
        let (outcome, added) = self.send(&called, Method::POST, "/v1/peers", Some(endpoint_of(&leaving_host))).await;
        // A fault can lead the host's name to another host, which is then added instead.
        if added.body["id"].as_str().is_some_and(|id| id != self.peer_ids[&leaving_host]) {
            return false;
        }
        self.memory.borrow_mut().peer_readmitted(&leaving_host, outcome);
        true
    }

    async fn bootstrap_the_wiped(&self) {
        let waiting: Vec<String> = self.memory.borrow().to_bootstrap.iter().cloned().collect();
        for host in waiting {
            if self.op.try_bootstrap(&host, &self.license).await {
                crate::record(format_args!("operator bootstrapped {host} again"));
                self.memory.borrow_mut().to_bootstrap.remove(&host);
            }
        }
    }

    async fn see_who_caught_up(&self) {
        let waiting: Vec<String> = self.memory.borrow().recovering.iter().cloned().collect();
        for host in waiting {
            let response = self.op.get(&host, "/v1/cluster/status").await;
            let others = response.body["peers"].as_array().map_or(0, |all| {
                all.iter().filter(|p| p["status"] == "healthy" && !p["registries"]["services"].is_null()).count()
            });
            if response.status == 200 && response.body["converged"] == true && others > 0 {
                self.memory.borrow_mut().recovering.remove(&host);
            }
        }
    }
}

pub(super) fn endpoint_of(host: &str) -> Value {
    json!({"endpoints": [format!("{host}:8080")]})
}

/// Classifies the response to an API write request by whether the write took effect. The outcome is unknown after no
/// response, a 5xx status, a failed handshake, or a forwarded request to which the owning peer did not respond, because
/// an agent may have acted in each case.
pub(super) fn outcome_of(response: &AgentResponse) -> WriteOutcome {
    let may_be_done = match response.body["code"].as_str() {
        Some("PEER_UNREACHABLE") => response.body["details"]["sent"] != false,
        Some("HANDSHAKE_FAILED") => true,
        _ => false,
    };
    match response.status {
        200..300 => WriteOutcome::Acknowledged,
        0 | 500.. => WriteOutcome::Unknown,
        _ if may_be_done => WriteOutcome::Unknown,
        _ => WriteOutcome::Refused,
    }
}
