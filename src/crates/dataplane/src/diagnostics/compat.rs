//! Probes and calls to an exit that treats their headers like that of any other stream. Release 963e031 needs this module.

use arctic_core::{
    model::{PeerId, ServiceId},
    routing::Forwarding,
    wire::stream::{StreamRefusal, StreamReply},
};
use arctic_host::env::EchoError;

/// The service that a probe names. A current exit ignores it, but an old one answers at once only if it knows the service.
pub(super) fn probe_service(forwarding: &Forwarding, local: PeerId, peer: PeerId) -> ServiceId {
    let shared = forwarding.services.iter().find(|(_, service)| service.source == local && service.target == peer);
    shared.map_or(ServiceId::from_bytes([0; 16]), |(id, _)| *id)
}

/// Fails if the reply to a probe shows that the exit looked for the service.
pub(super) fn check_probe_reply(reply: StreamReply) -> Result<(), EchoError> {
    if reply == Err(StreamRefusal::UnknownService) { Err(EchoError::TooOld) } else { Ok(()) }
}

/// Fails if the exit refused a call, which a current exit never does.
pub(super) fn check_call_reply(reply: StreamReply) -> Result<(), EchoError> {
    reply.map_err(|_| EchoError::TooOld)
}
