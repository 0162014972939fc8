//! Lets the newest process count and list the connections that old processes still carry after a reload.

use super::{
    client::Other,
    messages::{Counters, Listing, Request, ServiceCounters, read_message},
};
use arctic_core::model::{ServiceId, UsageByPeer, lock};
use arctic_host::env::{FlowFilter, ObservedFlow, Traffic};
use arctic_waits::WaitTimes;
use serde::de::DeserializeOwned;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    pin::pin,
    sync::Mutex,
    time::Duration,
};
use tokio::time::timeout;

/// A draining process that is silent for this long is left out, so that a hung one cannot hold up the API.
const SILENCE_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Draining(Mutex<Followed>);

#[derive(Default)]
struct Followed {
    /// The latest counters of each process that responds, by its process ID.
    latest: BTreeMap<u32, BTreeMap<ServiceId, ServiceCounters>>,
    /// The bytes and the waits since this process started. They stay when a draining process exits, so no counter falls.
    grown: BTreeMap<ServiceId, ServiceCounters>,
    untaken_wire: UsageByPeer,
}

impl Followed {
    fn update(&mut self, pid: u32, before: &Counters, now: &Counters) {
        for (id, now) in &now.services {
            let before = before.services.get(id).copied().unwrap_or_default();
            let sum = self.grown.entry(*id).or_default();
            sum.carried.bytes_to_target += now.carried.bytes_to_target.saturating_sub(before.carried.bytes_to_target);
            sum.carried.bytes_to_source += now.carried.bytes_to_source.saturating_sub(before.carried.bytes_to_source);
            sum.waits += now.waits.since(&before.waits);
        }
        for (peer, now) in &now.wire {
            *self.untaken_wire.entry(*peer).or_default() += *now - before.wire.get(peer).copied().unwrap_or_default();
        }
        self.latest.insert(pid, now.services.clone());
    }
}

impl Draining {
    /// Follows the counters of the process `pid` until it exits.
    pub(super) async fn follow(&self, pid: u32, mut process: Other) {
        if process.send(&Request::Follow).await.is_err() {
            return;
        }
        let mut before: Option<Counters> = None;
        loop {
            let mut next = pin!(read_message::<Counters>(&mut process.0));
            let received = match timeout(SILENCE_MAX, &mut next).await {
                Ok(received) => received,
                Err(_) => {
                    lock(&self.0).latest.remove(&pid);
                    next.await
                }
            };
            let Ok(now) = received else { break };

            // What the process carried before the first message is in the metrics that it served itself.
            lock(&self.0).update(pid, before.as_ref().unwrap_or(&now), &now);
            before = Some(now);
        }
        lock(&self.0).latest.remove(&pid);
    }

    pub(crate) fn add_traffic(&self, traffic: &mut Traffic) {
        let followed = lock(&self.0);
        for (id, grown) in &followed.grown {
            let sum = &mut traffic.entry(*id).or_default().carried;
            sum.bytes_to_target += grown.carried.bytes_to_target;
            sum.bytes_to_source += grown.carried.bytes_to_source;
        }
        for (id, now) in followed.latest.values().flatten().filter(|(_, now)| now.connections > 0) {
            let sum = traffic.entry(*id).or_default();
            sum.active += now.connections;
            sum.carried.bps_to_target += now.carried.bps_to_target;
            sum.carried.bps_to_source += now.carried.bps_to_source;
        }
    }

    pub(crate) fn add_waits(&self, waits: &mut BTreeMap<ServiceId, WaitTimes>) {
        for (id, grown) in &lock(&self.0).grown {
            *waits.entry(*id).or_default() += grown.waits;
        }
    }

    /// Returns what the draining processes have exchanged with each peer since the last call.
    pub(crate) fn take_wire(&self) -> UsageByPeer {
        std::mem::take(&mut lock(&self.0).untaken_wire)
    }

    pub(crate) async fn flows(&self, filter: &FlowFilter) -> Vec<Listing> {
        self.ask_each(&Request::Flows(*filter)).await
    }

    pub(crate) async fn observed_flows(&self, clients: BTreeSet<SocketAddr>) -> Vec<ObservedFlow> {
        self.ask_each::<Vec<ObservedFlow>>(&Request::Observed(clients)).await.concat()
    }

    /// Brings the files of the usage record up to date with what the draining processes have carried.
    pub async fn save_usage(&self) {
        self.ask_each::<()>(&Request::SaveUsage).await;
    }

    async fn ask_each<T: DeserializeOwned>(&self, request: &Request) -> Vec<T> {
        let pids = Vec::from_iter(lock(&self.0).latest.keys().copied());
        let mut responses = vec![];
        for pid in pids {
            let asking = async { Other::reach(pid)?.ask(request).await };
            match timeout(SILENCE_MAX, asking).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(response) => responses.push(response),
                Err(error) => tracing::debug!(pid, %error, "a draining process has not responded"),
            }
        }
        responses
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::handover::messages::write_message;
    use serde_json::json;
    use tokio::{io::BufStream, net::UnixStream};

    #[tokio::test]
    async fn only_the_growth_counts_and_it_outlasts_the_draining_process() {
        let (draining, service) = (Draining::default(), ServiceId::from_bytes([1; 16]));
        let (here, there) = UnixStream::pair().unwrap();
        let old_process = async {
            let mut stream = BufStream::new(there);
            assert!(matches!(read_message(&mut stream).await, Ok(Request::Follow)));
            for bytes in [5000, 5300, 5700] {
                // The next release must read these messages too.
                let carried =
                    json!({ "bytes_to_target": bytes, "bytes_to_source": 9, "bps_to_target": 8, "bps_to_source": 0 });
                let services = json!({ service.to_string(): { "carried": carried, "connections": 1, "waits": {} } });
                write_message(&mut stream, &json!({ "services": services, "wire": {} })).await.unwrap();
            }
        };
        tokio::join!(draining.follow(1, Other(BufStream::new(here))), old_process);

        let mut traffic = Traffic::new();
        draining.add_traffic(&mut traffic);
        let carried = arctic_host::env::Carried { bytes_to_target: 700, ..Default::default() };
        assert_eq!((traffic[&service].carried, traffic[&service].active), (carried, 0));
    }
}
