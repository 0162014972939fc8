//! Takes the place of the module `released` in a build without the feature `compat`, which cannot reach a peer that has
//! no link.

use super::{Reachability, peer_client::Via, requests::unreachable, switched::Switched};
use arctic_core::{
    model::{Code, Endpoint, PeerId, Refused},
    routing::PathState,
    wire::detour::DatagramPort,
};
use arctic_host::env::BoxStream;
use std::{io, time::Duration};

const UNSUPPORTED: &str = "this build does not work with agents of version 0.2.0 and earlier; upgrade the peer";

pub enum Line {}

impl Reachability {
    pub(super) async fn ask_in_plain_http<T, F>(
        &self,
        peer: PeerId,
        _: bool,
        _: impl Fn(Via) -> F,
    ) -> Result<T, Refused> {
        Err(unreachable(peer, &UNSUPPORTED, false))
    }

    pub async fn probe_in_plain_http(&self, _: PeerId, _: &mut Option<Line>) -> io::Result<(Duration, String)> {
        Err(io::Error::other(UNSUPPORTED))
    }

    pub(super) async fn prove_in_plain_http(&self, _: PeerId, _: &Endpoint, _: BoxStream) -> bool {
        false
    }

    pub(super) async fn poll_target(&self, _: PeerId, publish: impl Fn(PathState)) {
        publish(PathState::Down);
    }

    pub fn hold_reverse(&self, peer: PeerId, _: Switched) {
        tracing::debug!(%peer, "closed a spare reverse connection: {UNSUPPORTED}");
    }

    pub(super) async fn take_reverse(&self, _: PeerId) -> Option<BoxStream> {
        None
    }

    pub fn take_datagrams(&self, _: PeerId, _: DatagramPort, _: Switched) -> Result<(), Refused> {
        Err(Refused::new(Code::Conflict, UNSUPPORTED))
    }
}
