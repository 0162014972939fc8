//! Generates the history of a company with two administrators, a branch, and a third administrator that comes and goes.

mod compose;

use super::model::{Guard, Host, Hosts, Model, SERVERS, covers, denies};
use crate::{Cluster, Operator, SimHost, stolen::now};
use arctic_compose::PolicyEdit;
use arctic_core::model::Rng;
use arctic_node::backup;
use hyper::Method;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::{cell::RefCell, collections::BTreeSet, path::PathBuf, rc::Rc, time::Duration};
use tokio::time::sleep;

pub(crate) const NAMES: [&str; 4] = ["n1", "n2", "n3", "n4"];
const BRANCH: Host = 2;
const VISITOR: Host = 3;
const ACTIONS: usize = 24;
const CLUSTER: &str = "/v1/cluster/policy";
/// Long enough for a host to apply what it has stored.
const APPLY: Duration = Duration::from_millis(400);
/// Long enough for a heartbeat, after which a branch knows that it has caught up.
const AGREE_MAX: Duration = Duration::from_secs(30);
const SETTLE_MAX: Duration = Duration::from_secs(300);

type Fault = Box<dyn FnOnce(&mut Cluster)>;
type Rules = Option<Vec<String>>;

#[derive(Default)]
pub(crate) struct Shared {
    pub model: RefCell<Model>,
    /// What the simulator does before its next step.
    pub faults: RefCell<Vec<Fault>>,
}

pub(crate) struct History {
    rng: Rng,
    op: Operator,
    license: Value,
    hosts: [SimHost; 4],
    shared: Rc<Shared>,
    ids: Vec<String>,
    members: Hosts,
    /// One side of the partition, which is empty if there is none.
    cut_off: Hosts,
    /// Whether a host is still recovering. If several forgot each other at once, an operator would have to join them again.
    is_recovering: bool,
    backups: tempfile::TempDir,
    /// The last change of the cluster's policy by compose, unless it has been rolled back.
    applied: Option<PolicyEdit>,
}

impl History {
    pub(crate) fn new(seed: u64, op: Operator, license: Value, hosts: [SimHost; 4], shared: Rc<Shared>) -> Self {
        let (rng, backups) = (Rng::from_seed(Sha256::digest(seed.to_be_bytes()).into()), tempfile::tempdir().unwrap());
        let (ids, cut_off, is_recovering) = Default::default();
        Self {
            rng,
            op,
            license,
            hosts,
            shared,
            ids,
            members: (0..VISITOR).collect(),
            cut_off,
            is_recovering,
            backups,
            applied: None,
        }
    }

    pub(crate) async fn run(mut self) {
        self.form().await;
        for _ in 0..ACTIONS {
            let members = Vec::from_iter(self.members.clone());
            let host = members[self.rng.below(members.len() as u64) as usize];
            let administrator = if host == BRANCH { self.rng.below(2) as usize } else { host };
            let action = self.rng.below(32);
            crate::record(format_args!("action {action} at {} or {}", NAMES[host], NAMES[administrator]));
            match action {
                0..9 => self.edit(administrator, CLUSTER, Guard::ClusterDenies).await,
                9..12 => self.edit(host, "/v1/policy", |server| Guard::HostDenies(host, server)).await,
                12..14 => self.switch_fail_closed(host).await,
                14 => self.add_fail_closed_service(host).await,
                15..18 => self.partition().await,
                18 => self.leave_unconfirmed(administrator).await,
                19 => self.edit(administrator, CLUSTER, Guard::ClusterDenies).await,
                20 => self.lose_database(host).await,
                21 if host != VISITOR => self.restore(host).await,
                22 if self.members.contains(&VISITOR) => self.remove_visitor().await,
                22 => self.add_visitor().await,
                23..27 => self.compose_services(host).await,
                27..30 => self.compose_policy(administrator).await,
                30 => self.remove_last_author().await,
                _ => self.settle().await,
            }
            self.spread();
        }
        self.settle().await;
        self.check_agreement().await;
    }

    /// Checks that all members come to enforce the same policy of the cluster.
    async fn check_agreement(&self) {
        let deadline = now().plus(AGREE_MAX);
        for &host in &self.members {
            while self.rules(host, CLUSTER).await != self.rules(0, CLUSTER).await {
                // A host keeps its earlier policy if the cluster that it joins has never had one.
                if host == VISITOR
                    && self.get(host, "/v1/doctor").await.to_string().contains("no administrator publishes")
                {
                    break;
                }
                assert!(now() < deadline, "{} disagrees", NAMES[host]);
                sleep(APPLY).await;
            }
        }
    }

    async fn form(&mut self) {
        // The visitor has the oldest cluster id, which prevails when it joins.
        for host in [VISITOR, 0] {
            self.op.bootstrap(NAMES[host], &self.license).await;
        }
        for (host, path) in [(1, "/v1/invitations"), (BRANCH, "/v1/invitations/restricted")] {
            let invited = self.op.post(NAMES[0], path, json!({})).await.expect(201);
            self.op.join(NAMES[host], invited["invitation"].as_str().unwrap()).await.expect(201);
        }
        for host in 0..NAMES.len() {
            let site = json!({"advertise": [format!("10.{host}.0.0/16")], "accept_routes": true});
            let site = self.send(host, Method::PUT, "/v1/site", site).await.unwrap();
            self.ids.push(site["peer_id"].as_str().unwrap().to_owned());
        }
        if self.rng.below(4) > 0 {
            self.send(0, Method::PUT, CLUSTER, json!({"rules": ["allow to 10.9.0.0/22"]})).await.unwrap();
        }
        self.settle().await;
    }

    /// Returns the response if the host has acknowledged the request.
    async fn send(&self, host: Host, method: Method, path: &str, body: Value) -> Option<Value> {
        crate::record(format_args!("request to {}: {method} {path} {body}", NAMES[host]));
        let response = self.op.as_root(&self.hosts[host], method, path, body).await;
        assert!(matches!(response.status, 200..300 | 404 | 409), "{path}: {response:?}");
        (response.status < 300).then_some(response.body)
    }

    async fn get(&self, host: Host, path: &str) -> Value {
        self.op.as_root(&self.hosts[host], Method::GET, path, Value::Null).await.expect(200)
    }

    async fn rules(&self, host: Host, path: &str) -> Rules {
        rules_in(&self.get(host, path).await)
    }

    fn model(&self) -> std::cell::RefMut<'_, Model> {
        self.shared.model.borrow_mut()
    }

    async fn inject(&self, fault: impl FnOnce(&mut Cluster) + 'static) {
        self.shared.faults.borrow_mut().push(Box::new(fault));
        sleep(Duration::from_millis(10)).await;
    }

    fn spread(&self) {
        self.model().connect(&self.cut_off);
        self.model().connect(&(&self.members - &self.cut_off));
    }

    fn rule(&mut self) -> String {
        let (action, prefix) =
            [("allow", 22), ("allow", 23), ("allow", 24), ("deny", 24), ("deny", 24)][self.rng.below(5) as usize];
        let network = ipnet::Ipv4Net::new_assert([10, 9, self.rng.below(SERVERS.into()) as u8, 0].into(), prefix);
        format!("{action} to {}", network.trunc())
    }

    fn policy(&mut self) -> Rules {
        let rules = BTreeSet::from_iter((0..self.rng.below(5)).map(|_| self.rule()));
        (!rules.is_empty()).then(|| Vec::from_iter(rules))
    }

    /// Ends the guards that a new policy does not keep.
    fn replace(&self, host: Host, rules: &Rules, guard: impl Fn(u8) -> Guard) {
        (0..SERVERS)
            .filter(|server| !denies(rules, *server))
            .for_each(|server| self.model().release(guard(server), host));
    }

    async fn edit(&mut self, host: Host, path: &str, guard: impl Fn(u8) -> Guard) {
        let old = self.rules(host, path).await;
        let existing = old.as_ref().and_then(|rules| rules.get(self.rng.below(rules.len() as u64) as usize));
        let (key, rule) = match (self.rng.below(6), existing) {
            (0, _) => ("rules", None),
            (1..3, Some(rule)) => ("delete", Some(rule.clone())),
            _ => ("add", Some(self.rule())),
        };
        let concerned = (0..SERVERS).filter(|server| rule.as_ref().is_none_or(|rule| covers(rule, *server)));
        let opens = rule.as_ref().is_some_and(|rule| rule.starts_with("allow") == (key == "add"));
        let mut new = old.clone();
        match &rule {
            Some(rule) if key == "add" => new.get_or_insert_default().push(rule.clone()),
            Some(rule) => new.get_or_insert_default().retain(|other| other != rule),
            None => new = self.policy(),
        }
        let body = rule.as_ref().map_or(json!({"rules": new}), |rule| json!({key: rule}));
        for server in concerned.clone().filter(|server| opens || rule.is_none() && !denies(&new, *server)) {
            self.model().release(guard(server), host);
        }
        let Some(written) = self.send(host, Method::PUT, path, body).await else { return };
        sleep(APPLY).await;
        for server in concerned.filter(|server| !opens && denies(&rules_in(&written), *server)) {
            // After the deletion of one `allow` rule, another may remain that only an earlier `deny` rule overrides.
            let allows = rules_in(&written)
                .map(|rules| Vec::from_iter(rules.into_iter().filter(|rule| rule.starts_with("allow"))));
            if key != "delete" || denies(&allows, server) {
                self.model().promise(guard(server), host);
            }
        }
    }

    async fn switch_fail_closed(&mut self, host: Host) {
        let is_on = self.rng.below(4) > 0;
        if !is_on {
            (0..NAMES.len()).for_each(|site| self.model().release(Guard::FailsClosed(host, site), host));
        }
        if self.send(host, Method::PUT, "/v1/site", json!({"fail_closed": is_on})).await.is_some() && is_on {
            sleep(APPLY).await;
            for site in
                (0..NAMES.len()).filter(|site| crate::captures(&self.hosts[host].kernel, &format!("10.{site}.0.1")))
            {
                self.model().promise(Guard::FailsClosed(host, site), host);
            }
        }
    }

    async fn add_fail_closed_service(&mut self, host: Host) {
        let network = 100 + self.rng.below(100) as usize;
        let service = json!({"name": format!("s{network}"), "target_peer_id": self.ids[usize::from(host == 0)], "fail_closed": true});
        let Some(service) = self.send(host, Method::POST, "/v1/services", service).await else { return };
        let path = format!("/v1/services/{}/routes", service["id"].as_str().unwrap());
        self.send(host, Method::POST, &path, json!({"routes": [{"dest_cidr": format!("10.{network}.0.0/16")}]}))
            .await
            .unwrap();
        sleep(APPLY).await;
        self.model().promise(Guard::FailsClosed(host, network), host);
    }

    async fn leave_unconfirmed(&mut self, host: Host) {
        let pending =
            json!({"id": format!("cfm_{}", self.rng.u64()), "within_s": 5, "services": [], "cluster_policy": true});
        if self.op.post(NAMES[host], "/v1/cluster/pending-confirm", pending).await.status == 201 {
            let rules = self.policy();
            crate::record(format_args!("request that stays unconfirmed: {rules:?}"));
            self.replace(host, &rules, Guard::ClusterDenies);
            self.op.put(NAMES[host], CLUSTER, json!({"rules": rules})).await.expect(200);
        }
    }

    async fn stop(&self, host: Host) {
        self.inject(move |cluster| cluster.crash(NAMES[host])).await;
    }

    async fn start(&self, host: Host) {
        let cut = self.cut();
        self.inject(move |cluster| {
            cluster.restart(NAMES[host]);
            cut(cluster);
        })
        .await;
        sleep(APPLY).await;
    }

    /// Returns the fault that makes the links agree with the partition.
    fn cut(&self) -> Fault {
        let cut_off = self.cut_off.clone();
        Box::new(move |cluster| {
            for (one, other) in (0..NAMES.len()).flat_map(|one| (0..one).map(move |other| (one, other))) {
                let set =
                    if cut_off.contains(&one) == cut_off.contains(&other) { Cluster::heal } else { Cluster::partition };
                set(cluster, &[NAMES[one]], &[NAMES[other]]);
            }
        })
    }

    async fn partition(&mut self) {
        self.cut_off = (0..NAMES.len()).filter(|_| self.rng.below(2) == 0).collect();
        self.inject(self.cut()).await;
    }

    async fn lose_database(&mut self, host: Host) {
        if self.is_recovering {
            self.settle().await;
        }
        self.stop(host).await;
        self.hosts[host].lose_files("arctic.db");
        self.start(host).await;
        self.op.bootstrap(NAMES[host], &self.license).await;
        // The operator repeats `arctic up` with its offers.
        let site = json!({"advertise": [format!("10.{host}.0.0/16")], "accept_routes": true});
        self.send(host, Method::PUT, "/v1/site", site).await;
        self.is_recovering = true;
    }

    fn backup_of(&self, host: Host) -> PathBuf {
        self.backups.path().join(NAMES[host])
    }

    async fn restore(&mut self, host: Host) {
        let (is_new_machine, saved) = (self.rng.below(2) == 0, backup::open(&self.backup_of(host)).unwrap());
        if is_new_machine || self.is_recovering {
            self.settle().await;
        }
        self.stop(host).await;
        if is_new_machine {
            self.hosts[host].lose_files("");
            self.model().excused = Some(host);
            // No peer knows which networks a host holds for a member that has gone.
            if !self.members.contains(&VISITOR) {
                self.model().release(Guard::FailsClosed(host, VISITOR), host);
            }
        }
        backup::restore_from(&saved, self.hosts[host].data_dir(), &Default::default(), false).unwrap();
        self.start(host).await;
        self.is_recovering = true;
        if is_new_machine {
            self.settle().await;
        }
    }

    async fn remove_visitor(&mut self) {
        if self.is_recovering {
            self.settle().await;
        }
        // What only a removed host has passed on is void.
        let is_void = |guard, binds: &Hosts| matches!(guard, Guard::ClusterDenies(_)) && binds.len() == 1;
        self.model().promises.retain(|promise| promise.author != VISITOR || !is_void(promise.guard, &promise.binds));
        self.model().of_cluster().for_each(|promise| promise.binds.retain(|host| *host != VISITOR));
        self.send(0, Method::DELETE, &format!("/v1/peers/{}", self.ids[VISITOR]), Value::Null).await.unwrap();
        self.members.remove(&VISITOR);
        self.settle().await;
        self.check_agreement().await;
    }

    /// Removes an administrator whose last edits have reached only the branch, and perhaps one other administrator.
    async fn remove_last_author(&mut self) {
        if !self.members.contains(&VISITOR) {
            self.add_visitor().await;
        }
        self.settle().await;
        self.cut_off = [BRANCH, VISITOR].into_iter().chain((self.rng.below(3) == 0).then_some(1)).collect();
        self.inject(self.cut()).await;
        for _ in 0..2 {
            self.edit(VISITOR, CLUSTER, Guard::ClusterDenies).await;
        }
        sleep(4 * APPLY).await;
        self.spread();
        self.remove_visitor().await;
    }

    /// What the visitor does while it is alone ends no guard of the company.
    async fn add_visitor(&mut self) {
        self.settle().await;
        for _ in 0..2 {
            let rules = self.policy();
            self.send(VISITOR, Method::PUT, CLUSTER, json!({"rules": rules})).await.unwrap();
        }
        self.send(0, Method::POST, "/v1/peers", json!({"endpoints": ["n4:8080"]})).await.unwrap();
        self.members.insert(VISITOR);
        self.settle().await;
    }

    /// Heals the network, and waits until all members have the same records. Every promise then binds all of them.
    async fn settle(&mut self) {
        self.cut_off.clear();
        self.inject(self.cut()).await;
        self.spread();
        let (deadline, mut before) = (now().plus(SETTLE_MAX), BTreeSet::new());
        loop {
            sleep(APPLY).await;
            let (mut digests, mut counts) = (BTreeSet::new(), vec![]);
            for host in 0..NAMES.len() {
                let status = self.get(host, "/v1/cluster/status").await;
                let peers = self.get(host, "/v1/sites").await["sites"].as_array().unwrap().len();
                let is_behind = status["findings"].to_string().contains("database.behind");
                digests.extend(self.members.contains(&host).then(|| status["registries"].to_string()));
                counts.push(!is_behind && peers == if self.members.contains(&host) { self.members.len() } else { 1 });
            }
            let agrees = digests.len() == 1 && !counts.contains(&false);
            if agrees && digests == before {
                break;
            }
            assert!(now() < deadline, "the members do not converge: {counts:?} {digests:#?}");
            before = digests;
            if !agrees {
                sleep(4 * APPLY).await;
            }
        }
        (self.is_recovering, self.model().excused) = (false, None);
        self.model().of_cluster().for_each(|promise| promise.binds.clone_from(&self.members));
        self.model().check(&self.hosts);
        for host in 0..VISITOR {
            if !self.backup_of(host).exists() || self.rng.below(4) == 0 {
                self.save_backup(host);
            }
        }
    }

    fn save_backup(&self, host: Host) {
        // A real agent holds this lock, which tells the backup that the database is in use.
        let _running = arctic_node::lock_data_dir(self.hosts[host].data_dir()).unwrap();
        let new = self.backups.path().join("new");
        backup::save(self.hosts[host].data_dir(), now(), &new).unwrap();
        std::fs::rename(new, self.backup_of(host)).unwrap();
    }
}

fn rules_in(policy: &Value) -> Rules {
    let rules = policy["rules"].as_array().unwrap().iter().map(|rule| rule["rule"].as_str().unwrap().to_owned());
    (policy["enabled"] == true).then(|| rules.collect())
}
