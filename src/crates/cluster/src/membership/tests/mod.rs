//! A test world of agents with in-memory ledgers. Handshakes are function calls, and gossip copies the records that one
//! agent would accept from another.

mod accept;
mod approval;
mod contest;
mod departure;
mod member;
pub(super) mod memory;
mod merge;
mod removal;
mod restricted;

use super::*;
use crate::{
    handshake::{
        self, Event, Initiator, PendingReverse, Purpose, Reason, Refusal, Reply, Request, Responder, ReverseAnswer,
        Target,
    },
    license::{EffectiveClock, Entitlement, Features, LicenseDocument, Terms, TrustRoots},
};
use arctic_core::{
    model::{
        ApiAccess, ClusterId, CustomerId, DataPorts, Endpoint, LicenseId, Mono, PeerId, Refused, Rng, Secret,
        ServiceBody, ServiceId, SigningKey, UnixTime,
    },
    wire::{
        handshake::Identity,
        record::{Record, Voucher, kind},
    },
};
use memory::MemoryLedger;
use std::{cell::RefCell, sync::Arc, time::Duration};

const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);
const MONO: Mono = Mono::from_ms(1_000_000);
const MAX_NODES: u32 = 10;

struct Agent {
    author: Author,
    entitlement: Entitlement,
    roots: TrustRoots,
    ledger: MemoryLedger,
    responder: RefCell<Responder>,
    rng: RefCell<Rng>,
    endpoints_are_set: bool,
}

impl Agent {
    fn own(&self) -> Own<'_> {
        Own {
            author: &self.author,
            entitlement: &self.entitlement,
            licenses: &self.roots,
            api_port: 8080.try_into().unwrap(),
            endpoints_are_set: self.endpoints_are_set,
        }
    }

    fn id(&self) -> PeerId {
        self.author.peer_id
    }

    fn handshake_context(&self) -> HandshakeContext {
        handshake_context(&self.ledger, self.own()).unwrap().unwrap()
    }

    fn cluster(&self) -> ClusterFacts {
        self.ledger.cluster().unwrap().unwrap()
    }

    fn trusts(&self, other: &Agent) -> bool {
        self.ledger.peer(other.id()).unwrap().is_some_and(|row| row.trusted)
    }

    fn identity(&self) -> Identity {
        let local = self.handshake_context().local;
        Identity {
            peer_id: Some(local.peer_id),
            public_key: Some(local.key.public()),
            license_id: Some(local.license_id),
            cluster_id: Some(local.cluster_id),
            version: "v1.0.0".into(),
        }
    }

    fn accept(&self, accepted: crate::handshake::Accepted, we_answered: bool) -> Result<Vec<Record>, Refused> {
        let begun = if we_answered { By::Peer } else { By::Operator(None) };
        let acceptance = Acceptance { accepted, begun, now: NOW };
        accept(&self.ledger, self.own(), &acceptance)
    }
}

struct World {
    vendor: SigningKey,
    customer: CustomerId,
    agents: Vec<Agent>,
}

impl World {
    /// Creates separate agents n0, n1, … of one customer. Their cluster ids increase with their numbers.
    fn of(count: usize) -> Self {
        let mut rng = Rng::from_seed([7; 32]);
        let customer = CustomerId::mint(NOW, &mut rng);
        let mut world = Self { vendor: SigningKey::from_seed([9; 32]), customer, agents: Vec::new() };
        for n in 0..count {
            let agent = world.agent(n, MAX_NODES, &mut rng);
            world.agents.push(agent);
        }
        world
    }

    fn license(&self, max_nodes: u32, rng: &mut Rng) -> Arc<LicenseDocument> {
        let terms = Terms {
            license_id: LicenseId::mint(NOW, rng),
            customer_id: self.customer,
            customer_name: None,
            issued_at: NOW,
            expires_at: NOW.plus(Duration::from_secs(30 * 24 * 3600)),
            max_nodes,
            max_services: 10,
            features: Features::every(),
        };
        Arc::new(LicenseDocument::issue(&self.vendor, terms).unwrap())
    }

    fn agent(&self, n: usize, max_nodes: u32, rng: &mut Rng) -> Agent {
        let born_at = NOW.plus(Duration::from_secs(n as u64));
        let author = Author { peer_id: PeerId::mint(born_at, rng), key: SigningKey::from_seed(rng.bytes()) };
        self.bootstrap(n, author, max_nodes, rng)
    }

    fn bootstrap(&self, n: usize, author: Author, max_nodes: u32, rng: &mut Rng) -> Agent {
        let born_at = NOW.plus(Duration::from_secs(n as u64));
        let license = self.license(max_nodes, rng);
        let settings = OwnSettings {
            endpoints: vec![format!("n{n}").parse().unwrap()],
            data_ports: DataPorts::default(),
            api_access: ApiAccess::Public,
        };
        let words = BootstrapNames { name: format!("n{n}"), description: String::new() };
        let secret = Secret::mint(rng);
        let ledger = MemoryLedger::default();
        BootstrapRecords::new(&author, words, settings, &license, &secret, born_at, rng)
            .write(&ledger, &author)
            .unwrap();
        Agent {
            author,
            entitlement: Entitlement::new(license, &EffectiveClock::start(NOW, MONO)),
            roots: TrustRoots::from_keys([self.vendor.public()]),
            ledger,
            responder: RefCell::new(Responder::default()),
            rng: RefCell::new(rng.fork()),
            endpoints_are_set: false,
        }
    }

    /// Gives agent `n` a license with this node limit.
    fn relicense(&mut self, n: usize, max_nodes: u32) {
        let license = self.license(max_nodes, &mut Rng::from_seed([n as u8; 32]));
        self.agents[n].entitlement = Entitlement::new(license, &EffectiveClock::start(NOW, MONO));
    }

    fn at(&self, endpoint: &Endpoint) -> &Agent {
        &self.agents[endpoint.host().trim_start_matches('n').parse::<usize>().unwrap()]
    }

    /// Runs a handshake between two agents without storing its result.
    fn prove(&self, from: usize, to: usize, purpose: Purpose) -> Result<Proven, Reason> {
        self.prove_at(from, &format!("n{to}"), purpose, &[])
    }

    /// Runs a handshake with the endpoint `to`. `moved` lists the trusted peers whose known endpoints do not include
    /// `to`. If one of them responds, it has moved to that endpoint.
    fn prove_at(&self, from: usize, to: &str, purpose: Purpose, moved: &[PeerId]) -> Result<Proven, Reason> {
        let agent = &self.agents[from];
        let target = Target { endpoints: vec![to.parse().unwrap()], pinned_key: None, expected_peer: None, purpose };
        let mut machine = Initiator::new(target, MONO).with_moved(moved.iter().copied().collect());
        let mut answered = None;
        loop {
            match machine.poll_event() {
                Some(Event::Done(initiated)) => {
                    return Ok(Proven {
                        initiated: *initiated,
                        answered: answered.expect("the responder has accepted the initiator"),
                    });
                }
                Some(Event::Failed(failure)) => return Err(failure.reason),
                None => {}
            }
            let call = machine.poll_transmit().expect("no agent is busy");
            let reply = match self.serve(&call.endpoint, &call.request, &mut answered) {
                Ok(reply) => reply,
                Err(refusal) => Reply::Refused(refusal.to_body()),
            };
            machine.handle_reply(
                agent.handshake_context().here(agent.own()),
                Ok(reply),
                MONO,
                &mut agent.rng.borrow_mut(),
            );
        }
    }

    fn serve(
        &self,
        at: &Endpoint,
        request: &Request,
        answered: &mut Option<crate::handshake::Accepted>,
    ) -> Result<Reply, Refusal> {
        let agent = self.at(at);
        let context = agent.handshake_context();
        let (here, mut rng) = (context.here(agent.own()), agent.rng.borrow_mut());
        let mut responder = agent.responder.borrow_mut();
        match request {
            Request::Identity => Ok(Reply::Identity(agent.identity())),
            Request::Init(init) => {
                let source = std::net::Ipv4Addr::new(192, 0, 2, 1).into();
                responder.handle_init(here, source, init, MONO, &mut rng).map(Reply::Init)
            }
            Request::Finish(finish) => {
                let PendingReverse { session, endpoints, .. } = responder.handle_finish(here, finish, MONO)?;
                let result: Result<_, Reason> = Ok(self.at(&endpoints[0]).identity());
                let answer = ReverseAnswer { endpoint: endpoints[0].clone(), result };
                let (response, accepted) = responder.confirm_reverse(here, &session, &answer, MONO, NOW, &mut rng)?;
                *answered = Some(accepted);
                Ok(Reply::Finish(response))
            }
        }
    }

    /// Simulates `peers add`, including storing the result on both agents.
    fn add(&self, from: usize, to: usize) -> Result<(), Reason> {
        let Proven { initiated, answered } = self.prove(from, to, Purpose::Add)?;
        self.agents[to].accept(answered, true).unwrap();
        self.agents[from].accept(initiated, false).unwrap();
        Ok(())
    }

    /// Runs gossip until nothing changes. Each agent copies the records of the peers that it trusts, and starts
    /// handshakes with the peers that they vouch for.
    fn gossip(&self) {
        for _ in 0..=self.agents.len() {
            for (n, agent) in self.agents.iter().enumerate() {
                for other in self.agents.iter().filter(|other| agent.trusts(other)) {
                    self.take(agent, other);
                }
                for (m, other) in self.agents.iter().enumerate() {
                    let vouched = agent
                        .ledger
                        .records_of(kind::VOUCHER)
                        .unwrap()
                        .iter()
                        .any(|r| !r.deleted && r.key.id == other.id().to_string());
                    if n != m && vouched && !agent.trusts(other) {
                        // The other agent may not have received a voucher for this agent yet.
                        let Ok(Proven { initiated, answered }) = self.prove(n, m, Purpose::Join) else { continue };
                        other.accept(answered, true).unwrap();
                        agent.accept(initiated, false).unwrap();
                    }
                }
            }
        }
    }

    fn take(&self, agent: &Agent, other: &Agent) {
        let mut records = other.ledger.all_records().unwrap();
        records.retain(|r| {
            agent.ledger.peer(r.key.owner).unwrap().is_some_and(|row| row.trusted && row.peer_id != agent.id())
        });
        merge_records(&agent.ledger, &agent.author, &records).unwrap();
    }

    fn cluster_ids(&self) -> Vec<ClusterId> {
        self.agents.iter().map(|agent| agent.cluster().cluster_id).collect()
    }
}

/// What each side of a handshake would store.
struct Proven {
    initiated: crate::handshake::Accepted,
    answered: crate::handshake::Accepted,
}
