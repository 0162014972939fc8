use super::path::{KNOWN_FOR, Path};
use arctic_linux::sockets::Sending;
use std::time::Duration;
use tokio::time::Instant;

const TICK: Duration = Duration::from_millis(10);
/// A tenth of a round trip.
const SHORT: Duration = Duration::from_millis(10);
/// Of who has more to send.
const WAITS: u32 = 300_000;
const MBIT: f64 = 125_000.0;

/// A link with a queue, and flows that send as fast as they may and as BBR lets them: a quarter more than their part.
struct Link {
    now: Instant,
    rate: f64,
    round_trip: Duration,
    /// Bytes that wait, and what others keep there.
    queue: f64,
    foreign: f64,
    /// Hosts that are busy pause, and see a packet later than it came.
    busy: bool,
    /// The path, to a packet that the kernel measured wrongly.
    seems: Option<Duration>,
    ticks: u64,
    path: Path,
    flows: Vec<Sender>,
}

#[derive(Default, Clone)]
struct Sender {
    id: u64,
    /// Bytes a second that it has, if that is bounded.
    has: Option<f64>,
    arrived: f64,
    sent: f64,
    /// In a full queue; it leaves again when that is short.
    lost: f64,
    sent_again: f64,
    bound: Option<f64>,
    next_look: Option<Instant>,
}

fn quiet(round_trip: Duration, shortest: Duration) -> Sending {
    Sending {
        arrived: 0,
        sent: 0,
        sent_again: 0,
        segment_bytes: 1000,
        unsent_bytes: WAITS,
        kept_back: Duration::ZERO,
        round_trip,
        shortest,
    }
}

impl Link {
    fn new(mbps: f64, round_trip_ms: u64, flows: usize) -> Self {
        let mut path = Path::default();
        let flows = (0..flows).map(|_| Sender { id: path.begin(), ..Sender::default() }).collect();
        let round_trip = Duration::from_millis(round_trip_ms);
        Self {
            now: Instant::now(),
            rate: mbps * MBIT,
            round_trip,
            queue: 0.0,
            foreign: 0.0,
            busy: false,
            seems: None,
            ticks: 0,
            path,
            flows,
        }
    }

    fn waits(&self) -> Duration {
        Duration::from_secs_f64((self.queue + self.foreign) / self.rate)
    }

    /// The part that is used of what the link carries, and how long packets wait on average.
    fn run(&mut self, seconds: u64) -> (f64, Duration) {
        let ticks = seconds as u32 * 100;
        let (mut arrived, mut carried, mut waited) = (0.0, 0.0, Duration::ZERO);
        for _ in 0..ticks {
            self.now += TICK;
            let hungry = self.flows.iter().filter(|flow| flow.has.is_none()).count();
            let most = 1.25 * self.rate / hungry as f64;
            let sent: Vec<f64> =
                self.flows.iter().map(|f| f.bound.unwrap_or(most).min(f.has.unwrap_or(most)) * 0.01).collect();
            let all: f64 = sent.iter().sum();
            self.ticks += 1;
            let works = match self.ticks {
                _ if !self.busy => 1.0,
                ticks if ticks % 70 < 3 => 0.0,
                ticks if ticks % 300 < 20 => 0.6,
                _ => 1.0,
            };
            let through = (self.queue + all).min(self.rate * works * 0.01);
            // Two round trips are under way at most.
            let waiting = self.queue + all - through;
            self.queue = waiting.min(self.rate * self.round_trip.as_secs_f64());
            let lost = waiting - self.queue;
            let late = if self.busy { Duration::from_micros(self.ticks * 7919 % 9000) } else { Duration::ZERO };
            let waits = self.waits();
            let round_trip = self.round_trip + waits + late;
            for (flow, sent) in self.flows.iter_mut().zip(sent) {
                flow.arrived += through * sent / all;
                flow.sent += sent;
                flow.lost += lost * sent / all;
                if flow.next_look.is_none_or(|at| self.now >= at) {
                    flow.next_look = Some(self.now + self.round_trip);
                    let shortest = self.seems.unwrap_or(Duration::from_millis(100)).min(self.round_trip);
                    if waits <= SHORT {
                        flow.sent_again += std::mem::take(&mut flow.lost);
                    }
                    let [arrived, sent, sent_again] =
                        [flow.arrived, flow.sent, flow.sent_again].map(|bytes| (bytes / 1000.0) as u32);
                    let unsent_bytes = if flow.has.is_none() { WAITS } else { 0 };
                    let sending = Sending { arrived, sent, sent_again, unsent_bytes, ..quiet(round_trip, shortest) };
                    flow.bound = self.path.look(self.now, flow.id, sending);
                }
            }
            arrived += through;
            carried += self.rate * works * 0.01;
            waited += self.waits();
        }
        (arrived / carried, waited / ticks)
    }
}

#[test]
fn several_flows_fill_a_link_and_leave_its_queue_short() {
    for (mbps, flows) in [(50.0, 2), (500.0, 4), (100.0, 40)] {
        let mut link = Link::new(mbps, 100, flows);
        link.run(5);
        let (used, waits) = link.run(20);
        assert!(used >= 0.95 && waits <= SHORT, "{flows} flows: {used:.3}, {waits:?}");
    }
}

#[test]
fn hosts_that_pause_fill_the_link_all_the_same() {
    for flows in [1, 4] {
        let mut link = Link::new(500.0, 60, flows);
        link.busy = true;
        link.run(5);
        let (used, waits) = link.run(30);
        assert!(used >= 0.9 && waits <= 2 * SHORT, "{flows} flows: {used:.3}, {waits:?}");
    }
}

#[test]
fn what_modest_flows_leave_is_for_the_others() {
    let mut link = Link::new(100.0, 100, 20);
    link.flows[1..].iter_mut().for_each(|flow| flow.has = Some(MBIT));
    link.run(5);
    let (used, waits) = link.run(20);
    assert!(used >= 0.95 && waits <= SHORT, "{used:.3}, {waits:?}");
}

#[test]
fn who_sends_less_than_the_link_carries_is_not_bounded_by_chance() {
    let mut link = Link::new(100.0, 100, 2);
    link.flows.iter_mut().for_each(|flow| flow.has = Some(10.0 * MBIT));
    // Hosts that are busy take as long as a queue.
    link.foreign = 0.02 * link.rate;
    let (used, _) = link.run(20);
    assert!(used >= 0.199, "{used:.3} of 0.2");
}

#[test]
fn a_link_that_carries_more_or_less_than_before_is_followed() {
    let mut link = Link::new(100.0, 100, 4);
    link.run(10);
    link.rate *= 4.0;
    link.run(4);
    let (used, waits) = link.run(10);
    assert!(used >= 0.93 && waits <= SHORT, "more: {used:.3}, {waits:?}");
    link.rate /= 8.0;
    // Others might fill it: for a while nobody is bounded.
    link.run(15);
    let (used, waits) = link.run(10);
    assert!(used >= 0.93 && waits <= SHORT, "less: {used:.3}, {waits:?}");
    let rate = std::mem::replace(&mut link.rate, 0.001 * MBIT);
    link.run(3);
    link.rate = rate;
    link.run(15);
    let (used, _) = link.run(10);
    assert!(used >= 0.93, "after an outage: {used:.3}");
}

#[test]
fn a_link_that_carried_less_for_a_moment_is_soon_asked_for_more_than_ever() {
    for flows in [1, 4] {
        let mut link = Link::new(100.0, 100, flows);
        link.run(10);
        link.rate = 90.0 * MBIT;
        link.run(1);
        link.rate = 150.0 * MBIT;
        link.run(4);
        let (used, _) = link.run(4);
        assert!(used >= 0.95, "{flows} flows: {used:.3}");
    }
}

#[test]
fn a_path_that_becomes_longer_and_a_queue_of_others_take_no_rate() {
    let mut link = Link::new(100.0, 100, 4);
    link.run(10);
    link.round_trip = Duration::from_millis(160);
    link.run(5);
    let (used, _) = link.run(20);
    assert!(used >= 0.9, "longer: {used:.3}");

    let mut link = Link::new(100.0, 100, 4);
    link.run(10);
    link.foreign = 100.0 * MBIT * 0.05;
    link.run(5);
    let (used, _) = link.run(20);
    assert!(used >= 0.9, "beside others: {used:.3}");
    assert!(link.path.yields_to_loss(), "the queue stands whatever we do");
    link.foreign = 0.0;
    link.run(15);
    assert!(!link.path.yields_to_loss(), "they are gone");
}

#[test]
fn a_link_that_suddenly_carries_less_may_be_shared() {
    let mut link = Link::new(100.0, 100, 4);
    link.run(10);
    assert!(!link.path.yields_to_loss());
    link.rate /= 2.0;
    link.run(2);
    assert!(link.path.yields_to_loss(), "others may take the rest");
    link.run(15);
    assert!(!link.path.yields_to_loss(), "nobody does");
}

#[test]
fn a_packet_that_seems_faster_than_the_path_shows_no_queue() {
    let mut link = Link::new(100.0, 100, 4);
    link.run(10);
    link.seems = Some(Duration::from_millis(67));
    let (used, _) = link.run(20);
    assert!(used >= 0.95, "{used:.3}");
    assert!(!link.path.yields_to_loss());
}

#[test]
fn who_comes_later_sees_anew_whether_others_are_there() {
    let mut link = Link::new(100.0, 100, 4);
    link.run(10);
    link.foreign = 100.0 * MBIT * 0.05;
    link.run(25);
    assert!(link.path.yields_to_loss());
    link.flows.iter().for_each(|flow| link.path.end(flow.id));
    let id = link.path.begin();
    link.path.look(link.now, id, quiet(link.round_trip, link.round_trip));
    assert!(!link.path.yields_to_loss());
}

#[test]
fn a_queue_before_a_pause_is_not_held_against_who_comes_later() {
    let mut link = Link::new(100.0, 100, 4);
    link.run(10);
    link.foreign = 100.0 * MBIT * 0.05;
    link.run(1);
    for flow in &mut link.flows {
        link.path.end(flow.id);
        *flow = Sender { id: link.path.begin(), ..Sender::default() };
    }
    link.run(1);
    assert!(!link.path.yields_to_loss(), "it has stood for a second only");
    link.run(2);
    assert!(link.path.yields_to_loss());
}

#[test]
fn what_a_link_carried_is_allowed_from_the_start_for_a_while() {
    let mut link = Link::new(100.0, 100, 4);
    link.run(10);
    link.flows.iter().for_each(|flow| link.path.end(flow.id));
    let begin = |link: &mut Link| {
        let id = link.path.begin();
        let allowed = link.path.look(link.now, id, quiet(link.round_trip, link.round_trip));
        link.path.end(id);
        allowed
    };
    let part = begin(&mut link).expect("known") / link.rate;
    assert!((0.95..=1.0).contains(&part), "{part}");
    link.now += 2 * KNOWN_FOR;
    assert_eq!(begin(&mut link), None);
}
