//! Retries a stream at the service's other targets when its target cannot reach the destination, and reports the results to
//! [`Targets`].
//!
//! [`Targets`]: crate::proxy::Targets

use super::{Opened, Source, SourceFlow};
use crate::{
    lifecycle::Phase,
    proxy::{
        attempt::Attempt,
        cut_off::{Example, Outcome},
        hedge::NotOpened,
        opening::Opening,
    },
    stats::Refusal,
};
use arctic_core::{
    model::{PeerId, ServiceId},
    routing::ForwardedService,
    wire::stream::{StreamHeader, StreamRefusal},
};
use std::{
    net::SocketAddr,
    sync::{Arc, atomic::AtomicBool},
};
use tokio::net::TcpStream;

/// A stream that was not opened, with the client's bytes so far.
type Unopened = (NotOpened, Box<Opening>);

pub(super) fn outcome(failure: Option<&NotOpened>) -> Outcome {
    match failure {
        None => Outcome::Reached,
        Some(NotOpened::Refused { refusal: Refusal::Exit(refusal), .. }) => match refusal {
            StreamRefusal::ConnectionRefused => Outcome::Reached,
            StreamRefusal::Unreachable | StreamRefusal::ConnectionTimedOut => Outcome::Failed,
            _ => Outcome::Unknown,
        },
        Some(_) => Outcome::Unknown,
    }
}

pub(super) fn example(header: &StreamHeader) -> Example {
    Example { client: header.source.ip(), dest: header.dest }
}

impl Source {
    /// Tries a stream at the other targets, after the current one has refused it with `failure`. That target never
    /// connected to the destination, so no byte can arrive twice.
    pub(super) async fn divert(
        self: &Arc<Self>,
        known: &ForwardedService,
        mut opening: Opening,
        client: Option<&TcpStream>,
        failure: NotOpened,
    ) -> Result<Opened, NotOpened> {
        let (service, example) = (opening.header.service, example(&opening.header));
        let is_usable = |peer: &PeerId| {
            let forwarding = self.forwarding.borrow();
            forwarding.peers.contains_key(peer) && !forwarding.unreachable.contains(peer)
        };
        let mut missed_by = vec![known.target];
        for target in known.other_targets.iter().copied().filter(is_usable) {
            let opened = self.open_at(target, opening, client).await;
            let outcome = outcome(opened.as_ref().err().map(|(why, _)| why));
            if outcome == Outcome::Reached {
                self.targets.handle_reached(service, target, example);
                missed_by.into_iter().for_each(|peer| self.suspect(service, peer, example));
                return opened.map_err(|(why, _)| why);
            }
            missed_by.extend((outcome == Outcome::Failed).then_some(target));
            opening = match opened {
                Err((NotOpened::Refused { refusal: Refusal::Exit(refusal), .. }, opening))
                    if !matches!(refusal, StreamRefusal::Repeated | StreamRefusal::BadHeader) =>
                {
                    *opening
                }
                // This target may have connected, so no further one may get the client's bytes.
                _ => break,
            };
        }
        Err(failure)
    }

    /// Makes one attempt to open a stream at the given target of its service.
    async fn open_at(
        &self,
        target: PeerId,
        mut opening: Opening,
        client: Option<&TcpStream>,
    ) -> Result<Opened, Unopened> {
        let (service, forwarding) = (opening.header.service, self.forwarding.borrow().clone());
        let attempting = async {
            let known = ForwardedService { target, ..forwarding.services.get(&service).ok_or(NotOpened::Cut)?.clone() };
            opening.header.transparent = known.transparent;
            opening.header.limited = known.limit_mbps > 0;
            let via = self.choose(&forwarding, &known, &opening.header)?;
            let flow = SourceFlow::new(self, service, target, via.public_key());
            let mut attempt = Attempt {
                source: self,
                peer: target,
                via: &via,
                client,
                opening: &mut opening,
                has_data_left: &AtomicBool::new(false),
            };
            Ok((flow.while_valid(attempt.run(), tracing::Span::none).await?, flow.key))
        };
        match attempting.await {
            Ok(((stream, progress), target_key)) => {
                Ok(Opened { service, target, target_key, stream, opening, progress })
            }
            Err(why) => Err((why, Box::new(opening))),
        }
    }

    fn suspect(self: &Arc<Self>, service: ServiceId, peer: PeerId, missed: Example) {
        if !self.targets.suspect(service, peer) {
            return;
        }
        let source = self.clone();
        self.lifecycle.spawn_background(async move {
            let examining =
                source.targets.examine((service, peer), missed, |example| source.test(service, peer, example));
            source.lifecycle.run_until(Phase::is_retired, examining).await;
        });
    }

    /// Connects to a destination through a target, and aborts the connection without sending anything.
    async fn test(&self, service: ServiceId, peer: PeerId, Example { client, dest }: Example) -> Outcome {
        match self.open_at(peer, self.opening(service, SocketAddr::new(client, 0), dest), None).await {
            Ok(opened) => {
                self.release(opened);
                Outcome::Reached
            }
            // The server's replies to the client's address are not routed through that target; see `ReturnRoutes::examine`.
            Err((NotOpened::Refused { refusal: Refusal::Exit(StreamRefusal::TransparentUnavailable), .. }, _)) => {
                Outcome::Failed
            }
            Err((why, _)) => outcome(Some(&why)),
        }
    }
}
