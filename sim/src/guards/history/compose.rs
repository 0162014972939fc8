//! The runs of compose in a history. The production planner chooses the requests and their order.

use super::{APPLY, CLUSTER, Guard, History, Host, NAMES, SERVERS, VISITOR, covers, rules_in};
use arctic_compose::{Contact, Live, LivePeer, LiveRoute, LiveService, PolicyEdit, Rules, Step, Work, reverted_policy};
use hyper::Method;
use serde_json::{Value, from_value, json};
use std::collections::BTreeMap;
use tokio::time::sleep;

/// Every file routes 10.200.0.0/16 and the next two networks through some fail-closed service.
const NETWORKS: std::ops::Range<usize> = 200..203;

impl History {
    /// Applies a file that spreads the networks over services with random names and targets. The run may be interrupted.
    pub(super) async fn compose_services(&mut self, host: Host) {
        let (text, live) = (self.compose_file(host), self.live(host).await);
        let (file, _) = arctic_compose::read(&arctic_compose::parse(&text).unwrap(), Rules::Full, &|_| None).unwrap();
        let contacts = Vec::from_iter(live.peers.iter().map(|peer| Contact::Bootstrapped(peer.id)));
        let plan = arctic_compose::plan(&file, &live, &contacts, true);
        // Half of the runs believe that the license has no room.
        let steps = arctic_compose::steps(&file, &live, &plan, (self.rng.below(2) == 0).then_some(0));
        let (interrupted_at, mut created) = (self.rng.below(3 * steps.len() as u64 + 1) as usize, BTreeMap::new());
        for (number, step) in steps.iter().filter(|step| !step.is_on_peers()).enumerate() {
            let (method, path, body) = self.request_of(step, &created);
            let response = if number == interrupted_at { None } else { self.send(host, method, &path, body).await };
            let Some(response) = response else { return };
            if let Work::CreateService { name, .. } = &step.work {
                created.insert(name.clone(), response["id"].as_str().unwrap().to_owned());
            }
            sleep(APPLY).await;
        }
        if steps.iter().any(|step| !step.is_on_peers()) {
            NETWORKS.for_each(|network| self.model().promise(Guard::FailsClosed(host, network), host));
        }
    }

    fn compose_file(&mut self, host: Host) -> String {
        let mut routes = BTreeMap::<u64, Vec<Value>>::new();
        for network in NETWORKS {
            let dest = format!("10.{network}.0.0/{}", 16 + self.rng.below(2));
            routes.entry(self.rng.below(3)).or_default().push(json!({"dest_cidr": dest}));
        }
        let targets = Vec::from_iter((0..VISITOR).filter(|target| *target != host));
        let service = |(number, routes)| {
            let target = NAMES[targets[self.rng.below(targets.len() as u64) as usize]];
            let (name, source) = (format!("c{host}-{number}"), NAMES[host]);
            json!({"name": name, "source_peer": source, "target_peer": target, "fail_closed": true, "routes": routes})
        };
        let services = Vec::from_iter(routes.into_iter().map(service));
        let peers = NAMES.map(|name| json!({"name": name, "endpoints": [format!("{name}:8080")]}));
        json!({"version": "v1", "peers": peers, "services": services}).to_string()
    }

    /// Returns the peers, and the services that earlier runs have created at `host`.
    async fn live(&self, host: Host) -> Live {
        let peer = |(name, id): (&&str, &String)| LivePeer {
            id: id.parse().unwrap(),
            name: (*name).to_owned(),
            endpoints: vec![],
            qos_enabled: true,
            api_access: None,
            site: Default::default(),
            options: Default::default(),
            views: BTreeMap::new(),
            uplinks: vec![],
        };
        let mut live = Live { peers: NAMES.iter().zip(&self.ids).map(peer).collect(), ..Live::default() };
        let listed = self.get(host, "/v1/services").await;
        let is_own = |service: &&Value| service["name"].as_str().unwrap().starts_with(&format!("c{host}-"));
        for service in listed["services"].as_array().unwrap().iter().filter(is_own) {
            let path = format!("/v1/services/{}", service["id"].as_str().unwrap());
            live.services.extend(self.send(host, Method::GET, &path, Value::Null).await.as_ref().map(service_of));
        }
        live
    }

    fn request_of(&self, step: &Step, created: &BTreeMap<String, String>) -> (Method, String, Value) {
        let path_of = |id, route: &Option<u32>| {
            format!("/v1/services/{id}{}", route.map(|route| format!("/routes/{route}")).unwrap_or_default())
        };
        match &step.work {
            Work::CreateService { target, body, .. } => {
                let mut body = json!(body);
                body["target_peer_id"] = json!(self.ids[NAMES.iter().position(|name| name == target).unwrap()]);
                (Method::POST, "/v1/services".to_owned(), body)
            }
            Work::AddRoutes { service, id, routes } => {
                let id = id.map_or_else(|| created[service].clone(), |id| id.to_string());
                (Method::POST, format!("/v1/services/{id}/routes"), json!({"routes": routes}))
            }
            Work::Update { id, route, body, .. } => (Method::PUT, path_of(id, route), json!(body)),
            Work::Delete { id, route, .. } => (Method::DELETE, path_of(id, route), Value::Null),
            Work::Replace { steps, .. } => {
                let (mut delete, mut create) = (vec![], Vec::<Value>::new());
                for step in steps {
                    match &step.work {
                        Work::Delete { id, .. } => delete.push(json!({"id": id})),
                        Work::AddRoutes { routes, .. } => create.last_mut().unwrap()["routes"] = json!(routes),
                        _ => create.push(self.request_of(step, created).2),
                    }
                }
                (Method::POST, "/v1/services/replace".to_owned(), json!({"delete": delete, "create": create}))
            }
            other => panic!("{other:?} does not change a service"),
        }
    }

    /// Sets the cluster's policy, or rolls the last such run back. A rollback may end only the guards of that run.
    pub(super) async fn compose_policy(&mut self, host: Host) {
        let present = self.rules(host, CLUSTER).await;
        let Some(PolicyEdit::Known { before, after }) = self.applied.take() else {
            let mut rules = present.clone().unwrap_or_default();
            rules.push(self.rule());
            rules.retain(|_| self.rng.below(4) > 0);
            self.replace(host, &Some(rules.clone()), Guard::ClusterDenies);
            let written = self.send(host, Method::PUT, CLUSTER, json!({"rules": rules})).await;
            self.applied = written.map(|written| PolicyEdit::Known { before: present, after: rules_in(&written) });
            return;
        };
        let only_in = |one: &Option<Vec<String>>, other: &Option<Vec<String>>, action: &str| {
            let is_missing = |rule: &&String| !other.iter().flatten().any(|known| known == *rule);
            Vec::from_iter(one.iter().flatten().filter(is_missing).filter(|rule| rule.starts_with(action)).cloned())
        };
        let opening = [only_in(&after, &before, "deny"), only_in(&before, &after, "allow")].concat();
        for server in (0..SERVERS).filter(|server| before.is_none() || opening.iter().any(|rule| covers(rule, *server)))
        {
            self.model().release(Guard::ClusterDenies(server), host);
        }
        let live = Live { rules_with_ids: present.clone().unwrap_or_default(), policy: present, ..Live::default() };
        let rules = reverted_policy(&live, &[PolicyEdit::Known { before, after }]);
        if rules != live.policy {
            self.send(host, Method::PUT, CLUSTER, json!({"rules": rules})).await;
        }
    }
}

fn service_of(service: &Value) -> LiveService {
    let route = |route: &Value| LiveRoute {
        yields: None,
        id: from_value(route["id"].clone()).unwrap(),
        version: 0,
        source: None,
        dest: from_value(route["dest_cidr"].clone()).unwrap(),
        ports: Default::default(),
        priority: from_value(route["priority"].clone()).unwrap(),
        class: None,
        direct: false,
        is_applied: false,
    };
    LiveService {
        id: from_value(service["id"].clone()).unwrap(),
        version: 0,
        name: from_value(service["name"].clone()).unwrap(),
        source: from_value(service["source_peer_id"].clone()).unwrap(),
        target: from_value(service["target_peer_id"].clone()).unwrap(),
        fallbacks: vec![],
        transport: Default::default(),
        fully_transparent: false,
        fail_closed: service["fail_closed"] == true,
        avoid_metered: false,
        requires_interface: false,
        ipv4: None,
        ipv6: None,
        bandwidth_limit_mbps: 0,
        routes: service["routes"].as_array().unwrap().iter().map(route).collect(),
        options: Default::default(),
    }
}
