//! The variants of the stream protocol, of which two engines choose one in the TLS handshake (ALPN).
//!
//! Release 963e031 needs [`Protocol::Plain`]. Releases 867fc11 and 4f41028 speak [`Protocol::FinalFrames`]. They also offer
//! and accept the two variants in between, so those are part of their wire format, although two released agents never
//! agree on one of them.

use arctic_core::wire::stream::{LAST_WORDS_PROTOCOL, STREAMS_PROTOCOL, TICKETS_PROTOCOL};

/// A variant of the stream protocol. Each variant has the features of those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Protocol {
    /// The oldest protocol variant, in which a connection carries one stream and the peer does not use ALPN.
    Plain,
    /// The variant of the stream protocol that adds tickets: IDs by which the target peer recognises a stream that
    /// arrives twice and opens it only once.
    Tickets,
    /// The protocol variant that adds framing, so that consecutive streams share a connection. An aborted stream ends
    /// the connection.
    Frames,
    /// The protocol variant in which each side ends a stream with a final frame (`DONE` if it ended
    /// cleanly, `CUT` if it was aborted), so the connection survives an aborted stream.
    FinalFrames,
    /// The protocol variant in which the target peer begins by naming its instance, and sends a TLS close_notify when it
    /// closes a connection without having read the next stream.
    Instances,
    /// The current variant of the stream protocol, in which a connection can become the subflow of a kcp stream.
    Subflows,
}

/// The ALPN names of the stream protocol's variants, in order of preference.
const NAMES: [(&[u8], Protocol); 5] = [
    (b"streams-4", Protocol::Subflows),
    (b"streams-3", Protocol::Instances),
    (LAST_WORDS_PROTOCOL, Protocol::FinalFrames),
    (STREAMS_PROTOCOL, Protocol::Frames),
    (TICKETS_PROTOCOL, Protocol::Tickets),
];

impl Protocol {
    pub fn offered() -> Vec<Vec<u8>> {
        NAMES.map(|(name, _)| name.to_vec()).into()
    }

    pub fn negotiated(alpn: Option<&[u8]>) -> Self {
        NAMES.iter().find(|(name, _)| alpn == Some(name)).map_or(Self::Plain, |(_, protocol)| *protocol)
    }

    pub fn supports_tickets(self) -> bool {
        self >= Self::Tickets
    }

    pub fn names_instance(self) -> bool {
        self >= Self::Instances
    }

    pub fn supports_subflows(self) -> bool {
        self >= Self::Subflows
    }

    pub fn has_frames(self) -> bool {
        self >= Self::Frames
    }

    pub fn has_final_frames(self) -> bool {
        self >= Self::FinalFrames
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_alpn_name_selects_the_features_of_its_variant() {
        let features = |alpn: Option<&str>| {
            let protocol = Protocol::negotiated(alpn.map(str::as_bytes));
            [protocol.supports_tickets(), protocol.has_frames(), protocol.has_final_frames()]
        };
        assert_eq!(
            Protocol::offered(),
            ["streams-4", "streams-3", "streams-2", "streams", "tickets"].map(str::as_bytes)
        );
        assert_eq!(
            [b"streams-4", b"streams-3"].map(|name| Protocol::negotiated(Some(name)).supports_subflows()),
            [true, false]
        );
        assert_eq!(
            [b"streams-3", b"streams-2"].map(|name| Protocol::negotiated(Some(name)).names_instance()),
            [true, false]
        );
        assert_eq!(features(Some("streams-2")), [true, true, true]);
        assert_eq!(features(Some("streams")), [true, true, false]);
        assert_eq!(features(Some("tickets")), [true, false, false]);
        assert_eq!(features(None), [false, false, false]);
    }
}
