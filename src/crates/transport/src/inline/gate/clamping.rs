//! Gives a carried connection the MSS that the wire would have left.
//!
//! A provider whose path drops large packets silently lowers the MSS of each handshake, which it does not see in a session. The
//! connection would stall once it fell to the wire. So the server's agent learns that limit from the probe of the SYN, and applies
//! it to the SYN and to its answer.

use super::Gate;
use crate::{
    inline::{
        probe::{Kind, Subject},
        segment::{MSS_DEFAULT, Segment, set_mss},
    },
    iptun::{
        offload::Offload,
        packet::{Header, Part},
    },
};

/// The MSS with which the probe of the peer's SYN has arrived.
#[derive(Debug, Clone, Copy)]
pub(super) struct WireMss {
    bytes: u16,
    /// Whether the SYN had a larger one. Otherwise it is only the client's own, which says nothing about the other direction.
    is_clamped: bool,
}

impl Gate {
    /// Notes the MSS of a probe that [`Gate::handle_probe`] has just handled.
    pub fn note_mss(&mut self, subject: Subject, probe: &[u8], header: &Header) {
        let Subject::Own(flow, Kind::Opening(_)) = subject else { return };
        let Some(entry) = self.flows.get_mut(&flow) else { return };
        // The kernel may not have completed the checksum of a probe from a guest on the same machine.
        let unchecked = Offload { needs_checksum: true, segment_bytes: None };
        let Some(mss) = Segment::parse(probe, header, unchecked).and_then(|syn| syn.announced.mss) else { return };

        let bytes = mss.max(MSS_DEFAULT);
        entry.wire_mss =
            entry.wire_mss.filter(|known| known.bytes == bytes).or(Some(WireMss { bytes, is_clamped: false }));
    }

    /// Lowers the MSS of a SYN that may be delivered, or that of its answer which enters the session.
    pub fn clamp_mss(&mut self, subject: Subject, packet: &mut [u8], header: &Header, offload: Offload) {
        let Subject::Own(flow, kind @ (Kind::Opening(_) | Kind::Answering(_))) = subject else { return };
        let Some(wire) = self.flows.get_mut(&flow).and_then(|entry| entry.wire_mss.as_mut()) else { return };
        let Some(mss) = Segment::parse(packet, header, offload).and_then(|syn| syn.announced.mss) else { return };

        if matches!(kind, Kind::Opening(_)) {
            wire.is_clamped = mss > wire.bytes;
        }
        // A fragment lacks a part of what the checksum covers.
        if wire.is_clamped && mss > wire.bytes && header.part == Part::Whole {
            set_mss(packet, header, offload, wire.bytes);
        }
    }
}
