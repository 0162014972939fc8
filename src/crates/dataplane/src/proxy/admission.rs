//! Shares the memory budget and the limit on flows among peers and clients (docs/internals/memory.md).
//!
//! A client or site may hold only a multiple of what is still free, so it can get most of an idle host, but never all of it.

use crate::permits::{Permit, Permits};
use arctic_core::model::{Finding, Findings, PeerId, lock};
use arctic_transport::budget::Budget;
use std::{
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep},
};

/// A client is admitted while it holds less than this multiple of what is still free, of both the memory budget and the
/// limit on flows.
const CLIENT_HELD_PER_FREE_MAX: f64 = 8.0;
/// Like `CLIENT_HELD_PER_FREE_MAX`, for all clients of one site together: those behind one peer, or this host's local ones.
const SITE_HELD_PER_FREE_MAX: f64 = 16.0;
/// The most flows that are counted for one client or site when its share is checked. This keeps at most 256 flows in reserve
/// for others, however high the limit on flows is.
const COUNTED_FLOWS_MAX: usize = 2048;
/// Open flows can exceed the memory budget. Until this multiple of it is used, clients with few flows are still admitted.
const MODEST_OVERDRAFT: f64 = 1.5;
/// The number of flows below which a client counts as having few ("modest"). Such clients lose their preference for admission
/// if those of one site together hold most of all flows.
const MODEST_FLOWS: usize = 16;
/// How long new flows are delayed at the start of a shortage, before they are refused.
const SLOWED_FOR: Duration = Duration::from_millis(2500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// One stream may wait for admission for each this many bytes of the memory budget, because it buffers data while it waits.
const BYTES_PER_WAITER: usize = 1 << 20;
/// A shortage ends, and is no longer reported, after this time without a flow that lacked room.
const SHORTAGE_LASTS: Duration = Duration::from_secs(60);
const CHECK: &str = "flows.budget";

/// Identifies a client by the peer that it is behind (`None` at this host's own site) and by its address.
pub(crate) type Client = (Option<PeerId>, IpAddr);

/// The permits that count one flow against the limits of the host, its site and its client, until they are dropped.
#[expect(dead_code, reason = "the permits are only held")]
pub(super) struct Place(OwnedSemaphorePermit, Permit<Option<PeerId>>, Permit<Client>);

/// Decides whether a new flow may start.
pub(crate) struct FlowAdmission {
    /// Each flow holds one permit.
    pub permits: Arc<Semaphore>,
    flows_max: usize,
    budget: Arc<Budget>,
    sites: Arc<Permits<Option<PeerId>>>,
    clients: Arc<Permits<Client>>,
    waiters: Semaphore,
    /// When the first and the last flow of the current shortage lacked room.
    shortage: Mutex<Option<(Instant, Instant)>>,
    findings: Findings,
}

impl FlowAdmission {
    pub(crate) fn new(flows_max: usize, budget: Arc<Budget>, findings: Findings) -> Self {
        let (sites, clients) = (Permits::new(usize::MAX, usize::MAX), Permits::new(usize::MAX, usize::MAX));
        let (permits, waiters) =
            (Arc::new(Semaphore::new(flows_max)), Semaphore::new(budget.total_bytes() / BYTES_PER_WAITER));
        Self { permits, flows_max, budget, sites, clients, waiters, shortage: Mutex::default(), findings }
    }

    /// Counts a new flow against the limits. If there is no room, records the shortage, sets a finding and returns its cause.
    pub(super) fn take(&self, client: Client) -> Result<Place, String> {
        self.try_take(client).ok_or_else(|| {
            let cause = self.describe();
            let fix = "Look for that client and for slow readers with `arctic flows`. If the load is expected, give the agent more \
                       memory, or raise its limit on open files.";
            self.note_shortage();
            self.findings.set(CHECK, vec![Finding::new(CHECK, &cause, fix)]);
            cause
        })
    }

    /// Like [`Self::take`], but first waits for room if the shortage has only just begun and may be a short burst.
    pub(super) async fn wait(&self, client: Client) -> Result<Place, String> {
        if let Ok(_waiter) = self.waiters.try_acquire() {
            while self.should_wait(client) {
                sleep(POLL_INTERVAL).await;
            }
        }
        self.take(client)
    }

    /// Returns whether a client should wait for room, because its shortage began less than `SLOWED_FOR` ago and may only be a
    /// burst. If the client lacks room, this also records the shortage.
    pub(super) fn should_wait(&self, client: Client) -> bool {
        !self.admits(client) && self.note_shortage() < SLOWED_FOR
    }

    /// Clears the finding about a shortage once no flow has lacked room for `SHORTAGE_LASTS`. It never returns.
    pub(crate) async fn expire(&self) {
        loop {
            sleep(SHORTAGE_LASTS / 6).await;
            if lock(&self.shortage).take_if(|(_, last)| last.elapsed() >= SHORTAGE_LASTS).is_some() {
                self.findings.set(CHECK, vec![]);
            }
        }
    }

    /// Records that a flow found no room, and returns how long the shortage has lasted. After a long gap, a new shortage begins.
    fn note_shortage(&self) -> Duration {
        let (mut shortage, now) = (lock(&self.shortage), Instant::now());
        let began = shortage.filter(|(_, last)| now - *last < 2 * SLOWED_FOR).map_or(now, |(began, _)| began);
        *shortage = Some((began, now));
        now - began
    }

    fn try_take(&self, client: Client) -> Option<Place> {
        let permit = self.admits(client).then(|| self.permits.clone().try_acquire_owned().ok())??;
        Some(Place(permit, self.sites.take(client.0)?, self.clients.take(client)?))
    }

    /// Returns the number of flows, and the fractions of the flow limit and of the memory budget that are in use.
    fn usage(&self) -> (usize, f64, f64) {
        let flows = self.flows_max - self.permits.available_permits();
        (
            flows,
            flows as f64 / self.flows_max as f64,
            self.budget.taken_bytes() as f64 / self.budget.total_bytes() as f64,
        )
    }

    pub(crate) fn admits(&self, client: Client) -> bool {
        let ((flows, of_limit, of_memory), own, of_site) =
            (self.usage(), self.clients.count(&client), self.sites.count(&client.0));
        let fits = |used: f64, count_max: usize| {
            let held = |count: usize| used * count.min(count_max) as f64 / flows.max(1) as f64;
            held(own) < CLIENT_HELD_PER_FREE_MAX * (1.0 - used) && held(of_site) < SITE_HELD_PER_FREE_MAX * (1.0 - used)
        };
        let is_modest = || {
            2 * self.clients.sum(|(site, _), count| *site == client.0 && count < MODEST_FLOWS)
                <= flows.max(2 * MODEST_FLOWS)
        };
        fits(of_limit, COUNTED_FLOWS_MAX)
            && (fits(of_memory, usize::MAX) || (of_memory < MODEST_OVERDRAFT && own < MODEST_FLOWS && is_modest()))
    }

    /// Returns whether a client has so few flows that they are among the last to be reset when the memory budget is exceeded.
    pub(super) fn is_modest(&self, client: Client) -> bool {
        self.clients.count(&client) <= MODEST_FLOWS
    }

    fn describe(&self) -> String {
        let (flows, of_limit, of_memory) = self.usage();
        let budget = match of_limit > of_memory {
            true => format!("the limit of {} flows, each of which needs two open files,", self.flows_max),
            false => format!("the memory budget of {} MiB", self.budget.total_bytes() >> 20),
        };
        let holder = self.clients.largest().map(|((site, address), count)| {
            let place = site.map_or("this site".to_owned(), |peer| peer.to_string());
            format!(
                "; of {flows} connections, {place} holds {}, and its client {address} holds {count}",
                self.sites.count(&site)
            )
        });
        format!("{budget} is nearly used up, so new connections were refused{}", holder.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(site: u8, number: u32) -> Client {
        (Some(PeerId::from_bytes([site; 16])), number.to_be_bytes().into())
    }

    #[test]
    fn neither_a_client_nor_a_site_takes_the_last_flows_or_the_last_memory() {
        for (flows_max, bytes) in [(900, 0), (60_000, 32 << 10)] {
            let admission =
                FlowAdmission::new(flows_max, Budget::for_memory(3 * 900 * (32 << 10)), Findings::default());
            let open = |client| Some((admission.take(client).ok()?, admission.budget.charge(bytes)));
            let of_one = Vec::from_iter(std::iter::from_fn(|| open(client(1, 1))));
            assert!((790..=810).contains(&of_one.len()), "{}", of_one.len());
            assert!(admission.findings.all()[0].cause.contains("its client 0.0.0.1 holds"));
            assert!(open(client(1, 2)).is_some());
            drop(of_one);
            let of_many = Vec::from_iter((0..).map_while(|number| open(client(1, number))));
            assert!(of_many.len() < 860 && open(client(2, 1)).is_some(), "{}", of_many.len());
        }
    }

    #[test]
    fn one_client_gets_nearly_all_of_a_high_limit_on_flows() {
        let admission = FlowAdmission::new(10_000, Budget::for_memory(1 << 30), Findings::default());
        let held = [client(1, 1), client(1, 2), client(2, 1)]
            .map(|client| Vec::from_iter(std::iter::from_fn(|| admission.try_take(client))));
        assert!(held[0].len() > 9700 && held[1].len() > 100 && held[2].len() > 100, "{:?}", held.map(|of| of.len()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_waits_and_a_lasting_shortage_is_refused_and_reported_until_it_ends() {
        let admission = FlowAdmission::new(9, Budget::for_memory(1 << 30), Findings::default());
        let mut held = Vec::from_iter(std::iter::from_fn(|| admission.try_take(client(1, 1))));
        let (waited, _) = tokio::join!(admission.wait(client(1, 1)), async {
            sleep(SLOWED_FOR / 2).await;
            held.truncate(held.len() - 1)
        });
        assert!(waited.is_ok() && admission.findings.all().is_empty());
        assert!(admission.wait(client(1, 1)).await.is_err() && admission.findings.all().len() == 1);
        let _ = tokio::time::timeout(2 * SHORTAGE_LASTS, admission.expire()).await;
        assert!(admission.findings.all().is_empty());
    }
}
