//! Learns from a connection's handshake and its later segments whether it may get early ACKs.

use super::{stream::SCALE_MAX, view::View};
use crate::inline::segment::{ACK, Announced, Head, MSS_DEFAULT, RST, SYN, Segment, Seq};
use arctic_core::model::{Doubt, Mono};
use std::time::Duration;

/// A sender is in bulk with this many full segments in flight. That is just below the initial window of ten.
const BULK_SEGMENTS: usize = 8;
/// The largest segment size that counts towards bulk.
const MSS_COUNTED_MAX: u16 = 1400;
/// The MSS of IPv4 on a path with the smallest MTU that a session can use.
const MSS_SMALL_BELOW: u16 = 1240;
/// An end that acknowledges anything this quickly is near its agent.
const NEAR: Duration = Duration::from_millis(10);
/// The most repetitions of a handshake's last ACK. They end well before the cookie of `synproxy` expires.
const REPEATS_MAX: u8 = 30;
/// The initial hop limits of operating systems. A packet that still has one has passed no router.
const INITIAL_HOP_LIMITS: [u8; 3] = [64, 128, 255];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Stage {
    #[default]
    Unseen,
    Opening {
        has_local_client: bool,
        client: Announced,
    },
    Open,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Distance {
    #[default]
    Unknown,
    /// The local end was shown everything before this sequence number at this time.
    Asked(Seq, Mono),
    /// It was first shown this timestamp at this time. A sender that was slow in its handshake thus gets further chances.
    Stamped(Seq, Mono),
    Near,
}

impl Distance {
    fn after_leaving(self, now: Mono, head: &Head) -> Self {
        let is_prompt = |at| now.saturating_since(at) <= NEAR;
        let is_near = match self {
            _ if INITIAL_HOP_LIMITS.contains(&head.hop_limit) => true,
            Self::Asked(end, at) => head.ack == end && is_prompt(at),
            Self::Stamped(stamp, at) => head.stamps.is_some_and(|stamps| stamps.echo == stamp) && is_prompt(at),
            Self::Unknown | Self::Near => false,
        };
        if is_near { Self::Near } else { self }
    }

    fn after_arriving(self, now: Mono, segment: &Segment<'_>) -> Self {
        match (self, segment.head.stamps) {
            (Self::Near, _) => self,
            _ if !segment.is_bare_ack() => Self::Asked(segment.end(), now),
            (Self::Stamped(known, _), Some(stamps)) if known == stamps.own => self,
            (_, Some(stamps)) => Self::Stamped(stamps.own, now),
            (_, None) => self,
        }
    }
}

#[derive(Default)]
pub(super) struct Handshake {
    stage: Stage,
    distance: Distance,
    is_unusual: bool,
    mss: u16,
    /// How often the last ACK may still be repeated. That is never, unless the latest arriving segment is a SYN-ACK with a closed window.
    pub repeats_left: u8,
    /// Whether the local end has acknowledged the SYN-ACK.
    pub has_last_ack: bool,
}

impl Handshake {
    pub(super) fn is_open(&self) -> bool {
        self.stage == Stage::Open
    }

    pub(super) fn doubt(&self) -> Option<Doubt> {
        match self.stage {
            _ if self.is_unusual => Some(Doubt::Options),
            Stage::Unseen => Some(Doubt::Older),
            Stage::Open if self.distance != Distance::Near => Some(Doubt::Far),
            Stage::Opening { .. } | Stage::Open => None,
        }
    }

    pub(super) fn has_small_mss(&self) -> bool {
        self.mss < MSS_SMALL_BELOW
    }

    pub(super) fn bulk_bytes(&self) -> usize {
        BULK_SEGMENTS * usize::from(self.mss.clamp(MSS_DEFAULT, MSS_COUNTED_MAX))
    }

    /// Handles a segment in either direction.
    pub(super) fn follow(&mut self, now: Mono, segment: &Segment<'_>, is_leaving: bool, view: &mut View) {
        let head = &segment.head;
        if head.has(RST) {
            return;
        }
        if head.has(SYN) {
            self.follow_syn(segment, is_leaving, view);
        } else if self.is_open() {
            self.is_unusual |= head.stamps.is_some() != view.has_stamps;
            self.has_last_ack |= is_leaving;
        }
        self.is_unusual |= segment.is_unusual;
        if !is_leaving {
            let is_closed = head.has(SYN) && head.has(ACK) && head.window == 0;
            self.repeats_left = if is_closed { REPEATS_MAX } else { 0 };
        }

        self.distance = match is_leaving {
            true => self.distance.after_leaving(now, head),
            false => self.distance.after_arriving(now, segment),
        };
    }

    fn follow_syn(&mut self, segment: &Segment<'_>, is_leaving: bool, view: &mut View) {
        let Segment { head, announced, .. } = *segment;
        let (sender, other) =
            if is_leaving { (&mut view.local, &mut view.remote) } else { (&mut view.remote, &mut view.local) };
        match self.stage {
            _ if !head.has(ACK) => {
                *self = Self {
                    stage: Stage::Opening { has_local_client: is_leaving, client: announced },
                    ..Self::default()
                };
            }
            Stage::Opening { has_local_client, client } if has_local_client != is_leaving && head.ack == other.next => {
                let scales = client.window_scale.zip(announced.window_scale).unwrap_or_default();
                other.scale = scales.0.min(SCALE_MAX);
                sender.scale = scales.1.min(SCALE_MAX);
                other.ack = segment.end();
                other.window >>= other.scale;
                view.has_stamps = head.stamps.is_some();
                self.mss = client.mss.min(announced.mss).unwrap_or(MSS_DEFAULT);
                self.stage = Stage::Open;
            }
            _ => return,
        }

        sender.follow(&head);
        sender.next = segment.end();
        // The window of a SYN is not scaled.
        if head.has(ACK) {
            sender.window >>= sender.scale;
        }
        self.is_unusual |= !segment.data.is_empty();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inline::segment::Stamps;

    #[test]
    fn an_end_is_near_once_it_echoes_a_timestamp_promptly() {
        let with_stamps = |own, echo| Head {
            flags: ACK,
            hop_limit: 63,
            stamps: Some(Stamps { own: Seq(own), echo: Seq(echo) }),
            ..Head::default()
        };
        let start = Mono::default();
        let shown = Distance::Unknown.after_arriving(start, &Segment::new(with_stamps(7, 0), &[]));

        for (echo, delay, is_near) in [(7, NEAR, true), (6, NEAR, false), (7, 2 * NEAR, false)] {
            assert_eq!(shown.after_leaving(start + delay, &with_stamps(0, echo)) == Distance::Near, is_near);
        }
    }
}
