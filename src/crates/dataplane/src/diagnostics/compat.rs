//! Compatibility with release 963e031, whose target peers mistake the header of a probe or an API request for that of an
//! ordinary stream.

use arctic_core::{
    model::{PeerId, ServiceId},
    routing::Forwarding,
    wire::stream::{StreamRefusal, StreamReply},
};
use arctic_host::env::EchoError;

/// Returns the service ID to put in the stream header of an RTT probe: that of a service from this peer to the probed
/// peer, or zero if there is none. A peer of the current release ignores the ID, but a peer of an older release replies
/// immediately only if it knows the service.
pub(super) fn probe_service(forwarding: &Forwarding, local: PeerId, peer: PeerId) -> ServiceId {
    let shared = forwarding.services.iter().find(|(_, service)| service.source == local && service.target == peer);
    shared.map_or(ServiceId::from_bytes([0; 16]), |(id, _)| *id)
}

/// Fails with `TooOld` if the reply to a probe shows that the peer treated it as an ordinary stream, as old releases do.
pub(super) fn check_probe_reply(reply: StreamReply) -> Result<(), EchoError> {
    if reply == Err(StreamRefusal::UnknownService) { Err(EchoError::TooOld) } else { Ok(()) }
}

/// Fails with `TooOld` if the peer refused a stream to its API, which only old releases do.
pub(super) fn check_api_reply(reply: StreamReply) -> Result<(), EchoError> {
    reply.map_err(|_| EchoError::TooOld)
}
