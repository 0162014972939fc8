//! Judges a flow by what it does, because encryption hides what it is (docs/internals/transport.md).
//!
//! ```text
//!          keeps its rate                  grows in every RTT, or slows down after a loss
//!    New -----------------> Stream -------------------------------------------------------> Download or Mixed
//!     |                       ^                                                               |    ^
//!     |                       +-- ignores a stall or drops, or shows no sign for a while -----+    |
//!     +--------------------------------------------------------------------------------------------+
//! ```
//!
//! Only the sending peer judges. A wrong verdict of `Stream` leaves a download as slow as by plain routing, whereas a wrong
//! verdict of `Download` stalls a stream. So a flow must earn that verdict, and each stall tests it.

use super::calls::{Cadence, FULL_PACKET_BYTES};
use crate::{
    multiplexer::uplink_load::{Direction, period_of},
    packet::MTU_BYTES,
};
use arctic_core::model::{Mono, Treatment};
use std::time::Duration;

/// Smaller packets hold acknowledgements, speech or a game's state. Every link carries 576 bytes, so a download has no reason
/// to use them.
pub(super) const DATA_MIN_BYTES: usize = 500;
/// A flow's rate is measured in rounds of one RTT, but of at least this time, which spans a frame of a video.
const ROUND_MIN: Duration = Duration::from_millis(40);
/// The factor by which slow start grows at least in each round.
const GROWTH: f64 = 1.3;
/// A flow has slowed down if it keeps at most this share of its rate. CUBIC keeps 0.7.
const SLOWDOWN: f64 = 0.87;
/// A flow is elastic at this many signs. A slowdown is one, and so is being acknowledged. An ignored loss takes one away.
const SIGNS: i8 = 2;
/// A flow counts as acknowledged if the other end sends a small packet for at most this many of its data packets.
const ACKNOWLEDGED_EVERY: u32 = 6;
/// A flow is no longer elastic when it has shown no sign of that for this long. It spans the pause between a video's segments.
const ELASTIC_FOR: Duration = Duration::from_secs(10);
/// A new flow counts as steady once it has neither grown nor had a backlog for this long.
const STEADY_AFTER: Duration = Duration::from_secs(2);
/// After a longer pause, a flow's data has ended, and its rates are measured again.
const DATA_PAUSE_MAX: Duration = Duration::from_secs(2);
/// The longest pause between two frames of a video.
const FRAME_PAUSE_MAX: Duration = Duration::from_millis(150);
/// A flow that has kept its rate without acknowledgements is taken to contain a stream for this long.
const STREAM_PART_FOR: Duration = Duration::from_secs(30);
/// For this long after a packet of a download has arrived, small packets count as its acknowledgements, and not as a call.
const ANSWERS_DOWNLOAD_FOR: Duration = Duration::from_secs(2);
/// A direction counts towards a flow's reported treatment if it was used within this time before the flow's latest packet.
const TREATMENT_SPAN: Duration = Duration::from_secs(2);
/// A flow is idle after this time without a packet.
const IDLE_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Kind {
    /// Occasional packets, such as DNS lookups.
    #[default]
    Messages,
    Call,
    /// A flow of data that has not shown yet how it behaves. It has neither a stream's priority nor a download's protection.
    New,
    Stream,
    Download,
    /// A download that shares its flow with a call or a stream, as in a VPN.
    Mixed,
}

impl Kind {
    pub(crate) fn is_elastic(self) -> bool {
        matches!(self, Self::Download | Self::Mixed)
    }
}

/// How long a packet waits at the receiver for those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    /// It waits only for parity, and is never retransmitted.
    Brief,
    Reliable,
}

#[derive(Clone, Copy)]
pub(super) struct Verdict {
    pub kind: Kind,
    pub order: Option<Order>,
    /// Whether the other end sends too, so that somebody probably waits for each packet. Nobody does for a log.
    pub is_interactive: bool,
    pub has_speech: bool,
    /// Whether the packet is speech that may pass the download in its flow.
    pub overtakes: bool,
}

impl Verdict {
    /// Returns whether the flow needs short queues. `is_media` tells whether it does even if nobody answers.
    pub(crate) fn has_call(self, is_media: bool) -> bool {
        (self.kind == Kind::Call && (self.is_interactive || is_media))
            || (self.has_speech && self.is_interactive)
            || self.kind == Kind::Mixed
    }
}

/// What the session knows about a packet that it is about to queue.
#[derive(Clone, Copy)]
pub(super) struct Sending {
    pub bytes: usize,
    pub rtt: Duration,
    /// Whether the flow's packets wait, here or in the network.
    pub has_backlog: bool,
    /// Whether the protocol waits for each gap by itself, so that there is nothing to judge.
    pub is_tcp: bool,
    /// Whether the flow's receiver accepts packets that many later ones have overtaken.
    pub allows_overtaking: bool,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum State {
    #[default]
    New,
    Steady,
    Elastic,
}

#[derive(Clone, Copy, Default)]
struct Round {
    start: Mono,
    bytes: f64,
    packets: u32,
    answers: u32,
    /// The packets that differed in size from the one before, and those that found no backlog.
    resized: u32,
    unqueued: u32,
    longest_pause: Duration,
}

/// Watches for two rounds how a flow reacts to a lost packet, or to the stall while that is retransmitted.
#[derive(Clone, Copy, Default)]
struct Trial {
    is_stall: bool,
    start: Mono,
    /// The lowest recent rate, which excludes a video's key frames, and the bytes since the start.
    rate_before: f64,
    bytes: f64,
    /// The longest time without data, and the time up to which a pause is only that between two frames.
    silence: Duration,
    usual_pause: Duration,
    /// Whether a packet has found no backlog.
    has_drained: bool,
    has_begun: bool,
}

#[derive(Default)]
pub(super) struct Behaviour {
    cadence: Cadence,
    state: State,
    /// When a steady flow last grew or had a backlog, or when an elastic flow last showed that it is.
    since: Mono,
    /// The signs of a download, less the losses and stalls that the flow has ignored.
    signs: i8,
    round: Round,
    /// The data packets of the last round, and the size of the latest one.
    packets_before: u32,
    size: usize,
    /// A bit for each of the latest data packets, which is set if it was clearly shorter than the one before.
    shortened: u32,
    round_length: Duration,
    /// The rates of the last rounds, newest first, and how many of them in a row have grown.
    rates: [f64; 3],
    grown_rounds: i8,
    /// The longest pause of each of those rounds.
    pauses: [Duration; 3],
    /// The rate when the flow last grew.
    level: f64,
    /// By how much the recent answers exceed those of a flow that just counts as acknowledged.
    surplus: f64,
    is_acknowledged: bool,
    /// Whether the last round looked like a transfer: its packets had one size, and were acknowledged.
    is_suspect: bool,
    /// Whether the last round ended with a long pause, as after a game's occasional snapshot.
    is_intermittent: bool,
    trial: Option<Trial>,
    /// Until when the flow is taken to have a part that keeps its rate.
    has_stream_until: Mono,
    data_at: Option<Mono>,
    /// For each direction, a bit for each of the latest packets, which is set if it looked like RTP.
    rtp: [u16; 2],
    /// Whether the data has had a full packet, or two in one round. Single smaller packets are whole messages.
    has_flight: bool,
    answered_at: Option<Mono>,
    /// For each direction, how it was last treated and when.
    treated: [Option<(Treatment, Mono)>; 2],
}

impl Behaviour {
    pub(crate) fn on_sent(&mut self, now: Mono, sending: Sending) -> Verdict {
        let may_be_speech = self.cadence.count(period_of(now), Direction::Out, sending.bytes);
        if sending.bytes >= DATA_MIN_BYTES {
            self.on_data(now, sending);
        }
        let has_data = self.has_data(now) && self.has_flight && self.answered_at.is_some();
        let has_speech = self.cadence.has_speech(Direction::Out);
        let is_mixed = (has_speech && !sending.allows_overtaking) || now < self.has_stream_until;
        let kind = match self.state {
            _ if has_data && sending.is_tcp => Kind::Download,
            State::Elastic if has_data && is_mixed => Kind::Mixed,
            State::Elastic if has_data => Kind::Download,
            State::New if has_data && self.may_begin_download() => Kind::New,
            _ if self.is_call(now) => Kind::Call,
            State::New if has_data => Kind::New,
            _ if has_data || self.cadence.is_bulk() => Kind::Stream,
            _ => Kind::Messages,
        };
        let order = has_data.then_some(if kind == Kind::Download { Order::Reliable } else { Order::Brief });
        let overtakes = sending.allows_overtaking && has_speech && may_be_speech && kind == Kind::Download;
        let is_interactive = self.answered_at.is_some_and(|at| now - at < ELASTIC_FOR);
        Verdict { kind, order, is_interactive, has_speech, overtakes }
    }

    /// Counts a packet, and returns whether nearly all recent ones of its direction look like RTP. A few may do so by chance.
    pub(crate) fn is_media(&mut self, direction: Direction, is_rtp: bool) -> bool {
        let bits = &mut self.rtp[direction as usize];
        *bits = (*bits << 1) | u16::from(is_rtp);
        bits.count_zeros() <= 2
    }

    /// Records how a sent packet is treated, after its class has had its say.
    pub(crate) fn on_treated(&mut self, now: Mono, kind: Kind) {
        let treatment = match kind {
            Kind::Messages => Treatment::Messages,
            Kind::Call => Treatment::Call,
            Kind::New | Kind::Stream | Kind::Mixed => Treatment::Stream,
            Kind::Download => Treatment::Download,
        };
        self.treated[Direction::Out as usize] = Some((treatment, now));
    }

    /// Counts a packet of the other end, whose order shows the peer's verdict.
    pub(crate) fn on_received(&mut self, now: Mono, bytes: usize, order: Option<Order>) -> Verdict {
        self.cadence.count(period_of(now), Direction::In, bytes);
        self.round.answers += u32::from(bytes < DATA_MIN_BYTES);
        self.answered_at = Some(now);
        let (kind, treatment) = match order {
            Some(Order::Reliable) => (Kind::Download, Treatment::Download),
            _ if self.cadence.is_call() && !self.is_elastic(now) => (Kind::Call, Treatment::Call),
            None if !self.cadence.is_bulk() => (Kind::Messages, Treatment::Messages),
            _ => (Kind::Stream, Treatment::Stream),
        };
        self.treated[Direction::In as usize] = Some((treatment, now));
        let is_interactive = self.treated[Direction::Out as usize].is_some_and(|(_, at)| now - at < ELASTIC_FOR);
        Verdict { kind, order, is_interactive, has_speech: self.cadence.has_speech(Direction::In), overtakes: false }
    }

    /// Records that the flow's receiver has just seen a loss that parity did not repair, or a stall if the packet was reliable.
    pub(crate) fn on_gap(&mut self, now: Mono, order: Order) {
        // A transfer that loses packets from its start never grows, so a stall must test it. A stream's clock is more even.
        let is_uneven =
            self.rates.iter().any(|rate| *rate > 0.0 && rate.min(self.rates[0]) < SLOWDOWN * rate.max(self.rates[0]));
        if self.state == State::New && self.is_suspect && is_uneven {
            return self.enter(now, State::Elastic, 1);
        }
        self.begin_trial(now, order == Order::Reliable);
    }

    /// Records that the flow's queue has dropped or marked a packet, which its sender sees one round later.
    pub(crate) fn on_congestion(&mut self, now: Mono) {
        self.begin_trial(now + self.round_length, false);
    }

    pub(crate) fn treatment(&self, now: Mono) -> Option<Treatment> {
        let latest = self.treated.iter().flatten().map(|(_, at)| *at).max().filter(|at| now - *at < IDLE_AFTER)?;
        self.treated
            .iter()
            .flatten()
            .filter(|(_, at)| latest - *at < TREATMENT_SPAN)
            .map(|(treatment, _)| *treatment)
            .max()
    }

    /// Returns whether the flow has kept its rate for a while, so that a packet is useless once it is late.
    pub(crate) fn is_steady(&self, now: Mono) -> bool {
        (self.state == State::Steady && self.has_data(now)) || (self.is_call(now) && !self.is_elastic(now))
    }

    pub(crate) fn is_idle(&self, now: Mono) -> bool {
        self.treatment(now).is_none()
    }

    /// Returns how much would be lost by forgetting the exchange.
    pub(crate) fn worth(&self, now: Mono) -> impl Ord + use<> {
        let Cadence { period, steady_periods, .. } = self.cadence;
        (period + 1 >= period_of(now), steady_periods > 0 || self.is_elastic(now), self.cadence.packets(), period)
    }

    /// Returns whether full packets are in their first three rounds. Even beside a call, a loss there would end a slow start.
    fn may_begin_download(&self) -> bool {
        self.size >= FULL_PACKET_BYTES as usize && self.rates[2] == 0.0
    }

    fn is_elastic(&self, now: Mono) -> bool {
        self.state == State::Elastic && self.has_data(now)
    }

    fn has_data(&self, now: Mono) -> bool {
        self.data_at.is_some_and(|at| now - at < DATA_PAUSE_MAX)
    }

    fn is_call(&self, now: Mono) -> bool {
        let answers = |(treatment, at)| treatment == Treatment::Download && now - at < ANSWERS_DOWNLOAD_FOR;
        self.cadence.is_call() && !self.treated[Direction::In as usize].is_some_and(answers)
    }

    fn on_data(&mut self, now: Mono, Sending { bytes, rtt, has_backlog, .. }: Sending) {
        let pause = self.data_at.replace(now).map_or(Duration::MAX, |before| now - before);
        self.round_length = rtt.max(ROUND_MIN);
        if let Some(trial) = self.trial.as_mut().filter(|trial| now > trial.start || trial.has_begun) {
            // Measure from the start of a frame, because a part of the pause between two frames would look like a slowdown.
            if !std::mem::replace(&mut trial.has_begun, true) && pause < trial.usual_pause {
                trial.start = now;
            }
            trial.silence = trial.silence.max(pause);
            trial.has_drained |= !has_backlog;
            if now - trial.start < 2 * self.round_length {
                trial.bytes += bytes as f64;
            } else {
                self.end_trial(now, rtt);
            }
        }
        self.has_flight = (self.has_flight && pause <= DATA_PAUSE_MAX)
            || pause < self.round_length
            || bytes >= FULL_PACKET_BYTES as usize;
        if pause > DATA_PAUSE_MAX {
            // Whatever kept its rate has ended.
            (self.round, self.rates, self.grown_rounds) = (Round { start: now, ..Round::default() }, [0.0; 3], 0);
            (self.has_stream_until, self.level, self.surplus, self.packets_before) = (now, 0.0, 0.0, 0);
            if self.state != State::Elastic || now - self.since > ELASTIC_FOR {
                self.enter(now, State::New, 0);
            }
        } else {
            self.round.longest_pause = self.round.longest_pause.max(pause);
            if now - self.round.start >= self.round_length {
                self.end_round(now);
            }
        }
        self.round.bytes += bytes as f64;
        self.round.packets += 1;
        self.shortened = (self.shortened << 1) | u32::from(bytes < self.size - self.size / 16);
        self.round.resized += u32::from(std::mem::replace(&mut self.size, bytes) != bytes);
        self.round.unqueued += u32::from(!has_backlog);
        // The queue may be that of other traffic, which must not keep a new stream from its priority.
        if has_backlog && !self.is_intermittent && (self.state != State::New || self.is_acknowledged) {
            self.since = now;
        }
    }

    fn end_round(&mut self, now: Mono) {
        let round = std::mem::replace(&mut self.round, Round { start: now, ..Round::default() });
        let rate = round.bytes / (now - round.start).as_secs_f64();
        // A stall delays the answers to a later round, so several rounds count together.
        let asked = std::mem::replace(&mut self.packets_before, round.packets);
        self.surplus = self.surplus * 0.75 + f64::from(round.answers * ACKNOWLEDGED_EVERY) - f64::from(asked);
        self.is_acknowledged = self.surplus >= 0.0;
        self.is_intermittent = now - round.start >= 4 * self.round_length;
        let is_clocked = self.answered_at >= Some(round.start) && !self.is_intermittent;
        // The growth of a packet or two is chance.
        let has_grown = is_clocked && asked > 2 && rate >= GROWTH * self.rates[0];
        self.grown_rounds = if has_grown { self.grown_rounds.saturating_add(1) } else { 0 };
        // A video's key frame is one round of growth too, but a flow's first frame is its largest.
        let is_starting = self.rates[1] == 0.0;
        let signs = self.grown_rounds.saturating_add(i8::from(self.is_acknowledged) * (1 + i8::from(is_starting)));
        self.rates = [rate, self.rates[0], self.rates[1]];
        self.pauses = [round.longest_pause, self.pauses[0], self.pauses[1]];
        let is_higher = rate > GROWTH * self.level;
        if is_higher {
            (self.level, self.since) = (rate, now);
        }
        // Each frame of a video ends with a shorter packet.
        self.is_suspect = self.is_acknowledged
            && !self.is_intermittent
            && round.packets > 2
            && round.resized <= u32::from(is_starting);
        match self.state {
            _ if signs > SIGNS => self.enter(now, State::Elastic, SIGNS),
            // These two are weaker signs, so the first stall that the flow ignores refutes them.
            State::New if self.is_suspect && round.unqueued == 0 => self.enter(now, State::Elastic, 1),
            State::New | State::Steady if self.is_suspect && is_higher && !is_starting => {
                self.enter(now, State::Elastic, 1)
            }
            State::New if now - self.since > STEADY_AFTER => self.enter(now, State::Steady, self.signs),
            State::Elastic if now - self.since > ELASTIC_FOR => self.enter(now, State::Steady, 0),
            // What grows out of a stream that nobody acknowledges has joined that stream, and not replaced it.
            State::New | State::Steady if !self.is_acknowledged && !is_starting && !has_grown => {
                self.has_stream_until = now + STREAM_PART_FOR
            }
            _ => {}
        }
    }

    fn begin_trial(&mut self, start: Mono, is_stall: bool) {
        let rate_before = self.rates.into_iter().filter(|rate| *rate > 0.0).min_by(f64::total_cmp);
        // A game's occasional large packets have no rate that could fall.
        let is_measurable =
            |rate: &f64| rate * self.round_length.as_secs_f64() > MTU_BYTES as f64 && !self.is_intermittent;
        if let Some(rate_before) = rate_before.filter(is_measurable).filter(|_| self.trial.is_none()) {
            // No video pauses for longer, but a download on a long path does between its windows.
            let usual_pause =
                self.pauses.into_iter().min().map(|pause| pause * 3 / 2).filter(|pause| *pause <= FRAME_PAUSE_MAX);
            let usual_pause = usual_pause.unwrap_or_default().max(ROUND_MIN);
            self.trial = Some(Trial { is_stall, start, rate_before, usual_pause, ..Trial::default() });
        }
    }

    fn end_trial(&mut self, now: Mono, rtt: Duration) {
        let Some(trial) = self.trial.take() else { return };
        let expected = trial.rate_before * (now - trial.start).as_secs_f64();
        let has_slowed = trial.bytes < SLOWDOWN * expected;
        if trial.is_stall {
            // A stall of one RTT exhausts a download's window. That of a paced download has room to spare at times.
            if has_slowed || trial.silence > (rtt / 2).max(trial.usual_pause) {
                return self.enter(now, State::Elastic, (2 * SIGNS).min(self.signs + SIGNS));
            } else if rtt > ROUND_MIN {
                self.signs = (-SIGNS).max(self.signs - 1);
            }
        } else if has_slowed {
            self.signs = (2 * SIGNS).min(self.signs + 1);
        } else if trial.bytes < GROWTH * expected && !(self.state == State::Elastic && trial.has_drained) {
            // Slow start grows in spite of a loss, and a download that fills the path answers a drop with a shorter queue.
            self.signs = (-SIGNS).max(self.signs - 1);
        }
        // A paced download ignores its first losses, so those do not count against a flow that looks like a transfer.
        if has_slowed && (self.is_suspect || self.signs + i8::from(self.is_acknowledged) >= SIGNS) {
            self.enter(now, State::Elastic, self.signs.max(SIGNS));
        } else if self.signs <= -SIGNS || (trial.is_stall && self.signs <= 0) {
            self.enter(now, State::Steady, self.signs);
        }
    }

    fn enter(&mut self, now: Mono, state: State, signs: i8) {
        // A sender that waits for its window fills its packets. One that often does not sends frames, whose sizes vary by chance.
        if state == State::Elastic && self.shortened.count_ones() > u32::BITS / 6 {
            return;
        }
        (self.state, self.since, self.signs) = (state, now, signs);
    }
}
