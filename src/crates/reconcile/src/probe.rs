//! Probes the network before a service interface uses its addresses. One task per service checks whether another device
//! already has an address (RFC 5227 §2.1, RFC 4862 §5.4), and whether the network delivers frames to a second MAC
//! address on the parent interface.

use arctic_core::model::ServiceId;
use arctic_host::kernel::{Kernel, KernelError, Mac};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::watch,
    task::{JoinHandle, JoinSet},
    time::sleep,
};

/// The delay before probing again after an address conflict was found.
const REPROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The delay before probing again after an address conflict probe could not be sent.
const RETRY: Duration = Duration::from_secs(1);

/// The addresses and the gateway to probe for one service interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProbeRequest {
    /// The name of the service's interface.
    pub interface: String,
    pub parent: String,
    pub addresses: BTreeSet<IpAddr>,
    /// The host's default gateway, if it is reached via the parent interface.
    pub gateway: Option<IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ProbeResult {
    pub free: BTreeSet<IpAddr>,
    pub held: BTreeMap<IpAddr, Mac>,
    /// The gateway's address if the gateway responds to the parent interface but not to the service's interface, which
    /// suggests that the network allows only one MAC address.
    pub one_mac: Option<IpAddr>,
    /// The error that prevented the address conflict probe.
    pub failure: Option<KernelError>,
}

pub(crate) type ProbeResults = BTreeMap<ServiceId, (ProbeRequest, ProbeResult)>;

pub(crate) struct Probes {
    kernel: Arc<dyn Kernel>,
    results: watch::Sender<ProbeResults>,
    running: BTreeMap<ServiceId, (ProbeRequest, JoinHandle<()>)>,
}

impl Probes {
    pub(crate) fn new(kernel: Arc<dyn Kernel>) -> Self {
        Self { kernel, results: watch::Sender::default(), running: BTreeMap::new() }
    }

    /// Returns a watch that changes with every new result of an address conflict probe.
    pub(crate) fn watch(&self) -> watch::Receiver<ProbeResults> {
        self.results.subscribe()
    }

    /// Returns the latest result of a service's address conflict probe. The result is empty if no probe has finished
    /// yet, or if the latest result belongs to a probe request that differs from `request`.
    pub(crate) fn result(&self, service: ServiceId, request: &ProbeRequest) -> ProbeResult {
        let results = self.results.borrow();
        results
            .get(&service)
            .filter(|(probed, _)| probed == request)
            .map(|(_, result)| result.clone())
            .unwrap_or_default()
    }

    /// Starts the given address conflict probes and cancels all others.
    pub(crate) fn ask(&mut self, requests: BTreeMap<ServiceId, ProbeRequest>) {
        self.running.retain(|service, (running, task)| {
            let goes_on = requests.get(service) == Some(running);
            if !goes_on {
                task.abort();
            }
            goes_on
        });
        self.results.send_if_modified(|results| {
            results.retain(|service, _| requests.contains_key(service));
            false
        });
        for (service, request) in requests {
            let (kernel, results) = (self.kernel.clone(), self.results.clone());
            let begin = || (request.clone(), tokio::spawn(ask(kernel, service, request, results)));
            self.running.entry(service).or_insert_with(begin);
        }
    }
}

impl Drop for Probes {
    fn drop(&mut self) {
        self.running.values().for_each(|(_, task)| task.abort());
    }
}

/// Probes a service interface's addresses repeatedly and publishes each result, until no conflict or error remains.
async fn ask(kernel: Arc<dyn Kernel>, service: ServiceId, request: ProbeRequest, results: watch::Sender<ProbeResults>) {
    let mut result = ProbeResult::default();
    loop {
        let publish = |result: &ProbeResult| {
            let now = (request.clone(), result.clone());
            results.send_if_modified(|all| all.insert(service, now.clone()) != Some(now));
        };
        result.failure = probe_addresses(&kernel, &request, &mut result).await.err();
        publish(&result);
        result.one_mac = is_left_out(&*kernel, &request).await;
        publish(&result);
        if result.held.is_empty() && result.one_mac.is_none() && result.failure.is_none() {
            return;
        }
        sleep(if result.failure.is_some() { RETRY } else { REPROBE_INTERVAL }).await;
    }
}

/// Probes a service interface's addresses for conflicts, all at the same time. An address that was once found free
/// belongs to the service and is not probed again.
async fn probe_addresses(
    kernel: &Arc<dyn Kernel>,
    request: &ProbeRequest,
    result: &mut ProbeResult,
) -> Result<(), KernelError> {
    let mut probed = JoinSet::new();
    for address in request.addresses.difference(&result.free).copied() {
        let (kernel, interface) = (kernel.clone(), request.interface.clone());
        probed.spawn(async move { (address, kernel.who_has(&interface, address).await) });
    }
    let mut outcome = Ok(());
    while let Some(Ok((address, found))) = probed.join_next().await {
        result.held.remove(&address);
        match found {
            Ok(Some(mac)) => drop(result.held.insert(address, mac)),
            Ok(None) => drop(result.free.insert(address)),
            Err(e) => outcome = Err(e),
        }
    }
    outcome
}

/// Returns the gateway's address if the gateway answers an address probe from the parent interface but not one from the
/// service's interface. That suggests that the network allows only one MAC address per host.
async fn is_left_out(kernel: &dyn Kernel, request: &ProbeRequest) -> Option<IpAddr> {
    let gateway = request.gateway?;
    let reached = kernel.who_has(&request.interface, gateway).await;
    let left_out = matches!(reached, Ok(None)) && matches!(kernel.who_has(&request.parent, gateway).await, Ok(Some(_)));
    left_out.then_some(gateway)
}
