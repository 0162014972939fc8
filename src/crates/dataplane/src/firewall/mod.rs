//! Lets a target peer's firewall judge the TCP connections that the proxy opens for remote clients (dataplane.md §7).
//!
//! Such a connection starts on this host, so no forward rule sees it. The proxy therefore writes a `probe` to the tunnel's
//! device, which takes the way that the client's segment would take through a plain tunnel. Arctic's last rule reports the probe
//! and drops it. A probe that is not reported has not been accepted. `relay` does the same for a process that has no device, and
//! `connections` draws the conclusions.

mod connections;
pub(crate) mod probe;
mod relay;
mod streams;

pub(crate) use connections::{Denial, Permission};

use crate::{lifecycle::Lifecycle, platform::Device};
use arctic_core::{
    model::{Finding, Findings, lock},
    routing::Forwarding,
};
use arctic_host::kernel::VERDICTS_GROUP;
use arctic_linux::{
    SocketRoutes,
    packet_rules::PacketRules,
    verdicts::{DeliveryRules, Verdicts},
};
use arctic_transport::iptun::{offload::FRAME_HEADER_BYTES, packet::Header};
use probe::{Probe, Verdict, read_accepted, read_rejection};
use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep_until};

pub(crate) struct Firewall {
    lifecycle: Lifecycle,
    findings: Findings,
    /// Whether the engine runs a tunnel on a real kernel. An unprivileged or simulated one has no firewall to ask.
    has_tunnel: bool,
    own_mark: u32,
    state: Mutex<State>,
    rules: Mutex<DeliveryRules>,
    routes: Mutex<SocketRoutes>,
    /// When a connection was last refused for its way, while that is reported.
    last_steered: Mutex<Option<Instant>>,
    /// Whether the kernel has refused the last conntrack entry for a probe.
    is_tracking_refused: AtomicBool,
    packet_rules: Arc<PacketRules>,
    /// When a stream was last declined for one of those rules, while that is reported.
    last_declined: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct State {
    link: Option<(Arc<Device>, Verdicts)>,
    /// The probes that are waiting, by token, each with its verdict once that has arrived.
    waiting: BTreeMap<u32, Option<Verdict>>,
    last_token: u32,
}

/// A probe that has been sent. Dropping this value ends the wait for its verdict.
struct Sent<'a> {
    state: &'a Mutex<State>,
    token: u32,
}

impl Firewall {
    pub(crate) fn new(lifecycle: Lifecycle, findings: Findings, has_tunnel: bool, own_mark: u32) -> Arc<Self> {
        Arc::new(Self {
            lifecycle,
            findings,
            has_tunnel,
            own_mark,
            state: Mutex::default(),
            rules: Mutex::default(),
            routes: Mutex::default(),
            last_steered: Mutex::default(),
            is_tracking_refused: AtomicBool::new(false),
            packet_rules: Arc::default(),
            last_declined: Mutex::default(),
        })
    }

    /// Returns whether the firewall judges what this host delivers.
    pub(crate) fn is_asked(&self, forwarding: &Forwarding) -> bool {
        self.has_tunnel && forwarding.asks_firewall
    }

    /// Returns whether Arctic's rules can return a server's segments to a connection from an alias.
    pub(crate) fn has_aliases(&self, forwarding: &Forwarding) -> bool {
        self.has_tunnel && forwarding.ip_tunnel
    }

    /// Begins to send probes through the tunnel's device, unless one is attached already. Reports a finding if no verdicts can be
    /// read.
    pub(crate) fn attach(&self, device: &Arc<Device>, forwarding: &Forwarding) {
        let mut state = lock(&self.state);
        if state.link.is_some() || !self.has_tunnel {
            return;
        }
        let opened = Verdicts::open().map(|verdicts| state.link = Some((device.clone(), verdicts)));
        let finding = opened.err().filter(|_| forwarding.asks_firewall).map(|e| {
            Finding::new(
                "fw.forward_drop",
                format!("this host delivers no TCP, because it cannot listen on nflog group {VERDICTS_GROUP}: {e}"),
                "Check that the kernel has the module nfnetlink_log, and that no other program uses this group. \
                 Otherwise run `arctic capture set --delivery output`.",
            )
        });
        self.findings.set("verdicts", Vec::from_iter(finding));
    }

    pub(crate) fn detach(&self) {
        lock(&self.state).link = None;
    }

    /// Asks the firewall on behalf of the processes that drain after a reload.
    pub(crate) async fn serve_predecessors(self: &Arc<Self>) {
        if self.has_tunnel {
            relay::serve(self).await;
        }
    }

    /// Handles a packet addressed to the probes' source. If it is a reset or an ICMP error, records it as that probe's verdict.
    pub(crate) fn take_response(&self, packet: &[u8], header: &Header) {
        if let Some((token, verdict)) = read_rejection(packet, header) {
            lock(&self.state).waiting.entry(token).and_modify(|known| *known = Some(verdict));
        }
    }

    /// Returns whether Arctic's rules are missing, as after a reload of the firewall. The firewall would then judge an alias
    /// instead of the client.
    pub(crate) fn lacks_rules(&self) -> bool {
        self.has_tunnel && !lock(&self.rules).are_installed().unwrap_or(false)
    }

    /// Sends one probe, and returns its verdict if that arrives within `timeout`.
    async fn ask(&self, probe: Probe, timeout: Duration) -> io::Result<Option<Verdict>> {
        if self.lifecycle.phase().is_retired() {
            Box::pin(relay::ask(probe, timeout)).await
        } else {
            self.ask_here(probe, timeout).await
        }
    }

    async fn ask_here(&self, probe: Probe, timeout: Duration) -> io::Result<Option<Verdict>> {
        let sent = self.send(probe)?;
        // A late verdict is rare. Polling for it spares every other connection the wake-up of a task that reads the socket.
        let (deadline, mut pause) = (Instant::now() + timeout, Duration::from_millis(1));
        loop {
            let verdict = sent.verdict()?;
            if verdict.is_some() || Instant::now() >= deadline {
                return Ok(verdict);
            }
            sleep_until(deadline.min(Instant::now() + pause)).await;
            pause *= 2;
        }
    }

    /// Writes a probe to the device. It holds the lock meanwhile, because another probe with the same ports would
    /// replace this one's conntrack entry.
    fn send(&self, probe: Probe) -> io::Result<Sent<'_>> {
        let State { link, waiting, last_token } = &mut *lock(&self.state);
        let (device, verdicts) = link.as_ref().filter(|_| !self.lacks_rules()).ok_or(io::ErrorKind::NotConnected)?;
        *last_token = last_token.wrapping_add(1);
        let frame = [&[0; FRAME_HEADER_BYTES][..], &probe.packet(*last_token)?].concat();

        if probe.is_established {
            self.track(verdicts, &probe)?;
        }
        device.write(&frame)?;
        waiting.insert(*last_token, None);
        Ok(Sent { state: &self.state, token: *last_token })
    }

    /// Creates the conntrack entry for the probe of an open connection. The error `Unsupported` asks for a SYN instead.
    fn track(&self, verdicts: &Verdicts, probe: &Probe) -> io::Result<()> {
        let refusal = match verdicts.track(&probe.connection()) {
            Ok(()) => None,
            // Conntrack is full, so it would drop a SYN too.
            Err(e) if e.errno == Some(libc::ENOMEM) => return Err(io::Error::other(e)),
            Err(e) => Some(e),
        };

        if self.is_tracking_refused.swap(refusal.is_some(), Relaxed) != refusal.is_some() {
            let finding = refusal.as_ref().map(|e| {
                Finding::new(
                    "kernel.feature",
                    format!("the firewall counts a delivered connection as new each second, because the kernel refuses {e}"),
                    "Install your distribution's kernel updates, and check that the kernel has the module nf_conntrack_netlink.",
                )
            });
            self.findings.set("probe entries", Vec::from_iter(finding));
        }
        refusal.map_or(Ok(()), |_| Err(io::ErrorKind::Unsupported.into()))
    }
}

impl Sent<'_> {
    /// Reads all reported probes, and returns this one's verdict if it has one.
    fn verdict(&self) -> io::Result<Option<Verdict>> {
        let State { link, waiting, .. } = &mut *lock(self.state);
        let (_, verdicts) = link.as_ref().ok_or(io::ErrorKind::NotConnected)?;

        while let Some(reports) = verdicts.receive(read_accepted)? {
            for (token, report) in reports {
                match waiting.get_mut(&token) {
                    // A second report has the connection's mark in place of the fwmark.
                    Some(Some(Verdict::Accepted(first))) => {
                        first.connection_mark = report.way.map_or(0, |way| way.mark)
                    }
                    Some(verdict) => *verdict = Some(Verdict::Accepted(report)),
                    None => {}
                }
            }
        }
        Ok(waiting.get(&self.token).copied().flatten())
    }
}

impl Drop for Sent<'_> {
    fn drop(&mut self) {
        lock(self.state).waiting.remove(&self.token);
    }
}
