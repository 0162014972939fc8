//! The two ends of one flow. A UDP flow may carry a download, a stream and a call at once, as a VPN does.

use super::{Controller, Mix, transfer::Transfer};
use crate::{
    Call,
    load::{HUB, SITE},
    random::SplitMix,
};
use arctic_core::wire::ip::{TCP, UDP};
use std::time::Duration;

const HEADERS_BYTES: usize = 28;
const NUMBER_AT: usize = HEADERS_BYTES + 4;
const INPUT_BYTES: usize = 88;
/// A call's packets inside a VPN.
const SPEECH_BYTES: usize = Call::VOICE.bytes + 60;
const SECOND_NS: u64 = 1_000_000_000;

/// A game or a video, which keeps its rate whatever happens to its packets.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Media {
    pub mbps: f64,
    pub frames_per_second: u64,
    /// The size of the largest IP packet.
    pub bytes: usize,
    /// The size of a frame varies by up to this share, and so does that of each second's frames together.
    pub variation: f64,
    /// The first frame of each second is this many times as large as the others.
    pub key_frame: f64,
    /// The number of packets that the receiver sends in a second, such as a player's input or RTCP.
    pub answers_per_second: u64,
    /// Whether the receiver sends each packet back. Its delay and its loss are then those of the round trip.
    pub is_echoed: bool,
}

#[derive(Clone, Copy)]
pub(super) enum Message {
    Data(usize),
    Ack(usize),
    /// A packet of the stream or the call, with its index in [`Program::timed`].
    Timed(usize),
    /// A packet that the site sends back as `Timed`.
    Echoed(usize),
    Other,
}

/// The messages that one end is about to send, each with the size of its packet.
pub(super) type Outbox = Vec<(Message, usize)>;

/// A packet of the hub whose delay matters.
pub(super) struct Timed {
    pub is_speech: bool,
    pub sent_ns: u64,
    pub delay_ns: Option<u64>,
}

pub(crate) struct Program {
    mix: Mix,
    requested_ns: u64,
    pub(super) start_ns: u64,
    pub(super) transfer: Option<Transfer>,
    pub(super) timed: Vec<Timed>,
    frames: u64,
    scene: f64,
    answers: u64,
    spoken: [u64; 2],
    outboxes: [Outbox; 2],
    /// The message of each packet that has been sent, until it arrives.
    messages: Vec<Option<Message>>,
    random: SplitMix,
}

impl Program {
    pub(crate) fn new(mix: Mix, now: u64, rtt: Duration, seed: u64) -> Self {
        // The site asks first, and repeats its request in case it is lost.
        let start_ns = now + rtt.as_nanos() as u64;
        Self {
            mix,
            requested_ns: now,
            start_ns,
            transfer: mix.download.map(|download| Transfer::new(download, start_ns, rtt, seed)),
            timed: vec![],
            frames: 0,
            scene: 1.0,
            answers: 0,
            spoken: [0; 2],
            outboxes: [vec![(Message::Other, INPUT_BYTES); 3], vec![]],
            messages: vec![],
            random: SplitMix(seed),
        }
    }

    pub(crate) fn downloaded_bytes(&self) -> usize {
        self.transfer.as_ref().map_or(0, |transfer| transfer.delivered * transfer.download.bytes)
    }

    /// Returns the time from the request until a download of a fixed size was acknowledged.
    pub(crate) fn download_time(&self) -> Option<Duration> {
        Some(Duration::from_nanos(self.transfer.as_ref()?.finished_ns? - self.requested_ns))
    }

    /// Returns when an end's next frame or answer is due.
    fn media_ns(&self, side: usize) -> Option<u64> {
        let media = self.mix.media?;
        let (count, rate) =
            if side == HUB { (self.frames, media.frames_per_second) } else { (self.answers, media.answers_per_second) };
        Some(self.start_ns + (count * SECOND_NS).checked_div(rate)?)
    }

    fn speech_ns(&self, side: usize) -> Option<u64> {
        self.mix.has_call.then(|| self.start_ns + self.spoken[side] * Call::VOICE.interval.as_nanos() as u64)
    }

    pub(crate) fn due_ns(&self, side: usize) -> Option<u64> {
        let transfer = self.transfer.as_ref().and_then(|transfer| transfer.due_ns(side == HUB));
        let waiting = (!self.outboxes[side].is_empty()).then_some(0);
        [transfer, waiting, self.media_ns(side), self.speech_ns(side)].into_iter().flatten().min()
    }

    fn push_timed(&mut self, sent_ns: u64, is_speech: bool, bytes: usize) {
        let is_echoed = !is_speech && self.mix.media.is_some_and(|media| media.is_echoed);
        let message = if is_echoed { Message::Echoed } else { Message::Timed };
        self.outboxes[HUB].push((message(self.timed.len()), bytes));
        self.timed.push(Timed { is_speech, sent_ns, delay_ns: None });
    }

    fn push_frame(&mut self, at: u64, media: Media) {
        let mut vary = || 1.0 + media.variation * (2.0 * self.random.fraction() - 1.0);
        let is_key = self.frames.is_multiple_of(media.frames_per_second);
        self.scene = if is_key { vary() } else { self.scene };
        let usual = media.mbps * 125_000.0 / (media.frames_per_second as f64 - 1.0 + media.key_frame);
        let bytes = (usual * self.scene * if is_key { media.key_frame } else { vary() }) as usize;
        for start in (0..bytes).step_by(media.bytes) {
            self.push_timed(at, false, (bytes - start).clamp(INPUT_BYTES, media.bytes));
        }
        self.frames += 1;
    }

    /// Returns the IP packets that an end sends now.
    pub(crate) fn poll(&mut self, now: u64, side: usize) -> Vec<Vec<u8>> {
        while let Some(at) = self.speech_ns(side).filter(|at| *at <= now) {
            self.spoken[side] += 1;
            match side {
                HUB => self.push_timed(at, true, SPEECH_BYTES),
                _ => self.outboxes[SITE].push((Message::Other, SPEECH_BYTES)),
            }
        }
        while let Some((at, media)) = self.media_ns(side).filter(|at| *at <= now).zip(self.mix.media) {
            if side == HUB {
                self.push_frame(at, media);
            } else {
                self.answers += 1;
                self.outboxes[SITE].push((Message::Other, INPUT_BYTES));
            }
        }
        if let Some(transfer) = &mut self.transfer {
            transfer.poll(now, side == HUB, &mut self.outboxes[side]);
        }
        let is_tcp = self.mix.download.is_some_and(|download| download.controller == Controller::LinuxTcp);
        let protocol = if is_tcp { TCP } else { UDP };
        let build = |(message, bytes): (Message, usize)| {
            let mut packet = vec![0; bytes];
            (packet[0], packet[9], packet[15 + 4 * side], packet[19 - 4 * side]) = (0x45, protocol, 1, 2);
            packet[2..4].copy_from_slice(&(bytes as u16).to_be_bytes());
            packet[HEADERS_BYTES] = if self.mix.is_wireguard { 4 } else { 0 };
            packet[NUMBER_AT..][..8].copy_from_slice(&(self.messages.len() as u64).to_be_bytes());
            self.messages.push(Some(message));
            packet
        };
        self.outboxes[side].drain(..).map(build).collect()
    }

    /// # Panics
    ///
    /// Panics if the packet has arrived before.
    pub(crate) fn on_packet(&mut self, now: u64, packet: &[u8]) {
        let index = u64::from_be_bytes(*packet[NUMBER_AT..].first_chunk().expect("a packet has a number"));
        match (self.messages[index as usize].take().expect("no packet arrives twice"), &mut self.transfer) {
            (Message::Timed(index), _) => self.timed[index].delay_ns = Some(now - self.timed[index].sent_ns),
            (Message::Echoed(index), _) => self.outboxes[SITE].push((Message::Timed(index), packet.len())),
            (Message::Data(number), Some(transfer)) => transfer.on_data(now, number, &mut self.outboxes[SITE]),
            (Message::Ack(count), Some(transfer)) => transfer.on_ack(now, count),
            _ => {}
        }
    }
}
