//! Creates, starts and crashes simulated nodes. A node's disk outlives its processes.

use super::{
    ledger::{Disk, DiskError, NoResult, State},
    member::own,
    node::{DiskFault, HostClock, Member, Node, Process},
    world::{Event, World, derive},
};
use crate::{planted::Bug, sometimes};
use arctic_cluster::{
    handshake::Responder,
    license::{EffectiveClock, Entitlement, LicenseDocument, TICK_INTERVAL, check_admission},
    membership::{
        self, Author, BootstrapNames, BootstrapRecords, Ledger, LedgerView, OwnSettings, VOUCHER_CHECK_INTERVAL,
        publish_settings, resume_writing,
    },
};
use arctic_core::model::{ApiAccess, Code, DataPorts, Endpoint, Mono, PeerId, Refused, Rng, Secret, SigningKey};
use arctic_host::kernel::FakeKernel;
use arctic_reconcile::Marks;
use std::{net::IpAddr, sync::Arc, time::Duration};

const API_PORT: u16 = 8080;

impl World {
    /// Adds a host with a new identity and starts its process.
    pub(super) fn add_node(&mut self, index: usize) {
        let seed = self.options.seed;
        let mut rng = Rng::from_seed(derive(seed, "node", index as u64));
        let born = super::node::EPOCH.minus(Duration::from_secs(1000 - index.min(999) as u64));
        let author = Author { peer_id: PeerId::mint(born, &mut rng), key: SigningKey::from_seed(rng.bytes()) };
        let customer = u8::from(index >= self.options.foreigners_from);
        let license = self.first_license(customer);
        self.put_node(index, author, customer, license, Disk::default(), rng);
    }

    /// Returns the customer's initial license. All agents of a customer share one document, as they do in practice.
    fn first_license(&mut self, customer: u8) -> Arc<LicenseDocument> {
        let same = self.nodes.iter().find(|n| n.customer == customer).map(|n| n.license.clone());
        let lasts = self.options.license_lasts;
        same.unwrap_or_else(|| self.license(customer, super::node::EPOCH, lasts))
    }

    pub(super) fn put_node(
        &mut self,
        index: usize,
        author: Author,
        customer: u8,
        license: Arc<LicenseDocument>,
        disk: Disk,
        rng: Rng,
    ) {
        let (high, low) = (index / 250 % 250, index % 250 + 1);
        let address: IpAddr = format!("10.{}.{high}.{low}", index / 62_500).parse().expect("an address");
        let name = format!("n{}.example.net", index + 1);
        self.network.name_host(&address.to_string(), index);
        self.network.name_host(&name, index);
        let endpoints = [address.to_string(), name].map(|host| Endpoint::new(&host, API_PORT).expect("a host"));
        self.nodes.push(Node {
            index,
            author,
            customer,
            endpoints: endpoints.to_vec(),
            address,
            license,
            disk,
            disk_fault: DiskFault::default(),
            clock: HostClock { skew_ms: 0, drift_ppm: 0, booted: self.now },
            process: None,
            boots: 0,
            paused_until: Mono::default(),
            restart_at: None,
            slow_factor: 1,
            queue_full_percent: 0,
            panic_percent: 0,
            other_version: None,
            hidden_source: None,
            snapshot: None,
            last_refusal: None,
            hostile: None,
            is_clone_of: None,
            kernel: FakeKernel::new(),
            applied: None,
            marks: Marks::default(),
            rng,
        });
        if self.nodes[index].is_clone_of.is_none() {
            let (id, customer) = (self.nodes[index].id(), self.nodes[index].customer);
            self.checker.index_of.entry(id).or_insert(index);
            self.checker.customer_of.insert(id, customer);
        }
        self.start(index);
    }

    /// Starts the simulated agent process of a node, with the state that is stored on the node's disk.
    pub fn start(&mut self, index: usize) {
        let (seed, now) = (self.options.seed, self.now);
        let node = &mut self.nodes[index];
        if node.is_up() {
            return;
        }
        if !node.disk.is_sound() && !Bug::DamageServed.is_planted() {
            return self.set_damaged_aside(index);
        }
        if node.disk.read(|s| s.facts.leaving) {
            self.observe_left(index);
            self.clear_membership(index);
        }
        let node = &mut self.nodes[index];
        node.boots += 1;
        node.restart_at = None;
        node.clock.booted = now;
        node.marks = Marks::default();
        let boot = node.boots;
        let mut rng = Rng::from_seed(derive(seed, "boot", (index as u64) << 32 | boot));
        let instance = format!("{:016x}", rng.u128() >> 64);
        node.process = Some(Process {
            boot,
            rng,
            instance,
            responder: Responder::default(),
            nonces: Default::default(),
            requests: Default::default(),
            handshakes: Default::default(),
            reverses: Default::default(),
            member: None,
            wake_at: None,
            reached: Default::default(),
            known: Default::default(),
            known_at: 0,
        });
        self.trace.line(now, format_args!("start n{} boot={boot}", index + 1));
        if self.nodes[index].disk.read(|s| s.facts.cluster.is_some()) && !self.resume(index) {
            sometimes!("a start fails with a disk error and is retried");
            self.crash(index);
            return self.restart_after(index, Duration::from_secs(2));
        }
        self.observe_start(index);
        self.settle(index);
    }

    /// Restores the cluster membership of a node that is starting, as `Node::start` does in the product: updates the
    /// node's own peer record and starts its state machines. Returns false if the stored license is missing or the
    /// write fails.
    fn resume(&mut self, index: usize) -> bool {
        let node = &mut self.nodes[index];
        let fate = node.next_fate();
        let Some(license) = node.disk.read(|s| s.facts.license.clone()) else { return false };
        let (author, settings) = (node.author.clone(), settings_of(node));
        let license_id = license.license_id();
        let written = node.disk.transaction(fate, |tx| {
            let own = tx.peer(author.peer_id)?.ok_or_else(|| Refused::new(Code::Internal, "no own row"))?;
            let was_contested = tx.is_contested()?;
            tx.edit_facts(|f| {
                f.starts += 1;
                // Each start finds out again whether another copy of this identity is running.
                f.contested = false;
            });
            if was_contested {
                resume_writing(tx, &author)?;
            }
            publish_settings(tx, &author, own, &settings, license_id).map_err(|e: DiskError| e.into())
        });
        if written.is_err() {
            return false;
        }
        let (now, mono) = (node.clock.unix(self.now), node.clock.mono(self.now));
        let clock = match node.disk.read(|s| s.facts.license_clock.clone()) {
            Some(snapshot) => EffectiveClock::resume(&snapshot, now, mono),
            None => EffectiveClock::start(now, mono),
        };
        self.begin_membership(index, license, clock);
        true
    }

    fn begin_membership(&mut self, index: usize, license: Arc<LicenseDocument>, clock: EffectiveClock) {
        let now = self.now;
        let node = &mut self.nodes[index];
        let Some(process) = node.process.as_mut() else { return };
        let entitlement = Entitlement::new(license.clone(), &clock);
        let (mono, unix) = (node.clock.mono(now), node.clock.unix(now));
        let own = own(&node.author, &entitlement, &self.roots);
        let facts = membership::facts(&node.disk, own, &process.instance, unix);
        let inner = facts
            .and_then(|facts| membership::Member::start(&node.disk, &node.author, facts, process.rng.fork(), mono));
        process.member = Some(Member {
            inner: inner.expect("reading an in-memory disk cannot fail"),
            license,
            license_clock: clock,
            entitlement,
            retry_at: None,
            vouchers_due: Mono::default(),
            revision: node.disk.revision(),
            reconciled_revision: None,
        });
        let boot = process.boot;
        self.after(TICK_INTERVAL, Event::LicenseTick { node: index, boot });
    }

    /// Bootstraps a node, as `POST /v1/bootstrap` does.
    pub fn bootstrap(&mut self, index: usize) -> Result<(), NoResult> {
        let now = self.now;
        let node = &mut self.nodes[index];
        let Some(process) = node.process.as_mut() else { return Err(NoResult::Dead) };
        if node.disk.read(|s| s.facts.cluster.is_some()) {
            return Err(NoResult::Refused(Refused::new(Code::AlreadyBootstrapped, "agent is already bootstrapped")));
        }
        let mut rng = process.rng.fork();
        let wall = node.clock.unix(now);
        let clock = EffectiveClock::start(wall, node.clock.mono(now));
        let license = node.license.clone();
        check_admission(&license, &self.roots, None, &clock).map_err(NoResult::Refused)?;
        let secret = Secret::mint(&mut rng);
        let settings = settings_of(node);
        let words = BootstrapNames { name: node.name(), description: String::new() };
        let birth = BootstrapRecords::new(&node.author, words, settings, &license, &secret, wall, &mut rng);
        let (author, fate) = (node.author.clone(), node.next_fate());
        let written = node.disk.transaction(fate, |tx| {
            birth.write(tx, &author).map_err(|e: DiskError| Refused::from(e))?;
            tx.edit_facts(|f| {
                f.license = Some(license.clone());
                f.license_clock = Some(clock.snapshot());
            });
            Ok(())
        });
        self.trace
            .line(now, format_args!("bootstrap n{} {}", index + 1, if written.is_ok() { "ok" } else { "failed" }));
        match written {
            Ok(()) => {
                self.begin_membership(index, license, clock);
                self.observe_birth(index);
                self.settle(index);
                Ok(())
            }
            Err(NoResult::Dead) => {
                self.crash(index);
                self.restart_after(index, Duration::from_secs(1));
                Err(NoResult::Dead)
            }
            Err(other) => Err(other),
        }
    }

    /// Forms one cluster of all nodes without any handshake, for measurements. Only the first `nodes_with_records`
    /// nodes own records, and every node stores those, so that the number of records does not grow with the cluster.
    pub fn found_at_once(&mut self, nodes_with_records: usize) {
        for n in 0..self.nodes.len() {
            let _founded = self.bootstrap(n);
        }
        let rows: Vec<_> = self.nodes.iter().filter_map(|node| node.disk.peer(node.id()).ok().flatten()).collect();
        let with_records = self.nodes.iter().take(nodes_with_records);
        let records: Vec<_> = with_records.flat_map(|node| node.disk.all_records().unwrap_or_default()).collect();
        let clusters = self.nodes.iter().filter_map(|n| n.disk.read(|s| s.facts.cluster.clone()));
        let Some(facts) = clusters.min_by_key(|c| c.cluster_id) else { return };
        for n in 0..self.nodes.len() {
            self.crash(n);
            let own = self.nodes[n].disk.all_records().unwrap_or_default();
            let grown = self.nodes[n].disk.transaction(super::ledger::Fate::Synced, |tx| {
                if n >= nodes_with_records {
                    own.iter().try_for_each(|record| tx.forget_record(&record.key))?;
                }
                rows.iter().try_for_each(|row| tx.put_peer(row))?;
                records.iter().try_for_each(|record| tx.put_verified(record).map(drop))?;
                Ok(tx.set_cluster(&facts)?)
            });
            grown.expect("a disk without faults");
        }
        self.checker.acked.clear();
        for n in 0..self.nodes.len() {
            drop(self.nodes[n].disk.take_changes());
            self.start(n);
            // No handshakes took place, so every node would now vouch for every other one, which would create n²
            // records.
            let due = self.nodes[n].clock.mono(self.now) + VOUCHER_CHECK_INTERVAL;
            if let Some(member) = self.nodes[n].member_mut() {
                member.vouchers_due = due;
            }
        }
    }

    /// Kills the node's process immediately, and loses its unsynced writes.
    pub fn crash(&mut self, index: usize) {
        if self.nodes[index].process.take().is_some() {
            self.trace.line(self.now, format_args!("crash n{}", index + 1));
            self.nodes[index].disk.crash();
            self.observe_crash(index);
        }
    }

    /// Crashes node `n` in the middle of a write, and schedules its restart.
    pub(super) fn die(&mut self, n: usize) {
        sometimes!("a node dies in the middle of a write");
        self.crash(n);
        let wait = Duration::from_millis(200 + self.rng.below(5000));
        self.restart_after(n, wait);
    }

    pub(super) fn restart_after(&mut self, index: usize, wait: std::time::Duration) {
        let at = self.now + wait;
        self.nodes[index].restart_at = Some(at);
        self.at(at, Event::Restart { node: index });
    }

    pub(super) fn restart_if_due(&mut self, index: usize) {
        if self.nodes[index].restart_at == Some(self.now) {
            self.start(index);
        }
    }

    /// Simulates a data loss by giving a node that is down an older or empty disk.
    pub fn replace_disk(&mut self, index: usize, state: State) {
        self.put_disk(index, state);
        self.checker.wiped.insert(index);
    }

    /// Replaces the disk contents of a node that is down.
    pub(super) fn put_disk(&mut self, index: usize, state: State) {
        self.check_node(index);
        self.trace.line(self.now, format_args!("disk n{} replaced", index + 1));
        self.nodes[index].disk.replace(state);
        self.observe_disk_replaced(index);
    }
}

pub(super) fn settings_of(node: &Node) -> OwnSettings {
    OwnSettings { endpoints: node.endpoints.clone(), data_ports: DataPorts::default(), api_access: ApiAccess::Public }
}
