//! What the data planes of the two sites do: they open flows, and give their streams subflows at random times.

use super::{
    connection::{Connection, Ended, Fault},
    flow::{Ending, Plan, Program},
    pick,
};
use crate::world::{Application, End, ns};
use arctic_core::model::{Mono, Rng};
use arctic_transport::{
    Instance,
    multiplexer::{Multiplexer, StreamEvent},
    packet::frame::StreamId,
    session::{Event, Handle, Peer},
    streams::{Subflow, SubflowEnd},
};
use std::{collections::BTreeMap, time::Duration};

pub(crate) const SOURCE: usize = 0;
pub(crate) const TARGET: usize = 1;
const TICK: Duration = Duration::from_millis(10);
/// The number of flows that the source peer's newest process keeps open.
const FLOWS: usize = 4;
/// The first bytes of a stream and of a connection are a ticket.
const HEADER_BYTES: usize = 8;

pub(crate) const MOVED: &str = "moves";
pub(crate) const RETURNED_WITH_DATA: &str = "returns with unacknowledged data";
pub(crate) const STALLED: &str = "stalled subflows";
pub(crate) const CLOSED: &str = "closes of moved flows";
pub(crate) const ABORTED: &str = "aborts of moved flows";

/// One end of a TCP connection.
enum Socket {
    /// The source peer waits for the reply until the given time.
    Asking(Handle, StreamId, Mono),
    /// The target peer waits for the header until the given time.
    Accepted(Mono),
    Carrying(Handle, StreamId, Subflow),
}

#[derive(Default)]
struct Process {
    host: usize,
    /// The program of each stream. The target peer starts it when the header has arrived.
    streams: BTreeMap<(Handle, StreamId), Option<Program>>,
    /// The sockets, by the number of their connection.
    sockets: BTreeMap<usize, Socket>,
    tick_at: Mono,
}

struct Flow {
    plan: Plan,
    /// The numbers of the two processes that carry it.
    processes: [usize; 2],
    has_moved: bool,
}

pub(crate) struct Sites {
    pub opens_flows: bool,
    pub carries_tcp: bool,
    pub history: Vec<String>,
    pub counts: BTreeMap<&'static str, u64>,
    rng: Rng,
    now: Mono,
    delay: Duration,
    /// The processes that have not crashed, by their numbers.
    processes: BTreeMap<usize, Process>,
    /// Every flow so far, by its ticket.
    flows: BTreeMap<u64, Flow>,
    connections: Vec<Connection>,
}

/// Returns the number of a process in the world.
fn number_of(instance: Instance) -> usize {
    u64::from_be_bytes(instance.0) as usize
}

impl Sites {
    pub(crate) fn new(rng: Rng, delay: Duration) -> Self {
        let (history, counts, now, processes, flows, connections) = Default::default();
        Self { opens_flows: false, carries_tcp: true, history, counts, rng, now, delay, processes, flows, connections }
    }

    pub(crate) fn on_start(&mut self, host: usize, number: usize, is_reload: bool) {
        for (_, crashed) in self.processes.extract_if(.., |_, process| process.host == host && !is_reload) {
            for connection in crashed.sockets.into_keys() {
                // The kernel resets the connections of a killed process, but not those of a host that loses power.
                let fault = pick(&mut self.rng, &[Fault::Reset, Fault::Silence]);
                self.connections[connection].disturb(self.now, fault, &mut self.rng);
            }
        }
        self.processes.insert(number, Process { host, ..Process::default() });
    }

    /// Lets a fault hit each connection with the given probability.
    pub(crate) fn disturb(&mut self, fault: Fault, percent: u64) {
        for connection in &mut self.connections {
            if self.rng.below(100) < percent {
                connection.disturb(self.now, fault, &mut self.rng);
            }
        }
    }

    /// Names a flow or a connection that should have ended. A session with a crashed process may wait as in an outage.
    pub(crate) fn unfinished(&self) -> Option<String> {
        self.processes.iter().find_map(|(number, process)| {
            let mut tickets = process.streams.values().flatten().map(|program| program.plan.ticket);
            let flow = tickets.find(|ticket| !self.has_crashed(*ticket)).map(|ticket| format!("flow {ticket}"));
            let connection = process.sockets.keys().next().map(|connection| format!("connection {connection}"));
            Some(format!("process {number} still has {}", flow.or(connection)?))
        })
    }

    fn has_crashed(&self, ticket: u64) -> bool {
        self.flows[&ticket].processes.iter().any(|number| !self.processes.contains_key(number))
    }

    fn newest(&self, host: usize) -> Option<usize> {
        self.processes.iter().rfind(|(_, process)| process.host == host).map(|(number, _)| *number)
    }

    fn process(&mut self, end: End) -> &mut Process {
        self.processes.get_mut(&end.process).expect("the world serves only running processes")
    }

    fn note(&mut self, end: End, text: String) {
        self.history.push(format!("{:8.3} process {}: {text}", self.now.since_start().as_secs_f64(), end.process));
    }

    fn count(&mut self, event: &'static str) {
        *self.counts.entry(event).or_default() += 1;
    }

    fn open_flow(&mut self, end: End, peer: &mut Peer) -> Option<()> {
        let handle = peer.current()?;
        let target = number_of(peer.instance(handle)?);
        let session = peer.multiplexer(handle)?;
        let id = session.open(self.now)?;

        let plan = Plan::draw(self.flows.len() as u64 + 1, &mut self.rng);
        session.write(id, &plan.ticket.to_be_bytes());
        session.streams.set_ticket(id, plan.ticket);
        self.flows.insert(plan.ticket, Flow { plan, processes: [end.process, target], has_moved: false });
        self.process(end).streams.insert((handle, id), Some(Program::new(plan, SOURCE)));
        self.note(end, format!("opens {plan:?}"));
        Some(())
    }

    /// Runs the program of a stream, and returns whether the stream stays open.
    fn serve_stream(&mut self, end: End, session: &mut Multiplexer, id: StreamId, slot: &mut Option<Program>) -> bool {
        let Some(program) = slot else {
            let mut header = vec![];
            session.read(self.now, id, HEADER_BYTES, &mut header);
            if let Ok(ticket) = header.try_into().map(u64::from_be_bytes) {
                session.streams.set_ticket(id, ticket);
                *slot = Some(Program::new(self.flows[&ticket].plan, TARGET));
            }
            return slot.is_some() || !session.streams.is_reset(id);
        };
        let Some(ending) = program.tick(self.now, session, id, &mut self.rng) else { return true };

        let Plan { ticket, aborter, .. } = program.plan;
        self.note(end, format!("flow {ticket} ends: {ending:?}"));
        if !self.has_crashed(ticket) {
            let expected = if aborter.is_some() { Ending::Aborted } else { Ending::Closed };
            assert_eq!(ending, expected, "flow {ticket} has ended wrongly at host {} without a crash", end.host);
            if self.flows[&ticket].has_moved {
                self.count(if aborter.is_some() { ABORTED } else { CLOSED });
            }
        }
        false
    }

    /// Opens a connection for one of the streams that could move, even if another is being opened for it.
    fn dial(&mut self, end: End, peer: &mut Peer) -> Option<()> {
        let handle = peer.current()?;
        let candidates = Vec::from_iter(peer.multiplexer(handle)?.streams.subflow_candidates());
        let candidate = (!candidates.is_empty()).then(|| pick(&mut self.rng, &candidates))?;
        // The greeting of the process that accepts the connection must name the stream's process.
        let target = self.newest(TARGET).filter(|newest| peer.instance(handle).map(number_of) == Some(*newest))?;

        let number = self.connections.len();
        let mut connection = Connection::new(self.delay);
        connection.write(self.now, SOURCE, &candidate.ticket.to_be_bytes());
        self.connections.push(connection);

        let until = self.now + Duration::from_secs(10);
        self.process(end).sockets.insert(number, Socket::Asking(handle, candidate.stream, until));
        self.processes.get_mut(&target)?.sockets.insert(number, Socket::Accepted(until));
        self.note(end, format!("opens connection {number} for flow {}", candidate.ticket));
        Some(())
    }

    fn read(&mut self, end: End, number: usize, max: usize) -> Result<Vec<u8>, Ended> {
        if self.carries_tcp { self.connections[number].read(self.now, end.host, max) } else { Ok(vec![]) }
    }

    /// Returns the socket's next state, or `None` if it is closed.
    fn serve_socket(&mut self, end: End, peer: &mut Peer, number: usize, socket: Socket) -> Option<Socket> {
        let (handle, id) = match socket {
            Socket::Asking(handle, id, until) => match self.read(end, number, 1).ok()?[..] {
                [] => return (self.now < until).then_some(socket),
                _ => (handle, id),
            },
            Socket::Accepted(until) => {
                let Ok(ticket) = self.read(end, number, HEADER_BYTES).ok()?.try_into().map(u64::from_be_bytes) else {
                    return (self.now < until).then_some(socket);
                };
                let handle = peer.current()?;
                let id = peer.multiplexer(handle)?.streams.find_accepted(ticket)?;
                self.flows.get_mut(&ticket)?.has_moved = true;
                (handle, id)
            }
            Socket::Carrying(handle, id, mut subflow) => {
                let session = peer.multiplexer(handle)?;
                let Err(reason) = self.carry(end, session, number, &mut subflow) else {
                    return Some(Socket::Carrying(handle, id, subflow));
                };
                self.note(end, format!("leaves connection {number}: {reason}"));
                if session.streams.undelivered_bytes(id) > session.streams.unsent_bytes(id) + 1 {
                    self.count(RETURNED_WITH_DATA);
                }
                subflow.close(session);
                return None;
            }
        };

        let subflow = Subflow::open(self.now, peer.multiplexer(handle)?, id)?;
        if end.host == TARGET {
            self.connections[number].write(self.now, TARGET, &[0]);
            self.count(MOVED);
        }
        Some(Socket::Carrying(handle, id, subflow))
    }

    /// Returns an error with the reason if the subflow has to end.
    fn carry(
        &mut self,
        end: End,
        session: &mut Multiplexer,
        number: usize,
        subflow: &mut Subflow,
    ) -> Result<(), String> {
        loop {
            let max = pick(&mut self.rng, &[1, 7, 1000, 100_000]);
            let bytes = self.read(end, number, max).map_err(|Ended| "the connection has ended")?;
            if bytes.is_empty() {
                break;
            }
            if let Err(violation) = subflow.handle_bytes(self.now, session, &bytes) {
                panic!("connection {number} has brought invalid data: {violation}");
            }
        }

        let mut record = vec![0; pick(&mut self.rng, &[100, 3000, 30_000])];
        if self.connections[number].has_room(end.host) {
            let length = subflow.poll_transmit(self.now, session, &mut record);
            if length > 0 {
                self.connections[number].write(self.now, end.host, &record[..length]);
            }
        }

        if end.host == SOURCE && self.rng.below(800) == 0 {
            return Err("`auto` prefers kcp again".to_owned());
        }
        subflow.check(self.now, session).map_err(|reason| {
            if reason == SubflowEnd::Stalled {
                self.count(STALLED);
            }
            reason.to_string()
        })
    }
}

impl Application for Sites {
    fn serve(&mut self, now: Mono, end: End, peer: &mut Peer) {
        self.now = now;
        if now < self.process(end).tick_at {
            return;
        }
        self.process(end).tick_at = now + TICK;

        let mut streams = std::mem::take(&mut self.process(end).streams);
        streams.retain(|(handle, id), program| {
            let session = peer.multiplexer(*handle).expect("a session is kept for as long as it has streams");
            let stays = self.serve_stream(end, session, *id, program);
            if !stays {
                session.streams.detach(*id);
            }
            stays
        });
        self.process(end).streams = streams;

        for (number, socket) in std::mem::take(&mut self.process(end).sockets) {
            match self.serve_socket(end, peer, number, socket) {
                Some(socket) => _ = self.process(end).sockets.insert(number, socket),
                None => self.connections[number].close(now, end.host),
            }
        }

        if self.opens_flows && self.newest(SOURCE) == Some(end.process) {
            if self.process(end).streams.len() < FLOWS {
                self.open_flow(end, peer);
            }
            if self.rng.below(20) == 0 {
                self.dial(end, peer);
            }
        }
    }

    fn on_event(&mut self, _: Mono, end: End, _: &mut Peer, event: &Event) {
        if let Event::Stream(handle, StreamEvent::Opened(id)) = event {
            self.process(end).streams.insert((*handle, *id), None);
        }
    }

    fn due_ns(&self, host: usize, _: usize) -> Option<u64> {
        self.processes.values().filter(|process| process.host == host).map(|process| ns(process.tick_at)).min()
    }
}
