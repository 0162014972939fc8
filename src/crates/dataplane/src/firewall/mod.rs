//! Lets a target peer's firewall judge the TCP connections that the proxy opens for remote clients (dataplane.md §7).
//!
//! Such a connection starts on this host, so no forward rule sees it. The proxy therefore writes a `probe` to the tunnel's
//! device, which takes the way that the client's segment would take through a plain tunnel. Arctic's last rule reports the probe
//! and drops it. A probe that is not reported has not been accepted. `relay` does the same for a process that has no device.

pub(crate) mod probe;
mod relay;

use crate::{lifecycle::Lifecycle, platform::Device};
use arctic_core::{
    model::{Finding, Findings, lock},
    routing::Forwarding,
};
use arctic_host::kernel::VERDICTS_GROUP;
use arctic_linux::verdicts::Verdicts;
use arctic_transport::iptun::{offload::FRAME_HEADER_BYTES, packet::Header};
use probe::{Probe, Verdict, read_accepted, read_rejection};
use std::{
    collections::BTreeMap,
    future::poll_fn,
    io,
    pin::Pin,
    sync::{Arc, Mutex},
    task::Poll,
    time::Duration,
};
use tokio::time::{Instant, sleep, sleep_until};

/// How long the first probe of a connection waits for its verdict. Each further one waits twice as long as the last. A verdict
/// is usually there when the write returns, but a rule may queue the probe for another program.
const FIRST_PATIENCE: Duration = Duration::from_millis(50);
const PATIENCE_MAX: Duration = Duration::from_secs(2);
/// How often a new connection tries again while there is no device to write to.
const DEVICE_POLL: Duration = Duration::from_millis(20);
/// How long an open connection may carry data before the firewall is asked about it again.
const VERDICT_LIFETIME: Duration = Duration::from_secs(1);
/// How long a connection stalls while the firewall drops its segments, before it is reset.
const STALL_MAX: Duration = Duration::from_secs(60);
/// An open connection's SYN probe is sent first once `SYN_ROUNDS_MIN` checks in a row have accepted only that probe. Every
/// `SYN_ROUNDS_MAX` checks, the established probe goes first again. The minimum keeps one lost probe from causing a series of
/// SYNs, which a rate limit would count as new connections.
const SYN_ROUNDS_MIN: u32 = 2;
const SYN_ROUNDS_MAX: u32 = 60;

pub(crate) struct Firewall {
    lifecycle: Lifecycle,
    findings: Findings,
    /// Whether the engine runs a tunnel on a real kernel. An unprivileged or simulated one has no firewall to ask.
    has_tunnel: bool,
    state: Mutex<State>,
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
    pub fn new(lifecycle: Lifecycle, findings: Findings, has_tunnel: bool) -> Arc<Self> {
        Arc::new(Self { lifecycle, findings, has_tunnel, state: Mutex::default() })
    }

    /// Returns whether the firewall judges what this host delivers.
    pub fn is_asked(&self, forwarding: &Forwarding) -> bool {
        self.has_tunnel && forwarding.asks_firewall
    }

    /// Begins to send probes through the tunnel's device, unless one is attached already. Reports a finding if no verdicts can be
    /// read.
    pub fn attach(&self, device: &Arc<Device>, forwarding: &Forwarding) {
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

    pub fn detach(&self) {
        lock(&self.state).link = None;
    }

    /// Asks the firewall on behalf of the processes that drain after a reload.
    pub async fn serve_predecessors(self: &Arc<Self>) {
        if self.has_tunnel {
            relay::serve(self).await;
        }
    }

    /// Handles a packet addressed to the probes' source. If it is a reset or an ICMP error, records it as that probe's verdict.
    pub fn take_response(&self, packet: &[u8], header: &Header) {
        if let Some((token, verdict)) = read_rejection(packet, header) {
            lock(&self.state).waiting.entry(token).and_modify(|known| *known = Some(verdict));
        }
    }

    /// Waits for the verdict on a new connection. Like a client's SYN, the probe is repeated for as long as it is dropped.
    pub async fn judge(&self, syn: Probe) -> Verdict {
        let mut patience = FIRST_PATIENCE;
        loop {
            match self.ask(syn, patience).await {
                Ok(Some(verdict)) => return verdict,
                Ok(None) => patience = PATIENCE_MAX.min(patience * 2),
                Err(_) => sleep(DEVICE_POLL).await,
            }
        }
    }

    /// Runs the `work` of an open connection while the firewall accepts its segments. Returns `None` if the connection must be
    /// reset. The firewall is asked only when `work` is woken, so an idle connection costs nothing.
    ///
    /// `probes` are the connection's established segment and its SYN. It is enough that the firewall accepts either. Some rules
    /// accept a connection by what conntrack noted at its SYN, which the first probe cannot show.
    pub async fn supervise<F: Future + Unpin>(
        &self,
        probes: [Probe; 2],
        is_enabled: impl Fn() -> bool,
        mut work: F,
    ) -> Option<F::Output> {
        let mut syn_rounds = 0;
        loop {
            let expiry = Instant::now() + VERDICT_LIFETIME;
            let until_expiry = poll_fn(|cx| {
                if Instant::now() < expiry { Pin::new(&mut work).poll(cx).map(Some) } else { Poll::Ready(None) }
            });
            if let Some(done) = until_expiry.await {
                return Some(done);
            }
            if !Box::pin(self.wait_until_accepted(probes, &mut syn_rounds, &is_enabled)).await {
                return None;
            }
        }
    }

    /// Probes until the firewall accepts the connection. Returns false if it rejects both probes, or drops them for `STALL_MAX`.
    /// `syn_rounds` counts the checks in a row that accepted only the SYN. If that goes on, the SYN is sent first, to save the
    /// wait.
    async fn wait_until_accepted(
        &self,
        mut probes: [Probe; 2],
        syn_rounds: &mut u32,
        is_enabled: &impl Fn() -> bool,
    ) -> bool {
        if *syn_rounds % SYN_ROUNDS_MAX >= SYN_ROUNDS_MIN {
            probes.reverse();
        }
        let (began, mut patience) = (Instant::now(), FIRST_PATIENCE);
        while is_enabled() && !self.lifecycle.phase().is_stopping() {
            let mut rejections = 0;
            for probe in probes {
                match self.ask(probe, patience).await {
                    Ok(Some(Verdict::Accepted { .. })) => {
                        *syn_rounds = if probe.is_established { 0 } else { syn_rounds.wrapping_add(1) };
                        return true;
                    }
                    Ok(Some(_)) => rejections += 1,
                    Ok(None) => {}
                    // The established probe needs a conntrack entry, which could not be created. Go on with the SYN, which needs
                    // none.
                    Err(_) if probe.is_established => {}
                    // No agent process has a TUN device to probe through, so the connection stays accepted.
                    Err(_) => return true,
                }
            }
            if rejections == probes.len() || began.elapsed() >= STALL_MAX {
                return false;
            }
            patience = PATIENCE_MAX.min(patience * 2);
        }
        true
    }

    /// Sends one probe, and returns its verdict if that arrives within `patience`.
    async fn ask(&self, probe: Probe, patience: Duration) -> io::Result<Option<Verdict>> {
        if self.lifecycle.phase().is_retired() {
            Box::pin(relay::ask(probe, patience)).await
        } else {
            self.ask_here(probe, patience).await
        }
    }

    async fn ask_here(&self, probe: Probe, patience: Duration) -> io::Result<Option<Verdict>> {
        let sent = self.send(probe)?;
        // A late verdict is rare. Polling for it spares every other connection the wake-up of a task that reads the socket.
        let (deadline, mut pause) = (Instant::now() + patience, Duration::from_millis(1));
        loop {
            let verdict = sent.verdict()?;
            if verdict.is_some() || Instant::now() >= deadline {
                return Ok(verdict);
            }
            sleep_until(deadline.min(Instant::now() + pause)).await;
            pause *= 2;
        }
    }

    /// Writes a probe to the device. It holds the lock meanwhile, because a SYN could otherwise match the temporary conntrack
    /// entry of another probe and count as established.
    fn send(&self, probe: Probe) -> io::Result<Sent<'_>> {
        let State { link, waiting, last_token } = &mut *lock(&self.state);
        let (device, verdicts) = link.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        *last_token = last_token.wrapping_add(1);
        let frame = [&[0; FRAME_HEADER_BYTES][..], &probe.packet(*last_token)?].concat();
        let write = || device.write(&frame);
        if probe.is_established {
            verdicts.while_established(probe.source(), probe.dest, write).map_err(io::Error::other)??;
        } else {
            write()?;
        }
        waiting.insert(*last_token, None);
        Ok(Sent { state: &self.state, token: *last_token })
    }
}

impl Sent<'_> {
    /// Reads reported probes until this one has its verdict, or none are left.
    fn verdict(&self) -> io::Result<Option<Verdict>> {
        let State { link, waiting, .. } = &mut *lock(self.state);
        loop {
            if let Some(Some(verdict)) = waiting.get(&self.token) {
                return Ok(Some(*verdict));
            }
            let (_, verdicts) = link.as_ref().ok_or(io::ErrorKind::NotConnected)?;
            let Some(accepted) = verdicts.receive(read_accepted)? else { return Ok(None) };
            for (token, verdict) in accepted {
                waiting.entry(token).and_modify(|known| *known = Some(verdict));
            }
        }
    }
}

impl Drop for Sent<'_> {
    fn drop(&mut self) {
        lock(self.state).waiting.remove(&self.token);
    }
}
