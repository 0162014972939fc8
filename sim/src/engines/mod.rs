//! Runs the product's engine on a simulated host. This module has its UDP sockets, `inside_tcp` has the connections that
//! carry a session where UDP is blocked, `lan` is what lies behind its TUN device, and `wire` is the uplink of an inline server.

pub(crate) mod inside_tcp;
pub(crate) mod lan;
pub(crate) mod wire;

use crate::{SimClock, SimHost, network::Network};
use arctic_core::{
    model::{PeerId, Rng, UnixTime, Way, lock},
    routing::{Forwarding, PeerPath},
};
use arctic_dataplane::simulated::{self, Entry, SimulatedSocket, Simulator};
use arctic_host::{
    env::{BoxFuture, BoxStream, Clock, EngineSetup, Engines, RunningEngines},
    inline::Wire,
};
use arctic_node::handover::SimulatedHandover;
use std::{
    future::{pending, poll_fn},
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};
use tokio::sync::{mpsc::UnboundedReceiver, watch};
use wire::{FakeWire, WireState};

/// The buffer between the two processes of a reload.
const HANDOVER_BYTES: usize = 1 << 16;

/// Starts the engine of one agent process.
#[derive(Clone)]
pub(crate) struct SimEngines {
    pub host: SimHost,
    pub net: Arc<crate::net::SimNet>,
    pub seed: [u8; 32],
    /// The connections that the API port has passed on.
    pub accepted: Arc<Mutex<UnboundedReceiver<(PeerId, BoxStream)>>>,
    /// The earlier processes, for as long as they drain.
    pub retired: Vec<Weak<SimulatedHandover>>,
}

impl Engines for SimEngines {
    fn start(
        &self,
        setup: EngineSetup,
        forwarding: watch::Receiver<Arc<Forwarding>>,
    ) -> BoxFuture<'_, io::Result<Box<dyn RunningEngines>>> {
        *lock(&self.host.forwarding) = Some(forwarding.clone());
        let retired = self.retired.clone();
        let retired = Arc::new(move || retired.iter().filter_map(Weak::upgrade).map(|old| reach(&old)).collect());
        let process = Arc::new(Process { engines: self.clone(), setup: EngineSetup { retired, ..setup } });
        Box::pin(async move {
            let started = simulated::start(&process.setup, forwarding, process.clone(), Rng::from_seed(self.seed));
            Ok(Box::new(started.await.map_err(io::Error::other)?) as Box<dyn RunningEngines>)
        })
    }
}

fn reach(old: &SimulatedHandover) -> BoxStream {
    let (ours, theirs) = tokio::io::duplex(HANDOVER_BYTES);
    old.reach(Box::new(theirs));
    Box::new(ours)
}

struct Process {
    engines: SimEngines,
    setup: EngineSetup,
}

impl Simulator for Process {
    fn unix(&self) -> UnixTime {
        SimClock { skew: self.engines.host.skew.clone() }.unix()
    }

    fn address(&self) -> IpAddr {
        lock(&self.engines.host.network).line(self.engines.host.address).address()
    }

    fn look_up(&self, name: &str) -> io::Result<Vec<IpAddr>> {
        Ok(vec![self.engines.host.names.look_up(name)?])
    }

    fn bind(&self, port: u16) -> Box<dyn SimulatedSocket> {
        let SimHost { network, address, avoids_line, wire, .. } = &self.engines.host;
        let (at, arrivals) = lock(network).bind((*address, port).into());
        Box::new(Socket {
            network: network.clone(),
            avoids_line: avoids_line.clone(),
            wire: wire.clone(),
            at,
            arrivals: Mutex::new(arrivals),
        })
    }

    fn connect(&self, peer: PeerId, path: PeerPath) -> BoxFuture<'_, io::Result<BoxStream>> {
        Box::pin(inside_tcp::connect(&*self.engines.net, &self.setup, peer, path))
    }

    fn accept(&self) -> BoxFuture<'_, (PeerId, BoxStream)> {
        Box::pin(next(&self.engines.accepted))
    }

    fn device_readable(&self) -> BoxFuture<'_, ()> {
        Box::pin(poll_fn(|cx| self.engines.host.lan().poll_readable(cx)))
    }

    fn read_frame(&self) -> Option<Vec<u8>> {
        self.engines.host.lan().to_agent.pop_front()
    }

    fn write_frame(&self, frame: &[u8]) {
        self.engines.host.lan().from_agent.push(frame.to_vec());
    }

    fn conntrack(&self) -> Vec<Entry> {
        self.engines.host.lan().conntrack()
    }

    fn wire(&self) -> Arc<dyn Wire> {
        Arc::new(FakeWire::open(self.engines.host.wire.clone()))
    }
}

struct Socket {
    network: Arc<Mutex<Network>>,
    avoids_line: Arc<AtomicBool>,
    wire: Arc<Mutex<WireState>>,
    at: SocketAddr,
    arrivals: Mutex<UnboundedReceiver<(Way, Vec<u8>)>>,
}

impl SimulatedSocket for Socket {
    fn send(&self, to: SocketAddr, hop_limit: Option<u8>, datagram: &[u8]) {
        if !self.avoids_line.load(Relaxed) && !lock(&self.wire).send_own(self.at, to, datagram) {
            lock(&self.network).send(self.at, to, hop_limit, datagram);
        }
    }

    fn receive(&self) -> BoxFuture<'_, (Way, Vec<u8>)> {
        Box::pin(next(&self.arrivals))
    }
}

/// Waits for the next arrival. There is none after a newer process has taken the port.
async fn next<T>(arrivals: &Mutex<UnboundedReceiver<T>>) -> T {
    let Some(arrival) = poll_fn(|cx| lock(arrivals).poll_recv(cx)).await else { return pending().await };
    arrival
}
