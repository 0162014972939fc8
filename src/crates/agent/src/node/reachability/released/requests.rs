//! Sends signed requests in plain HTTP, each on a connection of its own.

use super::Reachability;
use arctic_core::model::PeerId;
use arctic_host::env::BoxStream;
use std::{sync::Arc, time::Duration};

pub struct Answered<T> {
    pub round_trip: Duration,
    /// Whether the response asks for spare reverse connections.
    pub wants_reverse: bool,
    pub answer: T,
}

pub struct Unanswered {
    pub reason: String,
    /// Whether the request may have changed something at the peer, so that it must not be repeated.
    pub may_have_acted: bool,
}

/// Makes a request over the first path that reaches a peer. `ask` gets a connection and the value of the `Host` header.
pub async fn send<T, F>(
    agent: &Arc<Reachability>,
    peer: PeerId,
    ask: impl Fn(BoxStream, String) -> F,
) -> Result<T, Unanswered>
where
    F: Future<Output = Result<Answered<T>, Unanswered>>,
{
    let unsent = |reason| Unanswered { reason, may_have_acted: false };
    let accept = |answered: Answered<T>| {
        agent.released.reverse.set_wished(peer, answered.wants_reverse);
        Ok(answered.answer)
    };
    let mut failure = unsent("no endpoint is known".to_owned());
    if !agent.reached().is_called_around(peer, agent.clock.mono()) {
        for endpoint in agent.endpoints(peer) {
            let asked = match agent.dial_endpoint(&endpoint).await {
                Ok(stream) => ask(stream, endpoint.to_string()).await,
                Err(e) => Err(unsent(e.to_string())),
            };
            match asked {
                Ok(answered) => {
                    agent.reached().handle_answer(peer, endpoint, answered.round_trip, agent.clock.mono());
                    return accept(answered);
                }
                Err(e) => failure = Unanswered { reason: format!("{endpoint}: {}", e.reason), ..e },
            }
            if failure.may_have_acted {
                break;
            }
        }
        if !failure.may_have_acted {
            agent.reached().handle_silence(peer, agent.clock.mono());
        }
    }
    if !failure.may_have_acted
        && let Ok((stream, detour)) = agent.dial_around(peer).await
    {
        match ask(stream, peer.to_string()).await {
            Ok(answered) => {
                agent.reached().handle_detour(peer, Some((detour, Some(answered.round_trip))));
                return accept(answered);
            }
            Err(e) => failure = e,
        }
    }
    agent.reached().handle_detour(peer, None);
    Err(failure)
}
