//! Tests the copy loops of two gateways against a model of TCP, in virtual time. A gateway is polled only when it was
//! woken or its timer is due, so a lost wakeup shows up as missing data.

mod tcp;

use super::{
    copy_loop::{CopyLoop, End, Start},
    edge::Edge,
    linger::Linger,
};
use crate::{proxy::Role, proxy::deliveries::Deliveries, stats::FlowTable};
use arctic_core::{
    model::{PeerId, Rng, ServiceId, Transport, UnixTime},
    wire::ip::TCP,
};
use arctic_host::env::FlowEnds;
use arctic_transport::budget::{Budget, Pool};
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
use std::{
    io::ErrorKind,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};
use tcp::{Buffers, Connection, Framed, Socket};
use tokio::time::Instant;

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Relaxed);
    }
}

/// A simulated gateway (source or target peer) that forwards one flow like `Copier::carry`, but with the shortest
/// possible timeouts: it resets the connection between the peers as soon as an abort is delivered.
struct Gateway {
    copying: Option<CopyLoop<Framed, Socket>>,
    linger: Option<Linger<Socket>>,
    /// The simulated connection to the other peer, kept open after its stream has ended cleanly so that no reset is
    /// sent.
    closed: Option<Framed>,
    has_seen_error: [bool; 2],
    budget: Arc<Budget>,
    woken: Arc<Woken>,
}

impl Gateway {
    fn new(now: Instant, role: Role, edge: Socket, carrier: Socket) -> Self {
        let (at, mut rng) = (UnixTime::from_secs(1), Rng::from_seed([1; 32]));
        let (service, peer) = (ServiceId::mint(at, &mut rng), PeerId::mint(at, &mut rng));
        let (client, destination) = (([192, 0, 2, 1], 1).into(), ([192, 0, 2, 2], 2).into());
        let ends =
            FlowEnds { service, target: peer, carrier: Transport::Tcp.into(), protocol: TCP, client, destination };
        let flow = Arc::new(FlowTable::default()).open(ends, None, Box::new(|| None));
        let delivery = Arc::new(Deliveries::default()).track(client, destination);
        let (to_carrier, to_edge) = (vec![], vec![]);
        let start = Start { role, flow, delivery, to_carrier, to_edge, shape: None, edge_was_reset: false };
        let budget = Budget::for_memory(1 << 30);
        let copying = Some(CopyLoop::new(now, Framed::new(carrier), Arc::new(edge), start, &budget));
        let woken = Arc::new(Woken(true.into()));
        Self { copying, linger: None, closed: None, has_seen_error: [false; 2], budget, woken }
    }

    /// Polls the simulated gateway if it was woken or its timer is due, and returns whether it was polled. `errors`
    /// tells whether the edge socket and the carrier report an error.
    fn run(&mut self, now: Instant, errors: [bool; 2]) -> bool {
        let timer =
            self.copying.as_ref().and_then(CopyLoop::next_check).or(self.linger.as_ref().map(Linger::next_check));
        let is_new = [0, 1].map(|i| errors[i] && !std::mem::replace(&mut self.has_seen_error[i], true));
        if !(self.woken.0.swap(false, Relaxed) || is_new.contains(&true) || timer.is_some_and(|at| at <= now)) {
            return false;
        }
        let waker = Waker::from(self.woken.clone());
        let cx = &mut Context::from_waker(&waker);
        if let Some(mut copying) = self.copying.take() {
            if is_new[0] {
                copying.on_edge_failure();
            }
            if is_new[1] {
                copying.on_carrier_failure();
            }
            match copying.poll(cx, now) {
                Poll::Pending => self.copying = Some(copying),
                Poll::Ready(end) => {
                    let (carrier, edge, _, delivery) = copying.into_parts();
                    self.closed = (end == End::Closed).then_some(carrier);
                    let share = self.budget.share(Pool::Sockets);
                    self.linger = end.leaves_data_for_edge().then(|| Linger::new(now, edge, delivery, share));
                }
            }
        }
        self.linger.take_if(|linger| linger.poll(cx, now).is_ready());
        true
    }
}

/// How the stream that an application reads has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    Fin,
    Reset,
}

/// A simulated application at one end of a flow: a client or a server.
struct Application {
    socket: Option<Socket>,
    written: usize,
    has_finished: bool,
    read: usize,
    ending: Option<Ending>,
    /// Whether one of the simulated application's writes has failed with a reset. The kernel reports a reset only once,
    /// so a later read that looks like a FIN must still count as a reset.
    was_reset: bool,
    write_failed: bool,
}

fn byte_at(offset: usize) -> u8 {
    (offset ^ (offset >> 8) ^ (offset >> 16)) as u8
}

impl Application {
    fn new(socket: Socket) -> Self {
        let socket = Some(socket);
        Self { socket, written: 0, has_finished: false, read: 0, ending: None, was_reset: false, write_failed: false }
    }

    fn write(&mut self, bytes: usize) {
        let Some(socket) = self.socket.as_ref().filter(|_| bytes > 0 && !self.has_finished) else { return };
        let data: Vec<u8> = (self.written..self.written + bytes).map(byte_at).collect();
        match socket.poll_send(&mut Context::from_waker(Waker::noop()), &data) {
            Poll::Ready(Ok(written)) => self.written += written,
            Poll::Ready(Err(e)) => {
                self.write_failed = true;
                self.was_reset |= e.kind() == ErrorKind::ConnectionReset;
            }
            Poll::Pending => {}
        }
    }

    /// Reads up to `bytes` bytes, and returns whether the read made progress.
    fn read(&mut self, bytes: usize) -> bool {
        let Some(socket) = self.socket.as_ref().filter(|_| self.ending.is_none()) else { return false };
        let mut data = vec![0; bytes];
        match socket.poll_receive(&mut Context::from_waker(Waker::noop()), &mut data) {
            Poll::Ready(Ok(read @ 1..)) => {
                assert!(data[..read].iter().zip(self.read..).all(|(byte, at)| *byte == byte_at(at)), "corrupt data");
                self.read += read;
            }
            Poll::Ready(Ok(_)) if !self.was_reset => self.ending = Some(Ending::Fin),
            Poll::Ready(_) => self.ending = Some(Ending::Reset),
            Poll::Pending => return false,
        }
        true
    }
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Write(usize, usize),
    Read(usize, usize),
    HalfClose(usize),
    /// The test event in which the application reads what has arrived and closes its socket.
    Close(usize),
    Reset(usize),
    /// The test event in which a simulated network link stalls or resumes. The WAN link has index 1.
    Stall(usize, bool),
    /// The test event in which seconds pass, so that the timers of kernels and gateways expire.
    Wait(u64),
}

struct World {
    now: Instant,
    applications: [Application; 2],
    /// The links from the client to the server: either the WAN alone, or a LAN, the WAN and another LAN.
    links: Vec<Connection>,
    stalled: [bool; 3],
    gateways: Vec<Gateway>,
    /// The number of bytes that a simulated link carries in one step, before the simulated gateways run.
    burst: usize,
}

#[derive(Debug, Clone, Copy)]
struct Setup {
    hosts: Buffers,
    edge_send: usize,
    carrier: Buffers,
    burst: usize,
}

impl World {
    fn direct(setup: Setup) -> Self {
        let (link, sockets) = Connection::new([setup.hosts; 2]);
        let (now, applications) = (Instant::now(), sockets.map(Application::new));
        Self { now, applications, links: vec![link], stalled: [false; 3], gateways: vec![], burst: setup.burst }
    }

    fn through_gateways(setup: Setup) -> Self {
        let (now, edge) = (Instant::now(), Buffers { send: setup.edge_send, ..setup.hosts });
        let (near, [client, source_edge]) = Connection::new([setup.hosts, edge]);
        let (wan, [source_carrier, exit_carrier]) = Connection::new([setup.carrier; 2]);
        let (far, [exit_edge, server]) = Connection::new([edge, setup.hosts]);
        let gateways = vec![
            Gateway::new(now, Role::Source, source_edge, source_carrier),
            Gateway::new(now, Role::Exit, exit_edge, exit_carrier),
        ];
        let applications = [client, server].map(Application::new);
        Self { now, applications, links: vec![near, wan, far], stalled: [false; 3], gateways, burst: setup.burst }
    }

    /// Returns the simulated link on which the client or server has its socket. That application's index also tells at
    /// which end of the link it is.
    fn link_of(&self, application: usize) -> &Connection {
        &self.links[application * (self.links.len() - 1)]
    }

    /// Runs the simulated links and gateways until nothing more happens at the current virtual time.
    fn settle(&mut self) {
        for _ in 0..1_000_000 {
            let mut has_moved = false;
            let stalled = if self.gateways.is_empty() { &self.stalled[1..] } else { &self.stalled[..] };
            for (link, _) in self.links.iter().zip(stalled).filter(|(_, is_stalled)| !**is_stalled) {
                has_moved |= link.transmit(0, self.burst) | link.transmit(1, self.burst);
            }
            for (side, gateway) in self.gateways.iter_mut().enumerate() {
                let errors = [self.links[2 * side].has_error(1 - side), self.links[1].has_error(side)];
                has_moved |= gateway.run(self.now, errors);
            }
            if !has_moved {
                return;
            }
        }
        panic!("a gateway keeps waking itself");
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Write(who, bytes) => self.applications[who].write(bytes),
            Event::Read(who, bytes) => _ = self.applications[who].read(bytes),
            Event::HalfClose(who) => {
                let application = &mut self.applications[who];
                application.has_finished |= application.socket.as_ref().is_some_and(|socket| socket.finish().is_ok());
            }
            Event::Close(who) => {
                let application = &mut self.applications[who];
                while application.read(8192) {}
                if let Some(socket) = application.socket.take() {
                    socket.close_in_order();
                    application.has_finished = true;
                }
            }
            Event::Reset(who) => {
                if let Some(socket) = self.applications[who].socket.take() {
                    socket.reset();
                }
            }
            Event::Stall(link, is_stalled) => self.stalled[link] = is_stalled,
            Event::Wait(seconds) => {
                self.now += Duration::from_secs(seconds);
                // Gateways send keepalive probes. These applications do not.
                (0..2)
                    .filter(|_| seconds >= 60)
                    .for_each(|who| self.link_of(who).expire(who, !self.gateways.is_empty()));
            }
        }
        self.settle();
    }

    /// Resumes all links, and lets the remaining applications read all available data.
    fn read_to_the_end(&mut self) {
        self.stalled = [false; 3];
        let mut quiet_seconds = 0;
        while quiet_seconds < 5 {
            self.apply(Event::Wait(1));
            let has_read = self.applications[0].read(8192) | self.applications[1].read(8192);
            quiet_seconds = if has_read { 0 } else { quiet_seconds + 1 };
        }
    }

    /// Checks that each simulated client or server whose socket is still open has read all acknowledged bytes and has
    /// seen the correct end of the stream.
    fn check_promises(&self) {
        for (who, reader) in self.applications.iter().enumerate().filter(|(_, reader)| reader.socket.is_some()) {
            let sender = &self.applications[1 - who];
            let (acknowledged, fin_acknowledged) = self.link_of(1 - who).acknowledged(1 - who);
            assert!(reader.read >= acknowledged, "{who} read {} of {acknowledged} acknowledged bytes", reader.read);
            assert_eq!(reader.ending == Some(Ending::Fin), fin_acknowledged, "{who} sees a FIN exactly if one arrived");
            if sender.socket.is_some() {
                assert_eq!((reader.read, reader.ending), (sender.written, sender.has_finished.then_some(Ending::Fin)));
                assert!(!reader.write_failed, "a write of {who} failed although both ends are alive");
            } else {
                assert!(reader.ending.is_some(), "{who} never learns that the other end has gone");
            }
        }
    }

    /// Checks that the gateways release a flow after both of its ends have closed.
    fn check_release(&mut self) {
        [Event::Close(0), Event::Close(1), Event::Wait(1), Event::Wait(1)]
            .into_iter()
            .for_each(|event| self.apply(event));
        for gateway in &self.gateways {
            assert!(gateway.copying.is_none() && gateway.linger.is_none(), "a gateway keeps the flow");
            assert_eq!(gateway.budget.taken_bytes(), 0);
        }
    }
}

fn setup() -> impl Strategy<Value = Setup> {
    let size = || prop_oneof![20..200usize, 200..4000usize];
    let buffers = move || (size(), size()).prop_map(|(send, receive)| Buffers { send, receive });
    (buffers(), size(), buffers(), size()).prop_map(|(hosts, edge_send, carrier, burst)| Setup {
        hosts,
        edge_send,
        carrier,
        burst,
    })
}

fn events(links: impl Strategy<Value = usize> + 'static) -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        24 => (0..2usize, 1..5000usize).prop_map(|(who, bytes)| Event::Write(who, bytes)),
        6 => (0..2usize, 1..3000usize).prop_map(|(who, bytes)| Event::Read(who, bytes)),
        1 => (0..2usize).prop_map(Event::HalfClose),
        1 => (0..2usize).prop_map(Event::Close),
        1 => (0..2usize).prop_map(Event::Reset),
        4 => (links, any::<bool>()).prop_map(|(link, is_stalled)| Event::Stall(link, is_stalled)),
        5 => prop_oneof![Just(1), Just(6), Just(61), Just(86_400)].prop_map(Event::Wait),
    ];
    vec(event, 0..50)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    /// Runs the same application events on a direct connection and on a connection through two gateways.
    #[test]
    fn a_connection_through_gateways_never_ends_worse_than_a_direct_one(setup in setup(), events in events(Just(1))) {
        let mut worlds = [World::direct(setup), World::through_gateways(setup)];
        for mut event in events {
            if let Event::Write(who, bytes) = &mut event {
                let rooms = worlds.iter().filter_map(|world| world.applications[*who].socket.as_ref().map(Socket::room));
                *bytes = rooms.fold(*bytes, usize::min);
            }
            worlds.iter_mut().for_each(|world| world.apply(event));
        }
        for world in &mut worlds {
            world.read_to_the_end();
            world.check_promises();
        }
        let [direct, carried] = &worlds;
        for (direct, carried) in direct.applications.iter().zip(&carried.applications) {
            if direct.socket.is_some() {
                prop_assert!(carried.read >= direct.read, "{} bytes instead of {}", carried.read, direct.read);
                let is_better = (direct.ending, carried.ending) == (Some(Ending::Reset), Some(Ending::Fin));
                prop_assert!(carried.ending == direct.ending || is_better, "{:?}, not {:?}", carried.ending, direct.ending);
            }
        }
    }

    /// Checks that no acknowledged byte is lost, even if senders fill the buffers of the simulated source and target
    /// peers and the LAN links stall.
    #[test]
    fn data_that_a_gateway_has_acknowledged_is_delivered(setup in setup(), events in events(0..3usize)) {
        let mut world = World::through_gateways(setup);
        events.into_iter().for_each(|event| world.apply(event));
        world.read_to_the_end();
        world.check_promises();
        world.check_release();
    }
}

#[test]
fn a_writer_that_never_reads_still_learns_that_its_peer_has_gone() {
    let buffers = Buffers { send: 10_000, receive: 10_000 };
    // Depending on the amount, the unread data ends in the far edge socket, the far gateway or the near gateway.
    for writes in 2..=8 {
        let mut world =
            World::through_gateways(Setup { hosts: buffers, edge_send: 10_000, carrier: buffers, burst: 10_000 });
        (0..writes).for_each(|_| world.apply(Event::Write(0, 10_000)));
        world.apply(Event::Reset(0));
        for _ in 0..120 {
            (0..10).for_each(|_| world.apply(Event::Write(1, 10_000)));
            world.apply(Event::Wait(1));
        }
        assert!(world.applications[1].write_failed, "after {writes} writes");
    }
}
