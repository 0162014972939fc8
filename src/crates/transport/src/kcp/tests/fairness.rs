//! Checks that kcp shares a link fairly with a CUBIC flow (RFC 9438), which is what most hosts send.

use super::*;

const PACKET_BYTES: u64 = 1500;

/// A simulated CUBIC sender that always has data. Its windows are counted in packets.
#[derive(Default)]
pub(super) struct Cubic {
    window: f64,
    /// The congestion window of the simulated CUBIC sender just before its last loss (W_max in RFC 9438).
    largest: f64,
    /// When the simulated CUBIC sender last reduced its window after a loss, or `None` during slow start.
    cut_at: Option<Mono>,
    in_flight: f64,
    arrived: u64,
    /// The pending ACKs and loss signals in time order, each with the packet's send time and whether it arrived.
    feedback: BTreeMap<(Mono, u64), (Mono, bool)>,
}

impl Cubic {
    pub fn due(&self) -> Option<Mono> {
        self.feedback.first_key_value().map(|((at, _), _)| *at)
    }

    fn on_feedback(&mut self, now: Mono, left: Mono, arrived: bool) {
        self.in_flight -= 1.0;
        self.arrived += u64::from(arrived);
        match self.cut_at {
            _ if !arrived && self.cut_at.is_none_or(|cut| left > cut) => {
                self.largest = self.window;
                self.window = (self.window * 0.7).max(2.0);
                self.cut_at = Some(now);
            }
            None if arrived => self.window += 1.0,
            Some(cut) if arrived => {
                let since = (now - cut + (now - left)).as_secs_f64() - (self.largest * 0.3 / 0.4).cbrt();
                let wanted = 0.4 * since.powi(3) + self.largest;
                self.window += (wanted - self.window).clamp(0.0, self.window / 2.0) / self.window;
            }
            _ => {}
        }
    }
}

impl World {
    fn start_cross_traffic(&mut self) {
        self.other = Some(Cubic { window: 10.0, ..Cubic::default() });
        self.send_cross_traffic();
    }

    fn send_cross_traffic(&mut self) {
        let (Some(other), Some(rate)) = (&mut self.other, self.link.rate_mbps) else { return };
        while other.in_flight + 1.0 <= other.window {
            other.in_flight += 1.0;
            let free = self.free_at[1].max(self.now);
            let arrives = free - self.now <= self.link.longest_wait();
            let sent = free + Duration::from_secs_f64(PACKET_BYTES as f64 * 8.0 / (rate * 1e6));
            if arrives {
                self.free_at[1] = sent;
            }
            self.sequence += 1;
            other.feedback.insert((sent + self.link.delay * 2, self.sequence), (self.now, arrives));
        }
    }

    pub(super) fn ack_cross_traffic(&mut self) {
        if let Some(other) = &mut self.other
            && let Some((_, (left, arrived))) = other.feedback.pop_first()
        {
            other.on_feedback(self.now, left, arrived);
            self.send_cross_traffic();
        }
    }
}

/// Returns the megabytes that a kcp download and the CUBIC flow each transfer in 20 s, after competing for 5 s.
fn shares(queue: u32, is_known: bool, seed: u8) -> [f64; 2] {
    let link = Link { rate_mbps: Some(20.0), queue, ..Link::new(30) };
    let (mut world, handle) = World::connected(link, seed);
    if is_known {
        world.open(handle, vec![], pattern(5_000_000, 1));
        world.run_until(Duration::from_secs(20), World::all_done_mut);
        world.run_for(Duration::from_secs(1));
    }
    world.start_cross_traffic();
    world.run_for(Duration::from_secs(5));
    let stream = world.open(handle, vec![], pattern(60_000_000, 2));
    let carried = |w: &World| {
        [w.work[0][&(handle, stream)].got.len() as f64, (w.other.as_ref().unwrap().arrived * PACKET_BYTES) as f64]
    };
    world.run_for(Duration::from_secs(5));
    let before = carried(&world);
    world.run_for(Duration::from_secs(20));
    let after = carried(&world);
    [0, 1].map(|n| (after[n] - before[n]) / 1e6)
}

#[test]
fn kcp_and_cubic_each_get_at_least_half_of_a_fair_share() {
    for (queue, is_known) in [(1, true), (1, false), (4, true), (4, false)] {
        let [own, other] = shares(queue, is_known, 1);
        eprintln!("queue of {queue} RTTs, path known: {is_known}: kcp {own:.0} MB, CUBIC {other:.0} MB");
        assert!(own.min(other) >= (own + other) / 4.0, "kcp {own:.0} MB, CUBIC {other:.0} MB");
    }
}
