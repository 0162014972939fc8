//! Recognizes calls, which need no marking. A call is a steady exchange of datagrams at a moderate rate, so games and remote
//! desktops count too. Both directions are judged together, because the acknowledgements of a download are steady as well.

use super::features::Features;
use crate::multiplexer::uplink_load::{Direction, period_of};
use arctic_core::model::Mono;

/// Exchanges are hashed to 2 to the power of this many sets of counters, each of this size.
const SET_BITS: u32 = 5;
const SET_SIZE: usize = 4;
/// In each period, a call has at least this many packets in one direction, and at most this many bytes in either. That is 14
/// packets a second, and 4 Mbit/s.
const PACKETS_MIN: u32 = 7;
const BYTES_MAX: u32 = 250_000;
/// An exchange is a download if one direction's packets have this mean size, and this multiple of the other's bytes. QUIC's
/// packets have at least 1,228 bytes when they are full, whereas video is cut into smaller ones.
const FULL_PACKET_BYTES: u32 = 1220;
const DOWNLOAD_RATIO: u32 = 8;
/// An exchange counts as a call only after this many steady periods, so that the start of a download is not taken for one.
const STEADY_PERIODS: u8 = 2;
/// The packets of a direction are delivered in order for this many periods after its last full-sized packet.
const ORDERED_PERIODS: u64 = 3;
/// An exchange is interactive if the other direction had a packet within this many periods, as even a muted caller sends some.
const ANSWERED_PERIODS: u64 = 20;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Kind {
    Call,
    #[default]
    Other,
    /// The exchange is very fast, or has full-sized packets in one direction and little in the other, like a bulk transfer.
    Download,
}

/// What is known about the exchange of a packet.
#[derive(Clone, Copy)]
pub(super) struct Seen {
    pub kind: Kind,
    /// Whether somebody probably waits for each packet, which nobody does for a one-way trickle such as a log.
    pub is_interactive: bool,
    /// Whether the sender would probably take loss or reordering for congestion.
    pub wants_order: bool,
    /// Whether the packet belongs to a call inside a VPN, and whether it may pass the VPN's other packets.
    pub is_tunnelled: bool,
    pub overtakes: bool,
}

#[derive(Clone, Copy, Default)]
struct Exchange {
    hash: u32,
    period: u64,
    packets: [u32; 2],
    bytes: [u32; 2],
    steady_periods: u8,
    was_download: bool,
    full_packets: [u32; 2],
    packets_before: [u32; 2],
    /// Whether the last two periods have had about as many packets, as speech does and requests rarely do.
    is_regular: [bool; 2],
    last_period: [Option<u64>; 2],
    ordered_until: [u64; 2],
    /// A bit for each of the latest packets, which is set if it looked like media.
    media: [u16; 2],
}

impl Exchange {
    fn count(&mut self, period: u64, way: usize, bytes: u32, looks_like_media: bool) -> Seen {
        if self.period != period {
            let goes_on = self.period + 1 == period && self.is_steady();
            self.steady_periods = if goes_on { self.steady_periods.saturating_add(1) } else { 0 };
            self.was_download = !self.is_moderate() || (self.is_lopsided() && !self.packets.contains(&0));
            let (packets, before) = (self.packets, std::mem::replace(&mut self.packets_before, self.packets));
            self.is_regular = [0, 1]
                .map(|way| packets[way] >= PACKETS_MIN && packets[way].abs_diff(before[way]) <= 2 + packets[way] / 8);
            self.period = period;
            self.packets = [0; 2];
            self.bytes = [0; 2];
            self.full_packets = [0; 2];
        }
        self.packets[way] += 1;
        self.full_packets[way] += u32::from(bytes >= FULL_PACKET_BYTES);
        self.bytes[way] = self.bytes[way].saturating_add(bytes);
        let before = if self.last_period[way].is_none() && looks_like_media { u16::MAX } else { self.media[way] };
        self.media[way] = (before << 1) | u16::from(looks_like_media);
        self.last_period[way] = Some(period);
        if bytes >= FULL_PACKET_BYTES && !looks_like_media {
            self.ordered_until[way] = period + ORDERED_PERIODS;
        }
        let kind = match self.steady_periods {
            _ if !self.is_moderate() => Kind::Download,
            STEADY_PERIODS.. => Kind::Call,
            _ if self.was_download => Kind::Download,
            _ => Kind::Other,
        };
        let (answered, is_media) = (self.last_period[1 - way], self.is_media());
        Seen {
            kind,
            is_interactive: is_media || answered.is_some_and(|last| period < last + ANSWERED_PERIODS),
            wants_order: period < self.ordered_until[way] && answered.is_some() && kind != Kind::Call && !is_media,
            is_tunnelled: false,
            overtakes: false,
        }
    }

    fn is_steady(&self) -> bool {
        self.packets[0].max(self.packets[1]) >= PACKETS_MIN && self.is_moderate() && !self.is_lopsided()
    }

    fn is_lopsided(&self) -> bool {
        let Self { packets, bytes, .. } = self;
        let is_full = |way: usize| {
            bytes[way] / FULL_PACKET_BYTES >= packets[way]
                || (10 * self.full_packets[way] > 9 * packets[way] && !self.is_media())
        };
        (0..2).any(|way| is_full(way) && bytes[way] / DOWNLOAD_RATIO > bytes[1 - way])
    }

    /// Returns whether nearly all recent packets of one direction look like media. A few could resemble RTP by chance.
    fn is_media(&self) -> bool {
        self.media.iter().any(|bits| bits.count_zeros() <= 2)
    }

    fn is_moderate(&self) -> bool {
        self.bytes[0].max(self.bytes[1]) <= BYTES_MAX
    }
}

#[derive(Default)]
pub(super) struct Calls(Vec<[Exchange; SET_SIZE]>);

impl Calls {
    /// Returns the counter of an exchange. A new one replaces the least busy of its set.
    fn find(&mut self, hash: u32, period: u64) -> &mut Exchange {
        self.0.resize_with(1 << SET_BITS, Default::default);
        let set = &mut self.0[(hash >> (u32::BITS - SET_BITS)) as usize];
        let at = set.iter().position(|known| known.hash == hash).unwrap_or_else(|| {
            let worth = |old: &Exchange| {
                (old.period + 1 >= period, old.steady_periods, old.packets[0] + old.packets[1], old.period)
            };
            let at = (0..SET_SIZE).min_by_key(|at| worth(&set[*at])).unwrap_or(0);
            set[at] = Exchange { hash, period, ..Exchange::default() };
            at
        });
        &mut set[at]
    }

    pub fn count(&mut self, now: Mono, direction: Direction, bytes: usize, features: Features) -> Seen {
        let (hash, period, way) = (features.hash, period_of(now), direction as usize);
        let mut is_tunnelled = false;
        if features.may_be_tunnelled_speech {
            let inside = self.find(!hash, period);
            let seen = inside.count(period, way, bytes as u32, features.is_media);
            is_tunnelled = seen.kind == Kind::Call && seen.is_interactive && inside.is_regular[way];
            // Only inside WireGuard may a call overtake a download, because the other VPNs' replay windows are too short.
            if is_tunnelled && features.is_wireguard {
                return Seen { is_tunnelled, overtakes: true, ..seen };
            }
        }
        Seen { is_tunnelled, ..self.find(hash, period).count(period, way, bytes as u32, features.is_media) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn udp(start: &[u8], bytes: usize) -> Features {
        let payload = [start, &vec![0; bytes - 28 - start.len()]].concat();
        let packet = arctic_testing::packets::udp("10.0.0.1", "10.0.0.2", 1, 2, &payload);
        Features::of(&packet, crate::iptun::packet::Header::parse(&packet).ok().as_ref())
    }

    #[test]
    fn answered_full_packets_want_order_unless_they_are_media() {
        let (quic, greased, rtp, srt_control) = (&[0x41][..], &[0x80, 0, 0, 0, 1][..], &[0x90, 96][..], &[0x80, 2][..]);
        for (reply, data, wants_order) in [
            (Some(greased), quic, true),
            (None, quic, false),
            (Some(quic), rtp, false),
            (Some(srt_control), quic, false),
        ] {
            let (mut calls, now) = (Calls::default(), Mono::default());
            reply.inspect(|reply| _ = calls.count(now, Direction::In, 80, udp(reply, 80)));
            assert_eq!(
                calls.count(now, Direction::Out, 1280, udp(data, 1280)).wants_order,
                wants_order,
                "{reply:?} {data:?}"
            );
        }
    }

    #[test]
    fn a_call_inside_a_vpn_is_told_from_the_download_and_overtakes_it_only_in_wireguard() {
        for (first, is_wireguard) in [(4, true), (0x48, false)] {
            let mut calls = Calls::default();
            for ms in (0..2000).step_by(20) {
                let mut count =
                    |direction, bytes| calls.count(Mono::from_ms(ms), direction, bytes, udp(&[first], bytes));
                let [ack, _] = [124, 268].map(|bytes| count(Direction::In, bytes));
                let speech = count(Direction::Out, 268);
                let [.., full] = [1400; 10].map(|bytes| count(Direction::Out, bytes));
                if ms >= 1500 {
                    assert!(speech.is_tunnelled && full.wants_order && !ack.is_tunnelled, "{first} {ms}");
                    assert_eq!((speech.overtakes, speech.wants_order), (is_wireguard, !is_wireguard), "{ms}");
                }
            }
        }
    }
}
