//! DHCP leases for service interfaces that have no configured address. Each interface has a task that drives a `dhcp`
//! client.

use super::{report::log, source::change_of, status::Reconciler::Network};
use arctic_core::{
    dhcp::Client,
    model::{Rng, ServiceId, interface_name},
};
use arctic_host::{
    env::Clock,
    kernel::{FramePort, Kernel, Mac},
};
use ipnet::{IpNet, Ipv4Net};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

/// The delay before a DHCP client retries an interface on which no packet socket could be opened.
const PORT_RETRY: Duration = Duration::from_secs(1);
/// The interval at which a DHCP client compares the wall clock with the monotonic clock, to detect that the host was
/// suspended. Timers stop during a suspend, so the lease may have expired unnoticed.
const WAKE_CHECK: Duration = Duration::from_secs(60);
/// The host counts as having been suspended if the wall clock has advanced this much more than the monotonic clock.
const SLEPT_MIN: Duration = Duration::from_secs(30);
/// How long to wait for a DHCP client to release its lease.
const RELEASE_MAX: Duration = Duration::from_secs(1);

/// The address that each service's interface has leased via DHCP.
pub(crate) type Leased = BTreeMap<ServiceId, Ipv4Net>;

/// The running DHCP clients of service interfaces.
pub(crate) struct Leases {
    kernel: Arc<dyn Kernel>,
    clock: Arc<dyn Clock>,
    rng: Rng,
    leased: watch::Sender<Leased>,
    running: BTreeMap<ServiceId, Running>,
}

struct Running {
    stop: CancellationToken,
    task: JoinHandle<()>,
    /// The channel that tells the DHCP client that another device is using its leased address, so that the client
    /// declines the lease.
    declined: watch::Sender<Option<Ipv4Addr>>,
}

impl Leases {
    pub(crate) fn new(kernel: Arc<dyn Kernel>, clock: Arc<dyn Clock>, rng: Rng) -> Self {
        Self { kernel, clock, rng, leased: watch::Sender::default(), running: BTreeMap::new() }
    }

    /// Returns a watch that changes whenever a service interface gains or loses a DHCP lease.
    pub(crate) fn watch(&self) -> watch::Receiver<Leased> {
        self.leased.subscribe()
    }

    pub(crate) fn address_of(&self, service: ServiceId) -> Option<IpNet> {
        self.leased.borrow().get(&service).copied().map(IpNet::V4)
    }

    /// Releases the DHCP leases of all services except `wanted`. Call it while their interfaces still exist.
    pub(crate) async fn keep(&mut self, wanted: &BTreeSet<ServiceId>) {
        let ended: Vec<ServiceId> = self.running.keys().filter(|id| !wanted.contains(id)).copied().collect();
        for service in ended {
            if let Some(Running { stop, task, .. }) = self.running.remove(&service) {
                stop.cancel();
                // A client that does not stop in time ends when its interface is removed.
                drop(timeout(RELEASE_MAX, task).await);
            }
        }
    }

    /// Tells a service's DHCP client that another device is using the leased address.
    pub(crate) fn decline(&self, service: ServiceId, address: IpAddr) {
        if let (Some(running), IpAddr::V4(v4)) = (self.running.get(&service), address) {
            running.declined.send_replace(Some(v4));
        }
    }

    /// Starts a DHCP client for each service in `wanted` that does not have one yet.
    pub(crate) fn begin(&mut self, wanted: &BTreeSet<ServiceId>) {
        for service in wanted {
            if !self.running.contains_key(service) {
                let stop = CancellationToken::new();
                let run = LeaseTask {
                    service: *service,
                    kernel: self.kernel.clone(),
                    clock: self.clock.clone(),
                    rng: self.rng.fork(),
                    leased: self.leased.clone(),
                };
                let declined = watch::Sender::default();
                let task = tokio::spawn(run.run(stop.clone(), declined.subscribe()));
                self.running.insert(*service, Running { stop, task, declined });
            }
        }
    }
}

impl Drop for Leases {
    fn drop(&mut self) {
        self.running.values().for_each(|running| running.task.abort());
    }
}

/// The state of the task that runs one DHCP client.
struct LeaseTask {
    service: ServiceId,
    kernel: Arc<dyn Kernel>,
    clock: Arc<dyn Clock>,
    rng: Rng,
    leased: watch::Sender<Leased>,
}

enum Event {
    Frame(std::io::Result<Vec<u8>>),
    /// Another device is using the address that the DHCP client has leased.
    Conflict,
    Time,
}

impl LeaseTask {
    async fn run(mut self, stop: CancellationToken, mut declined: watch::Receiver<Option<Ipv4Addr>>) {
        let mut before = (self.clock.mono(), self.clock.unix());
        let mut client = Client::new(Mac::of_service(self.service).0, self.clock.mono());
        let mut port = self.open().await;
        loop {
            let wait = client.poll_timeout().saturating_since(self.clock.mono());
            let event = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                frame = receive(&mut port) => Event::Frame(frame),
                () = change_of(&mut declined) => Event::Conflict,
                () = sleep(wait.min(WAKE_CHECK)), if port.is_some() => Event::Time,
            };
            let (now, unix) = (self.clock.mono(), self.clock.unix());
            if unix.saturating_since(before.1) > now.saturating_since(before.0) + SLEPT_MIN {
                client.handle_wake(now, &mut self.rng);
            }
            before = (now, unix);
            match event {
                Event::Frame(Ok(frame)) => {
                    if let Err(reason) = client.handle_frame(now, &frame, &mut self.rng) {
                        log!(debug, Network, "ignored a DHCP frame", service = %self.service, %reason);
                    }
                }
                // The link is down or was removed. Reopen it after a pause, because it may come back as a new device.
                Event::Frame(Err(_)) if port.is_some() => port = None,
                Event::Frame(Err(_)) => port = self.open().await,
                Event::Conflict => {
                    let address = *declined.borrow_and_update();
                    address.into_iter().for_each(|ip| client.handle_conflict(ip, now, &mut self.rng));
                }
                Event::Time => client.handle_timeout(now, &mut self.rng),
            }
            if !send(&mut client, &mut port) {
                client.handle_unsent(now);
            }
            self.publish(&client);
        }
        client.handle_release(self.clock.mono(), &mut self.rng);
        if !send(&mut client, &mut port) {
            log!(debug, Network, "cannot release the DHCP lease", service = %self.service);
        }
        self.publish(&client);
    }

    async fn open(&self) -> Option<Box<dyn FramePort>> {
        self.kernel.frame_port(&interface_name(self.service)).await.ok()
    }

    fn publish(&self, client: &Client) {
        let address = client.lease().map(|lease| lease.address);
        self.leased.send_if_modified(|leased| match address {
            Some(address) => leased.insert(self.service, address) != Some(address),
            None => leased.remove(&self.service).is_some(),
        });
    }
}

async fn receive(port: &mut Option<Box<dyn FramePort>>) -> std::io::Result<Vec<u8>> {
    match port {
        Some(port) => port.receive().await,
        None => {
            sleep(PORT_RETRY).await;
            Err(std::io::ErrorKind::NotConnected.into())
        }
    }
}

/// Sends the DHCP client's pending frames, and returns whether all of them were sent.
fn send(client: &mut Client, port: &mut Option<Box<dyn FramePort>>) -> bool {
    let mut all = true;
    while let Some(frame) = client.poll_frame() {
        match port.as_ref().map(|port| port.send(&frame)) {
            Some(Ok(())) => {}
            Some(Err(e)) => {
                log!(debug, Network, "cannot send a DHCP frame", error = %e);
                *port = None;
                all = false;
            }
            None => all = false,
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::UnixTime;
    use arctic_host::{
        env::SystemClock,
        kernel::{FakeKernel, Link},
    };
    use tokio::task::yield_now;

    #[tokio::test(start_paused = true)]
    async fn retries_a_link_that_is_down_after_a_pause() {
        let service = ServiceId::mint(UnixTime::from_ms(1), &mut Rng::from_seed([1; 32]));
        let kernel = Arc::new(FakeKernel::new());
        kernel.set_link(2, Some(Link { name: interface_name(service), up: false, ..Link::default() }));
        let mut leases = Leases::new(kernel.clone(), Arc::new(SystemClock::default()), Rng::from_seed([2; 32]));
        leases.begin(&[service].into());
        for _ in 0..100 {
            yield_now().await;
        }
        assert_eq!(kernel.ports_opened(), 1);
        let again = async {
            while kernel.ports_opened() == 1 {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(10 * PORT_RETRY, again).await.expect("the link is retried");
    }
}
