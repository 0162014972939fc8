//! Decides from the firewall's verdicts whether a connection may open, and whether it may go on.

use super::{
    Firewall,
    probe::{Acceptance, Probe, Verdict, Way},
};
use arctic_core::model::{Finding, lock};
use arctic_host::kernel::KernelError;
use arctic_linux::egress;
use std::{
    future::poll_fn,
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, Weak},
    task::Poll,
    time::Duration,
};
use tokio::{
    net::TcpStream,
    time::{Instant, sleep, sleep_until},
};

/// When a dropped SYN is first repeated. It is TCP's initial retransmission timeout, because a rate limit counts every probe.
const SYN_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a new connection tries again while no probe can be sent.
const DEVICE_POLL: Duration = Duration::from_millis(20);
/// How long an open connection may carry data before the firewall is asked about it again.
const VERDICT_LIFETIME: Duration = Duration::from_secs(1);
/// The first and the longest interval between the probes of a stalled connection.
const STALLED_INTERVAL_FIRST: Duration = Duration::from_millis(50);
const STALLED_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// How long a connection stalls before it is reset. Linux gives up on a routed one after about the same time.
const STALL_MAX: Duration = Duration::from_secs(15 * 60);
/// How often a connection waits in vain for the verdict on its segment, before it stops waiting for that. A single miss may only
/// mean that a program such as an intrusion prevention system was slow.
const MISSES_MAX: u8 = 4;
const STEERING_REPORTED_FOR: Duration = Duration::from_secs(5 * 60);

/// The firewall's permission for a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Permission {
    /// The probe that stands for the connection's later segments.
    segment: Probe,
    pub mss: Option<u16>,
    /// The way that the socket must be told to take, if its own routing would choose another.
    pub followed: Option<Way>,
    /// The way of the last accepted probe.
    way: Option<Way>,
    /// Whether the firewall accepts `segment`. Its rules may depend on something that the probe's conntrack entry lacks, such as
    /// a label or a zone.
    is_recognised: bool,
    /// How often in a row the SYN has passed where `segment` has not.
    misses: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Denial {
    Refused,
    Unreachable,
    /// The firewall accepts the client only on a way that the agent's socket cannot take.
    Steered,
}

impl Permission {
    /// Returns the permission of a connection that opens while the firewall is not asked.
    pub(crate) fn assumed(syn: Probe) -> Self {
        Self {
            segment: Probe { is_established: true, ..syn },
            mss: None,
            followed: None,
            way: None,
            is_recognised: false,
            misses: 0,
        }
    }

    fn new(syn: Probe, Acceptance { dest, mss, way, connection_mark }: Acceptance) -> Self {
        let segment = Probe { is_established: true, named: Some(syn.dest), dest, connection_mark, ..syn };
        Self { segment, mss, followed: None, way, is_recognised: false, misses: 0 }
    }

    fn syn(&self) -> Probe {
        let dest = self.segment.named.unwrap_or(self.segment.dest);
        Probe { is_established: false, dest, named: None, ..self.segment }
    }

    /// Returns the destination after any port forward.
    pub(crate) fn dest(&self) -> SocketAddr {
        self.segment.dest
    }
}

impl Firewall {
    /// Waits for the decision on a new connection.
    pub(crate) async fn admit(self: &Arc<Self>, syn: Probe) -> Result<Permission, Denial> {
        match self.judge(syn).await {
            Verdict::Accepted(accepted) => {
                let found = self.find_way(syn, accepted).await.map_err(|_| Denial::Unreachable)?;
                found.ok_or(Denial::Steered).inspect_err(|_| self.report_steering(syn))
            }
            Verdict::Refused => Err(Denial::Refused),
            Verdict::Unreachable => Err(Denial::Unreachable),
        }
    }

    /// Waits for a verdict. Like a client's SYN, the probe is repeated for as long as it is dropped.
    pub(crate) async fn judge(&self, syn: Probe) -> Verdict {
        let mut timeout = SYN_TIMEOUT;
        loop {
            match self.ask_when_possible(syn, timeout).await {
                Some(verdict) => return verdict,
                None => timeout *= 2,
            }
        }
    }

    async fn ask_when_possible(&self, syn: Probe, timeout: Duration) -> Option<Verdict> {
        loop {
            match self.ask(syn, timeout).await {
                Ok(verdict) => return verdict,
                Err(_) => sleep(DEVICE_POLL).await,
            }
        }
    }

    /// Finds a way that the firewall allows to the client, and that a socket can take.
    async fn find_way(&self, syn: Probe, accepted: Acceptance) -> io::Result<Option<Permission>> {
        let permission = Permission::new(syn, accepted);
        let Some(way) = self.other_way(syn, accepted)? else { return Ok(Some(permission)) };
        // Without a link, a transparent proxy on this host has taken the probe.
        let Some(link) = way.link else { return Ok(None) };
        if self.can_follow(link, accepted.dest, self.own_mark | way.mark).map_err(io::Error::other)? {
            return Ok(Some(Permission { followed: Some(way), ..permission }));
        }

        // A policy rule applies only to forwarded packets. The socket's own way will do, unless the firewall forbids it.
        let second = Probe { uses_main_table: true, ..syn };
        match self.ask_when_possible(second, SYN_TIMEOUT).await {
            Some(Verdict::Accepted(accepted)) if self.other_way(second, accepted)?.is_none() => {
                Ok(Some(Permission::new(second, accepted)))
            }
            _ => Ok(None),
        }
    }

    /// Returns whether a socket with this fwmark can reach `dest` by `link`, and reports a filter that prevents it.
    fn can_follow(&self, link: u32, dest: SocketAddr, mark: u32) -> Result<bool, KernelError> {
        let mut routes = lock(&self.routes);
        if !routes.can_bind_to(link, dest, mark)? {
            return Ok(false);
        }

        let filtering = routes.filtering_link(link, dest, mark)?;
        let finding = filtering.as_ref().map(|name| {
            let cause = format!(
                "the TCP connections of remote clients cannot leave by {name}, which the firewall chooses for them, \
                 because its strict rp_filter would drop the replies"
            );
            Finding::new("fw.steering", cause, format!("Run `sysctl -w net.ipv4.conf.{name}.rp_filter=2`."))
        });
        self.findings.set("filtered way", Vec::from_iter(finding));
        Ok(filtering.is_none())
    }

    /// Returns the way of an accepted probe, unless the agent's socket takes it by itself.
    fn other_way(&self, probe: Probe, accepted: Acceptance) -> io::Result<Option<Way>> {
        let Some(way) = accepted.way.filter(|_| !probe.is_onward) else { return Ok(None) };
        let is_own = lock(&self.routes).leads_by(way.link, accepted.dest, self.own_mark).map_err(io::Error::other)?;
        Ok((!is_own).then_some(way))
    }

    /// Runs the `work` of an open connection while the firewall accepts its segments. Returns `None` if the connection must be
    /// reset. The firewall is normally asked only when `work` is woken, so an idle connection costs nothing.
    pub(crate) async fn supervise<F: Future + Unpin>(
        &self,
        mut permission: Permission,
        server: Weak<TcpStream>,
        is_enabled: impl Fn() -> bool,
        mut work: F,
    ) -> Option<F::Output> {
        loop {
            let expiry = Instant::now() + VERDICT_LIFETIME;
            // Nothing would wake a connection whose socket is bound to an interface that has gone.
            let mut timer = permission.followed.map(|_| Box::pin(sleep_until(expiry)));
            let until_expiry = poll_fn(|cx| {
                let has_expired =
                    timer.as_mut().map_or(Instant::now() >= expiry, |timer| timer.as_mut().poll(cx).is_ready());
                if has_expired { Poll::Ready(None) } else { Pin::new(&mut work).poll(cx).map(Some) }
            });
            if let Some(done) = until_expiry.await {
                return Some(done);
            }
            if !Box::pin(self.wait_until_accepted(&mut permission, &is_enabled)).await {
                return None;
            }

            // A socket that follows its probes also moves with them, as when a VPN's interface is created anew.
            if permission.followed.is_some_and(|way| Some(way) != permission.way)
                && let Some(server) = server.upgrade()
            {
                permission.followed = permission.way;
                egress::bind(&*server, permission.way?.link).ok()?;
            }
        }
    }

    /// Returns false if the firewall resets the connection, or accepts no probe for `STALL_MAX`. An ICMP error only stalls the
    /// connection, because TCP ignores those once it is established (RFC 5461).
    async fn wait_until_accepted(&self, permission: &mut Permission, is_enabled: &impl Fn() -> bool) -> bool {
        let began = Instant::now();
        let mut interval = STALLED_INTERVAL_FIRST;

        while is_enabled() && !self.lifecycle.phase().is_stopping() {
            let next = Instant::now() + interval;
            match self.renew(permission, interval).await {
                Ok(Some(Verdict::Accepted(_))) => return true,
                Ok(Some(Verdict::Refused)) => return false,
                // The device, the rules or room in conntrack are missing, so the last verdict holds.
                Err(_) if interval == STALLED_INTERVAL_FIRST => return true,
                _ if began.elapsed() >= STALL_MAX => return false,
                _ => sleep_until(next).await,
            }
            interval = STALLED_INTERVAL_MAX.min(interval * 2);
        }
        true
    }

    /// Asks about one segment. If routing has begun to send the client another way than the socket, the verdict on the socket's
    /// way counts.
    async fn renew(&self, permission: &mut Permission, timeout: Duration) -> io::Result<Option<Verdict>> {
        let (probe, verdict) = self.ask_about_open(permission, timeout).await?;
        let Some(Verdict::Accepted(accepted)) = verdict else { return Ok(verdict) };

        let has_moved = accepted.way != permission.way && permission.followed.is_none();
        if has_moved && self.other_way(probe, accepted)?.is_some() {
            return self.ask(Probe { uses_main_table: true, ..probe }, timeout).await;
        }
        permission.way = accepted.way.or(permission.way);
        Ok(verdict)
    }

    /// Returns the verdict on an open connection, with the probe that got it. The SYN stands in for a segment that the firewall
    /// has never accepted, because that need not mean a ban.
    async fn ask_about_open(
        &self,
        permission: &mut Permission,
        timeout: Duration,
    ) -> io::Result<(Probe, Option<Verdict>)> {
        let (segment, syn) = (permission.segment, permission.syn());
        let segment_timeout = if permission.misses < MISSES_MAX { timeout } else { Duration::ZERO };
        let verdict = match self.ask(segment, segment_timeout).await {
            Err(e) if e.kind() == io::ErrorKind::Unsupported => {
                permission.is_recognised = false;
                None
            }
            asked => asked?,
        };
        if matches!(verdict, Some(Verdict::Accepted(_))) {
            permission.is_recognised = true;
            permission.misses = 0;
            return Ok((segment, verdict));
        }

        if permission.is_recognised {
            return Ok((segment, verdict));
        }
        let Ok(Some(Verdict::Accepted(accepted))) = self.ask(syn, timeout).await else { return Ok((segment, verdict)) };
        permission.segment = Permission::new(syn, accepted).segment;
        permission.is_recognised = false;
        permission.misses = permission.misses.saturating_add(1);
        Ok((syn, Some(Verdict::Accepted(accepted))))
    }

    /// Reports the first of a series of connections that are refused for their way.
    fn report_steering(self: &Arc<Self>, syn: Probe) {
        let mut last = lock(&self.last_steered);
        if last.replace(Instant::now()).is_some() {
            return;
        }

        let cause = format!(
            "this host has recently refused TCP connections such as one to {}, because it sends remote clients through a \
             VPN, a line or a proxy that the agent's own connection would bypass",
            syn.dest
        );
        let fix = "Run `arctic services update SERVICE --tcp-as-packets` for the services that lead to this host.";
        self.findings.set("steering", vec![Finding::new("fw.steering", cause, fix)]);
        self.lifecycle.spawn_background(self.clone().withdraw_steering());
    }

    async fn withdraw_steering(self: Arc<Self>) {
        loop {
            let expiry = {
                let mut last = lock(&self.last_steered);
                last.take_if(|at| at.elapsed() >= STEERING_REPORTED_FOR);
                let Some(at) = *last else { return self.findings.set("steering", vec![]) };
                at + STEERING_REPORTED_FOR
            };
            sleep_until(expiry).await;
        }
    }
}
