//! What the bulk flows to a peer may send. Each looks at its connection once a round trip. While that takes longer than the
//! path, a queue is there, so what arrives is what the link carries: all together get a little less until it is gone, then
//! that rate, and more again step by step. A queue that stands all the same is of others. Sans-IO.

use arctic_linux::sockets::Sending;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// What waits to leave where the link is all that a flow waits for. The kernel asks for more at 256 KiB.
pub const FULL_BYTES: u32 = 128 << 10;
pub const STEP_MIN: Duration = Duration::from_millis(50);
/// Packets that wait for more than both, the latter a part of the path, meet a queue; a longer one than busy hosts make; one of
/// which others may have a part.
const QUEUE: (Duration, f64) = (Duration::from_millis(4), 0.06);
const LONG_QUEUE: (Duration, f64) = (Duration::from_millis(6), 0.07);
const STANDING_QUEUE: (Duration, f64) = (Duration::from_millis(16), 0.25);
/// In each step a queue gets shorter by a quarter, within these parts of the link's rate.
const DRAIN_STEPS: f64 = 4.0;
const DRAIN_MIN: f64 = 0.02;
const DRAIN_MAX: f64 = 0.2;
/// While we hold back, a queue of ours becomes as short as this in so many steps. Others fill one that does not.
const SHRUNK: f64 = 0.75;
const SHRUNK_STEPS: u32 = 16;
const SHARED_FOR: Duration = Duration::from_secs(10);
/// They are gone when there was none for so many steps.
const LEFT_STEPS: u32 = 8;
/// A path that loses so much while no queue is there leaves nothing to who yields to loss.
const RANDOM_LOSS: f64 = 0.0005;
const RANDOM_LOSS_AMONG: f64 = 1000.0;
const COUNTED_MAX: f64 = 1_000_000.0;
/// What a full queue lost leaves again in so many steps after it.
const MENDED_STEPS: u32 = 2;
/// A link that carries less than this part of what it did is another one, and found anew.
const SAME_LINK: f64 = 0.75;
const FIND_FOR: Duration = Duration::from_secs(3);
/// Bytes a second that are allowed all the same, also after a time in which nothing came through.
const LINK_MIN: f64 = 125_000.0;
/// What arrives differs by less from what was allowed: then the link may carry more.
const ALL_ARRIVED: f64 = 0.05;
/// Of what the link once carried, in each step with a queue and without.
const FORGOTTEN: f64 = 0.05;
const REGAINED: f64 = 0.25;
/// Of the rate at which the queue did not grow.
const FULL: f64 = 0.98;
/// All who take less of what they may send need no more, and one who takes less of its part leaves the rest to the others.
const ALL_USED: f64 = 0.9;
const PART_USED: f64 = 0.7;
/// Without a queue the rate grows by a hundredth with each step, and from the fourth on twice as fast each time.
const GROWTH: f64 = 0.01;
const GROWTH_EVEN: u32 = 3;
const GROWTH_DOUBLINGS: u32 = 5;
/// Who has not sent for so long takes part no more.
const LIVE_STEPS: u32 = 3;
/// So long a flow takes to find its rate.
const FOUND_STEPS: u32 = 8;
/// An older rate says nothing about the path.
pub const KNOWN_FOR: Duration = Duration::from_secs(600);

struct PacedFlow {
    since: Instant,
    at: Instant,
    before: Sending,
    /// Bytes a second that the link carries of it.
    rate: f64,
    /// Segments since the look before, and those that left again.
    sent: f64,
    sent_again: f64,
    round_trip: Duration,
}

/// The one that is there: steps in a row with it, the last of them in which it was long, and those since it stands at this
/// length although we hold back.
#[derive(Default)]
struct Queue {
    steps: u32,
    long: u32,
    stood: u32,
    stood_at: Duration,
}

/// A path to a peer, and the flows that fill it.
#[derive(Default)]
pub struct Path {
    flows: BTreeMap<u64, PacedFlow>,
    next_flow: u64,
    /// Bytes a second that the link carries, as far as a queue has shown it.
    link: Option<f64>,
    known_at: Option<Instant>,
    /// Bytes a second that all may send together, and each of them.
    allowed: Option<f64>,
    part: Option<f64>,
    next_step: Option<Instant>,
    shortest: Duration,
    /// What it carried of ours at its best, and while nobody is bounded.
    had: f64,
    /// Until then nobody is: others are there, or the link is another one.
    free_until: Option<Instant>,
    /// Others fill the queue, or may do so where the link suddenly carries less.
    is_shared: bool,
    /// Steps in a row without a queue, and of them those in which the rate grew.
    empty: u32,
    grown: u32,
    queue: Queue,
    /// What all send, in the last steps and as a rule.
    rates: [f64; 3],
    rate: f64,
    /// Segments that left while no queue was there, and those of them that left again.
    sent: f64,
    sent_again: f64,
}

impl Path {
    pub fn begin(&mut self) -> u64 {
        self.next_flow += 1;
        self.next_flow
    }

    /// Whether flows send by cubic, for others fill the queue. They yield to loss, and BBR would leave them a tenth of a short
    /// queue's link.
    pub fn yields_to_loss(&self) -> bool {
        self.is_shared && self.random_loss() <= RANDOM_LOSS
    }

    /// The part that the path loses while no queue is there, once known.
    fn random_loss(&self) -> f64 {
        if self.sent >= RANDOM_LOSS_AMONG { self.sent_again / self.sent } else { 0.0 }
    }

    pub fn end(&mut self, flow: u64) {
        self.flows.remove(&flow);
        if self.flows.is_empty() {
            self.next_step = None;
        }
    }

    /// What a flow found; how many bytes a second it may send, if that is bounded.
    pub fn look(&mut self, now: Instant, id: u64, sending: Sending) -> Option<f64> {
        let before = self.flows.get(&id);
        let (mut rate, mut sent, mut sent_again) = (0.0, 0.0, 0.0);
        if let Some(flow) = before {
            let since = |of: fn(&Sending) -> u32| f64::from(of(&sending).wrapping_sub(of(&flow.before)));
            (sent, sent_again) = (since(|s| s.sent), since(|s| s.sent_again));
            let bytes = since(|s| s.arrived) * f64::from(sending.segment_bytes);
            // The link carried what was lost behind it, too.
            rate = bytes * (1.0 + self.random_loss().min(0.1)) / (now - flow.at).as_secs_f64().max(0.001);
        }
        let is_new = before.is_none_or(|flow| !self.is_live(flow, now));
        let since = before.filter(|_| !is_new).map_or(now, |flow| flow.since);
        self.flows.insert(
            id,
            PacedFlow { since, at: now, before: sending, rate, sent, sent_again, round_trip: sending.round_trip },
        );
        match self.next_step {
            Some(at) if now < at => {}
            // Longer ago they all paused.
            Some(at) if now - at <= LIVE_STEPS * self.shortest.max(STEP_MIN) => self.step(now),
            _ => self.begin_again(now),
        }
        if is_new {
            self.share(now);
        }
        self.part
    }

    /// What the link was known to carry is allowed from the start.
    fn begin_again(&mut self, now: Instant) {
        if self.known_at.is_none_or(|at| now - at > KNOWN_FOR) {
            (self.link, self.had) = (None, 0.0);
        }
        (self.allowed, self.queue, self.grown) = (self.link.map(|link| link * FULL), Queue::default(), 0);
        (self.free_until, self.is_shared) = (None, false);
        self.measure_path();
        self.next_step = Some(now + 2 * self.shortest.max(STEP_MIN));
        self.share(now);
    }

    /// A path that got shorter shows it in more than one packet; after losses the kernel has told a third less than it takes.
    fn measure_path(&mut self) {
        let least = |of: fn(&PacedFlow) -> Duration| self.flows.values().map(of).min().unwrap_or_default();
        let shortest = least(|flow| flow.before.shortest);
        if shortest > self.shortest || least(|flow| flow.round_trip) < self.shortest || self.shortest.is_zero() {
            self.shortest = shortest;
        }
    }

    fn is_live(&self, flow: &PacedFlow, now: Instant) -> bool {
        now - flow.at <= LIVE_STEPS * self.shortest.max(STEP_MIN)
    }

    fn live(&self, now: Instant) -> impl Iterator<Item = &PacedFlow> {
        self.flows.values().filter(move |flow| self.is_live(flow, now))
    }

    /// Who takes less than an even part leaves the rest to the others.
    fn share(&mut self, now: Instant) {
        let Some(mut left) = self.allowed else { return self.part = None };
        let began = FOUND_STEPS * self.shortest.max(STEP_MIN);
        // A new flow takes more with each round trip.
        let wanted = |flow: &PacedFlow| if now - flow.since < began { f64::INFINITY } else { flow.rate };
        let mut rates: Vec<f64> = self.live(now).map(wanted).collect();
        rates.sort_by(f64::total_cmp);
        let mut sharing = rates.len() as f64;
        for rate in rates {
            if rate >= left / sharing * PART_USED || sharing == 1.0 {
                break;
            }
            (left, sharing) = (left - rate, sharing - 1.0);
        }
        self.part = Some(left / sharing);
    }

    fn step(&mut self, now: Instant) {
        self.measure_path();
        self.next_step = Some(now + self.shortest.max(STEP_MIN));
        // A host that pauses loses a step, and makes up for it in the next.
        self.rates.rotate_left(1);
        self.rates[2] = self.live(now).map(|flow| flow.rate).sum();
        let mut rates = self.rates;
        rates.sort_by(f64::total_cmp);
        self.rate = rates[1];
        match self.free_until {
            Some(until) if now < until => self.had += (self.rate - self.had) / 8.0,
            Some(_) => {
                let link = Some(self.had.max(LINK_MIN));
                (self.free_until, self.link, self.allowed) = (None, link, link);
            }
            None => self.steer(now),
        }
        self.share(now);
    }

    fn steer(&mut self, now: Instant) {
        if !self.live(now).any(|flow| flow.before.unsent_bytes >= FULL_BYTES) {
            // Whoever sends, or a limit, gives less than the link would take: what arrives says nothing about it.
            (self.queue, self.grown, self.allowed) = (Queue::default(), 0, None);
            return;
        }
        let mut round_trips: Vec<Duration> = self.live(now).map(|flow| flow.round_trip).collect();
        round_trips.sort();
        let Some(round_trip) = round_trips.get(round_trips.len() / 2) else { return };
        let wait = round_trip.saturating_sub(self.shortest);
        if is_queue(wait, self.shortest, QUEUE) {
            (self.empty, self.grown) = (0, 0);
            self.drain(now, wait);
        } else {
            (self.empty, self.queue) = (self.empty + 1, Queue::default());
            if self.empty > MENDED_STEPS {
                self.count_losses(now);
            }
            self.grow();
        }
    }

    fn count_losses(&mut self, now: Instant) {
        let sum = |of: fn(&PacedFlow) -> f64| self.live(now).map(of).sum::<f64>();
        (self.sent, self.sent_again) = (self.sent + sum(|f| f.sent), self.sent_again + sum(|f| f.sent_again));
        if self.sent > COUNTED_MAX {
            (self.sent, self.sent_again) = (self.sent / 2.0, self.sent_again / 2.0);
        }
    }

    fn drain(&mut self, now: Instant, wait: Duration) {
        let (is_long, stands) =
            (is_queue(wait, self.shortest, LONG_QUEUE), is_queue(wait, self.shortest, STANDING_QUEUE));
        let queue = &mut self.queue;
        queue.steps += 1;
        queue.long = if is_long { queue.long + 1 } else { 0 };
        if self.allowed.is_none() || !stands {
            queue.stood = 0;
        } else if queue.stood == 0 || wait < queue.stood_at.mul_f64(SHRUNK) {
            (queue.stood, queue.stood_at) = (1, wait);
        } else {
            queue.stood += 1;
        }
        if self.queue.steps > 1 {
            let link = self.measured();
            self.had = link.max(self.had + (link - self.had) * FORGOTTEN);
            (self.link, self.known_at) = (Some(link), Some(now));
            if self.queue.stood > SHRUNK_STEPS {
                self.queue.stood = 0;
                return self.set_free(now + SHARED_FOR);
            }
            if link < self.had * SAME_LINK {
                return self.set_free(now + FIND_FOR);
            }
        }
        if self.allowed.is_none() && self.queue.steps < FOUND_STEPS {
            // The queue may be of others, beside whom new flows still have to find their rate.
            return;
        }
        // More with each step, lest the link carries less than it seemed to.
        let least = (DRAIN_MIN * f64::from(self.queue.long)).min(DRAIN_MAX);
        let drained = (wait.as_secs_f64() / self.shortest.as_secs_f64() / DRAIN_STEPS).clamp(least, DRAIN_MAX);
        self.allowed = self.link.map(|link| link * (1.0 - drained));
    }

    fn set_free(&mut self, until: Instant) {
        (self.free_until, self.allowed, self.is_shared) = (Some(until), None, true);
    }

    /// What the link carries, for all that arrived since the last step had waited. As much as was allowed says nothing of a
    /// slower one, and less may have come by chance.
    fn measured(&self) -> f64 {
        let link = self.link.unwrap_or(self.rate);
        let all_arrived = self.allowed.is_some_and(|allowed| (self.rate / allowed - 1.0).abs() < ALL_ARRIVED);
        let link = match all_arrived {
            _ if self.rate > link => (link + self.rate) / 2.0,
            true if self.queue.long > 0 => link,
            true => link * (1.0 + GROWTH / 2.0),
            false => link + (self.rate - link) / 5.0,
        };
        link.max(LINK_MIN)
    }

    fn grow(&mut self) {
        self.is_shared &= self.empty <= LEFT_STEPS;
        let Some(link) = self.link else { return };
        let allowed = self.allowed.unwrap_or_default();
        // Hosts that were busy for a while carry as much as before again.
        let link = link.max((link + self.rate) / 2.0).max(link + (self.had - link) * REGAINED);
        self.link = Some(link);
        self.allowed = Some(allowed.max(link * FULL));
        // The link regains less with each step, and never all: that must not keep the rate from growing.
        let has_regained = allowed * (1.0 + GROWTH) > link * FULL;
        // A queue of ours would hide that others are gone.
        if has_regained && !self.is_shared && self.rate > allowed * ALL_USED {
            self.grown += 1;
            let doublings = self.grown.saturating_sub(GROWTH_EVEN).min(GROWTH_DOUBLINGS);
            self.allowed = Some(allowed * (1.0 + GROWTH * f64::from(1 << doublings)));
        }
    }
}

fn is_queue(wait: Duration, shortest: Duration, (least, part): (Duration, f64)) -> bool {
    wait > least.max(shortest.mul_f64(part))
}

/// As one connection sees it.
pub fn has_queue(sending: &Sending) -> bool {
    is_queue(sending.round_trip.saturating_sub(sending.shortest), sending.shortest, QUEUE)
}
