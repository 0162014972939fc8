//! Requests between simulated nodes. The sender connects, sends and waits for the response, and each step can fail.

use super::{
    faults::Kind,
    message::{Message, PeerReply},
    network::{Leg, Rule},
    node::{Pending, Purpose, ReplyTo},
    world::{Event, World},
};
use crate::sometimes;
use arctic_cluster::handshake::Reason;
pub(crate) use arctic_cluster::handshake::{ANSWER_TIMEOUT, CONNECT_TIMEOUT};
use arctic_core::model::{Endpoint, Mono};
use std::{collections::VecDeque, sync::Arc, time::Duration};

/// The time that a healthy host takes to serve one request.
const SERVE_TIME: Duration = Duration::from_micros(500);

/// The outcome of a simulated request from one node to another.
pub(crate) enum RequestOutcome {
    Responded(PeerReply),
    /// The request failed because no connection was made, so it was never sent.
    Unsent(Reason),
    /// The request got no response, but the receiver may have acted on it.
    NoResponse,
}

/// Starts a simulated request from one node to another. The receiver's endpoints are tried in order until one accepts
/// the connection.
pub(crate) fn begin(
    world: &mut World,
    node: usize,
    purpose: Purpose,
    endpoints: Vec<Endpoint>,
    message: Message,
    response_timeout: Duration,
) {
    let request_id = world.next_request_id;
    world.next_request_id += 1;
    world.observe_request(node, request_id, purpose, &message);
    let mut rest: VecDeque<Endpoint> = endpoints.into();
    let now = world.now;
    let Some(process) = world.nodes[node].process.as_mut() else { return };
    let caller = ReplyTo { request_id, node, boot: process.boot };
    let Some(current) = rest.pop_front() else {
        // No endpoint is known. The failure is delivered through the event queue, like every other outcome.
        let nowhere = Endpoint::new("nowhere.invalid", 1).expect("a host name");
        let pending = Pending { purpose, current: nowhere, rest, message: Arc::new(message), response_timeout };
        process.requests.insert(request_id, pending);
        return world.at(now, Event::Unconnected { caller, failure: Reason::ConnectionFailed });
    };
    process
        .requests
        .insert(request_id, Pending { purpose, current, rest, message: Arc::new(message), response_timeout });
    dial(world, caller);
}

fn dial(world: &mut World, caller: ReplyTo) {
    let from = caller.node;
    let Some(process) = world.nodes[from].process.as_ref().filter(|p| p.boot == caller.boot) else { return };
    let Some(pending) = process.requests.get(&caller.request_id) else { return };
    let (endpoint, message) = (pending.current.clone(), pending.message.clone());
    let response_timeout = pending.response_timeout;
    let Some(to) = world.network.resolve(&endpoint) else {
        let failure = if endpoint.ip().is_some() { Reason::ConnectionTimeout } else { Reason::NameNotFound };
        let wait = if endpoint.ip().is_some() { CONNECT_TIMEOUT } else { Duration::from_millis(5) };
        return world.after(wait, Event::Unconnected { caller, failure });
    };
    if world.network.is_cut(from, to) {
        sometimes!("a connection attempt times out in a partition");
        return world.after(CONNECT_TIMEOUT, Event::Unconnected { caller, failure: Reason::ConnectionTimeout });
    }
    if !world.nodes[to].is_up() {
        sometimes!("a host whose agent is down refuses a connection");
        let wait = Duration::from_micros(200 + world.rng.below(20_000));
        return world.after(wait, Event::Unconnected { caller, failure: Reason::ConnectionRefused });
    }
    let source = world.nodes[from].hidden_source.unwrap_or(world.nodes[from].address);
    if world.nodes[from].hidden_source.is_some() {
        world.fire(Kind::NatRebind);
    }
    world.after(response_timeout, Event::GiveUp { caller });
    let copies = world.network.carry(&mut world.rng, world.now, (from, to), Leg::Request, message.size());
    for copy in copies.into_iter().flatten() {
        let message = match copy.damage {
            None => message.clone(),
            Some(damage) => match message.damaged(damage) {
                Some(damaged) => Arc::new(damaged),
                None => continue,
            },
        };
        let delay = copy.delay + serve_time(world, to);
        world.after(delay, Event::Request { to, source, reply_to: caller, message });
    }
}

fn serve_time(world: &mut World, node: usize) -> Duration {
    let factor = world.nodes[node].slow_factor;
    if factor > 1 {
        world.fire(Kind::SlowCpu);
    }
    SERVE_TIME * u32::try_from(factor).unwrap_or(1)
}

/// Sends a response over the simulated network.
pub(crate) fn reply(world: &mut World, from: usize, to: ReplyTo, response: PeerReply) {
    world.observe_response(from, to, &response);
    let response = response.encoded(world.options.encoding);
    let copies = world.network.carry(&mut world.rng, world.now, (from, to.node), Leg::Response, response.size());
    // A TCP stream never delivers its bytes twice, so only the first copy counts.
    let Some(copy) = copies.into_iter().flatten().next() else { return };
    match copy.damage {
        None => world.after(copy.delay, Event::Response { to, response: Box::new(response) }),
        Some(damage) => {
            if let Some(damaged) = response.damaged(damage) {
                world.after(copy.delay, Event::Response { to, response: Box::new(damaged) });
            }
        }
    }
}

fn take_pending(world: &mut World, caller: ReplyTo) -> Option<Pending> {
    let process = world.nodes[caller.node].process.as_mut().filter(|p| p.boot == caller.boot)?;
    process.requests.remove(&caller.request_id)
}

pub(crate) fn answered(world: &mut World, caller: ReplyTo, response: PeerReply) {
    if let Some(pending) = take_pending(world, caller) {
        let percent = world.nodes[caller.node].panic_percent;
        if percent > 0 && world.rng.below(100) < percent {
            sometimes!("the task of a call panics on its response");
            world.fire(Kind::Panic);
            return world.conclude(caller.node, pending, RequestOutcome::NoResponse);
        }
        if let (Purpose::Gossip { to, .. }, Some(process)) = (pending.purpose, &mut world.nodes[caller.node].process) {
            process.reached.handle_answer(to, pending.current.clone(), world.now);
        }
        world.conclude(caller.node, pending, RequestOutcome::Responded(response));
    }
}

pub(crate) fn gave_up(world: &mut World, caller: ReplyTo) {
    if let Some(pending) = take_pending(world, caller) {
        sometimes!("a call times out");
        world.conclude(caller.node, pending, RequestOutcome::NoResponse);
    }
}

pub(crate) fn unconnected(world: &mut World, caller: ReplyTo, failure: Reason) {
    let Some(process) = world.nodes[caller.node].process.as_mut().filter(|p| p.boot == caller.boot) else { return };
    let Some(pending) = process.requests.get_mut(&caller.request_id) else { return };
    if let Some(next) = pending.rest.pop_front() {
        sometimes!("a call fails over to the next endpoint");
        pending.current = next;
        return dial(world, caller);
    }
    if let Some(pending) = take_pending(world, caller) {
        world.conclude(caller.node, pending, RequestOutcome::Unsent(failure));
    }
}

/// The fault id of the partitions that a scenario creates itself, outside the list of timed faults. [`World::heal`]
/// removes these partitions.
pub(crate) const BY_HAND: u64 = u64::MAX;

impl World {
    /// Partitions the simulated network, so that all messages between the two sets of nodes are dropped in both
    /// directions.
    pub fn partition(&mut self, one: super::network::Nodes, other: super::network::Nodes) {
        self.trace.line(self.now, format_args!("partition {one:?} | {other:?}"));
        for (from, to) in [(one, other), (other, one)] {
            self.block(from, to);
        }
    }

    /// Makes the simulated network drop all messages from the nodes in `from` to the nodes in `to`.
    pub fn block(&mut self, from: super::network::Nodes, to: super::network::Nodes) {
        let until = Mono::from_ms(u64::MAX);
        self.network.rules.push(Rule { id: BY_HAND, kind: Kind::Partition, from, to, amount: 0, until });
    }

    /// Ends the network partitions that a scenario's script has created, as opposed to those in the list of timed
    /// faults.
    pub fn heal(&mut self) {
        self.trace.line(self.now, format_args!("heal"));
        self.network.end(BY_HAND);
    }
}
