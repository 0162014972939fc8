//! The handshake and gossip API endpoints to which other agents send requests (cluster.md §4, §6). `Node` interprets the bodies.

use crate::{
    answer::{ApiAnswer, ApiResult, invalid},
    request::Request,
    signed::Claim,
};
use arctic_core::{
    model::Refused,
    wire::{
        channel::{HEADER_TICKET, HEADER_UNCHANGED},
        detour::{HEADER_FOR_CALL, HandshakeReverse, Relay},
        gossip::Op,
        handshake::{MessageError, decode},
        request::HEADER_TIMESTAMP,
    },
};
use arctic_node::{RelayPurpose, Switched};
use hyper::header::HeaderName;

pub(crate) async fn handshake_init(r: Request) -> ApiResult {
    ApiAnswer::ok(&r.node().cluster().handshakes.handshake_init(r.source, &r.body).await?)
}

pub(crate) async fn handshake_finish(r: Request) -> ApiResult {
    ApiAnswer::ok(&r.node().cluster().handshakes.handshake_finish(r.source, &r.body).await?)
}

pub(crate) async fn heartbeat(r: Request) -> ApiResult {
    let caller = r.peer()?;
    if r.channel_key.is_some() {
        let gossip = &r.node().cluster().gossip;
        let changed = match r.headers.get(HEADER_UNCHANGED).map(|text| text.to_str().unwrap_or_default()) {
            Some(fingerprints) => {
                gossip.unchanged_heartbeat(caller, fingerprints, Claim::read(&r.headers)?.timestamp).await?
            }
            None => Some(gossip.gossip_message(caller, Op::Heartbeat, &r.body).await?),
        };
        let answer = match changed {
            Some(changed) => ApiAnswer::encoded(changed),
            None => ApiAnswer::no_content().with(HeaderName::from_static(HEADER_TIMESTAMP), r.now().as_ms().into()),
        };
        gossip.take_roster_note(caller, &r.headers);
        return Ok(gossip.roster_note(caller).into_iter().fold(answer, |answer, (name, note)| answer.with(name, note)));
    }
    gossip(r, Op::Heartbeat).await
}

pub(crate) async fn roster(r: Request) -> ApiResult {
    Ok(ApiAnswer::encoded(r.node().cluster().gossip.serve_roster(r.peer()?, &r.body)?))
}

pub(crate) async fn reconcile(r: Request) -> ApiResult {
    gossip(r, Op::Reconcile).await
}

pub(crate) async fn push(r: Request) -> ApiResult {
    gossip(r, Op::Push).await
}

pub(crate) async fn handshake_reverse(mut r: Request) -> ApiResult {
    let HandshakeReverse { session } = decode(&r.body).map_err(malformed)?;
    let (switched, answer) = switch(&mut r)?;
    r.node().cluster().handshakes.hold_call_back(session, switched)?;
    Ok(answer)
}

pub(crate) async fn relay(mut r: Request) -> ApiResult {
    let from = r.peer()?;
    let Relay { peer_id } = decode(&r.body).map_err(malformed)?;
    let (switched, answer) = switch(&mut r)?;
    let purpose = if r.headers.contains_key(HEADER_FOR_CALL) { RelayPurpose::Request } else { RelayPurpose::Flow };
    r.node().reachability().relay(purpose, from, peer_id, switched).await?;
    Ok(answer)
}

/// Returns the raw connection that a peer's request asks for, and the response that grants it. On a channel, the peer opens a
/// separate connection that a ticket identifies. Otherwise the request's own connection is upgraded.
pub(super) fn switch(r: &mut Request) -> Result<(Switched, ApiAnswer), Refused> {
    if r.channel_key.is_some() {
        let ticket = r.headers.get(HEADER_TICKET).and_then(|text| text.to_str().ok()?.parse().ok());
        let ticket = ticket.ok_or_else(|| invalid(format!("header {HEADER_TICKET} is missing or malformed")))?;
        return Ok((r.node().reachability().tickets.expect(ticket), ApiAnswer::no_content()));
    }
    let upgrade = r.switch.take();
    let upgrade = upgrade.ok_or_else(|| invalid("this API endpoint switches protocols: send `Connection: upgrade`"))?;
    Ok((upgrade.into(), ApiAnswer::switching()))
}

pub(super) fn malformed(e: MessageError) -> Refused {
    invalid(e.to_string())
}

async fn gossip(r: Request, op: Op) -> ApiResult {
    Ok(ApiAnswer::encoded(r.node().cluster().gossip.gossip_message(r.peer()?, op, &r.body).await?))
}
