//! Turns the changes of a compose plan into API write requests (compose.md §4) and records their dependencies, so that
//! the dependents of a failed step can be skipped.

use super::{
    live::LiveService,
    model::{ClusterFile, Service},
    options::{CLASS, DIRECT, YIELDS},
    plan::{Change, FALLBACKS, Plan, RouteChange, Symbol, ends_of, fields_of, new_route},
};
use arctic_core::model::{RouteId, RouteSettings, ServiceId, SiteSettings};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The description of a compose step that the operator sees, such as `create service syd-to-fra`.
    pub title: String,
    pub work: Work,
    /// The prerequisites of this step of a compose plan, which earlier steps must have fulfilled.
    pub needs: Vec<Need>,
    /// What this step of a compose plan provides for later steps, such as a created service. If this step fails, the
    /// steps that need the result are skipped.
    pub makes: Option<Need>,
    /// When this step of a compose plan runs, as its stage and the index of its service's change. Stages run one after
    /// another. Within a stage, the steps for one service run in order, and different services change concurrently.
    pub position: (usize, usize),
    /// Whose traffic the step affects, if any.
    pub scope: Option<Scope>,
    /// Whether the step can return traffic to plain routing. It is then skipped unless all earlier steps in its scope
    /// have succeeded.
    pub releases_traffic: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// The traffic that the named source peer captures.
    Source(String),
    /// The traffic of any peer, as a change of offers affects it.
    Cluster,
}

/// The steps of a compose plan that change one service, which run in order.
pub type ServiceSteps = Vec<Step>;

impl Step {
    /// Returns whether this step of a compose plan changes peers. Such steps run first, one at a time.
    pub fn is_on_peers(&self) -> bool {
        !self.releases_traffic
            && matches!(
                self.work,
                Work::Bootstrap { .. }
                    | Work::Join { .. }
                    | Work::Views { .. }
                    | Work::Site { .. }
                    | Work::Policy(_)
                    | Work::Uplink { .. }
            )
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// A compose step's prerequisite that the named peer is a member of the cluster.
    Peer(String),
    /// A compose step's prerequisite that the named peer is bootstrapped with a license.
    License(String),
    /// A compose step's prerequisite that the named service from the compose file exists with its routes.
    Service(String),
    /// A compose step's prerequisite that no old service has this name any longer.
    Gone(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Work {
    Bootstrap {
        peer: String,
    },
    Join {
        peer: String,
    },
    /// The compose step that sets the names and bandwidth limit (QoS) flags that the peer `viewer` stores for the peers
    /// of the compose file.
    Views {
        viewer: String,
    },
    /// Sets the networks that a peer offers, or whether it accepts offers.
    Site {
        peer: String,
        settings: SiteSettings,
        options: Map<String, Value>,
    },
    /// Sets or removes the cluster's policy.
    Policy(Option<Vec<String>>),
    /// Gives an uplink of a peer the settings in `body`, or deletes it if there are none.
    Uplink {
        peer: String,
        name: String,
        body: Option<Value>,
    },
    /// Creates a service. `source`, `target` and the [`FALLBACKS`] in `body` are peer names.
    CreateService {
        name: String,
        source: String,
        target: String,
        body: Map<String, Value>,
    },
    /// Updates a service, or one of its routes if `route` is set.
    Update {
        id: ServiceId,
        route: Option<RouteId>,
        version: u64,
        body: Map<String, Value>,
    },
    Delete {
        id: ServiceId,
        route: Option<RouteId>,
        version: u64,
    },
    /// Adds routes to a service. `id` is `None` if an earlier step creates the service.
    AddRoutes {
        service: String,
        id: Option<ServiceId>,
        routes: Vec<Value>,
    },
    /// Executes steps that delete and create services of the peer `source` in one transaction.
    Replace {
        source: String,
        steps: Vec<Step>,
    },
}

/// Returns the steps on peers, sites and the policy, in execution order.
pub(crate) fn steps_on_peers(file: &ClusterFile, plan: &Plan) -> Vec<Step> {
    let (peers, sites): (Vec<&Change>, Vec<&Change>) =
        plan.changes.iter().filter(|c| c.kind != "service").partition(|c| c.kind == "peer");
    let on_peers = peers.iter().flat_map(|change| change.steps.clone());
    let (on_uplinks, mut steps): (Vec<Step>, Vec<Step>) =
        on_peers.partition(|step| matches!(step.work, Work::Uplink { .. }));
    // If a peer joins, every listed peer needs its name and QoS flag set.
    let viewers: Vec<&String> = match steps.is_empty() {
        true => peers.iter().flat_map(|change| &change.peers).collect(),
        false => file.peers.iter().map(|peer| &peer.name).collect(),
    };
    for (place, viewer) in viewers.iter().enumerate() {
        if !viewers[..place].contains(viewer) {
            steps.push(views_step(viewer));
        }
    }
    steps.extend(sites.iter().flat_map(|change| change.steps.clone()));
    steps.extend(on_uplinks);
    steps
}

/// Groups the steps on services into stages, each with one list of steps per service. The lists of one stage
/// are independent and may run concurrently. A stage starts only after the previous one has finished, because it may
/// need the names, licensed capacity or replacement services that the previous stage provides.
pub fn stages(steps: Vec<Step>) -> Vec<Vec<ServiceSteps>> {
    let mut stages: BTreeMap<usize, BTreeMap<usize, ServiceSteps>> = BTreeMap::new();
    for step in steps {
        let (stage, change_index) = step.position;
        stages.entry(stage).or_default().entry(change_index).or_default().push(step);
    }
    stages.into_values().map(|services| services.into_values().collect()).collect()
}

pub(super) fn step(title: String, work: Work) -> Step {
    Step { title, work, needs: Vec::new(), makes: None, position: (0, 0), scope: None, releases_traffic: false }
}

pub(crate) fn join_steps(peer: &str, bootstrap: bool) -> Vec<Step> {
    let (peer, license) = (peer.to_owned(), Need::License(peer.to_owned()));
    let mut steps = Vec::new();
    if bootstrap {
        let work = Work::Bootstrap { peer: peer.clone() };
        steps.push(Step { makes: Some(license.clone()), ..step(format!("bootstrap peer {peer}"), work) });
    }
    let join = step(format!("add peer {peer}"), Work::Join { peer: peer.clone() });
    steps.push(Step { needs: vec![license], makes: Some(Need::Peer(peer)), ..join });
    steps
}

pub(crate) fn uplink_step(peer: &str, name: &str, body: Option<Value>) -> Step {
    let title = format!("{} uplink {name} of {peer}", if body.is_some() { "set" } else { "delete" });
    let work = Work::Uplink { peer: peer.to_owned(), name: name.to_owned(), body };
    Step { needs: vec![Need::Peer(peer.to_owned())], ..step(title, work) }
}

fn views_step(viewer: &str) -> Step {
    let (title, viewer) = (format!("set peer names and QoS on {viewer}"), viewer.to_owned());
    Step { needs: vec![Need::Peer(viewer.clone())], ..step(title, Work::Views { viewer }) }
}

pub(super) fn create_steps(service: &Service) -> ServiceSteps {
    let name = &service.name;
    let needs = ends_of(service).into_iter().map(Need::Peer).collect();
    let mut body = fields_of(&service.settings());
    body.retain(|_, value| !value.is_null());
    body.extend(service.options.clone());
    if !service.fallback_peers.is_empty() {
        body.insert(FALLBACKS.to_owned(), json!(service.fallback_peers));
    }
    let (source, target) = (service.source_peer.clone(), service.target_peer.clone());
    let create = Work::CreateService { name: name.clone(), source, target, body };
    let makes = Some(Need::Service(name.clone()));
    let mut steps = vec![Step { needs, makes, ..step(format!("create service {name}"), create) }];
    if !service.routes.is_empty() {
        let routes = service.routes.iter().map(|r| new_route_body(&new_route(r))).collect();
        let add = Work::AddRoutes { service: name.clone(), id: None, routes };
        let needs = vec![Need::Service(name.clone())];
        steps.push(Step { needs, ..step(format!("add routes to service {name}"), add) });
    }
    steps
}

/// Leaves out the keys that have their defaults.
pub(super) fn new_route_body(route: &RouteChange) -> Value {
    json!(RouteSettings {
        source_cidr: route.source_cidr.map(Some),
        dest_cidr: route.dest_cidr.map(Some),
        ports: Some(route.ports.clone()).filter(|ports| !ports.is_any()),
        priority: Some(route.priority),
        class: route.class.filter(Option::is_some),
        direct: route.direct.filter(|is_direct| *is_direct),
        yields: route.yields.filter(|yields| !yields),
    })
}

pub(crate) fn delete_step(live: &LiveService) -> Step {
    step(format!("delete service {}", live.name), Work::Delete { id: live.id, route: None, version: live.version })
}

/// Returns the steps that replace a service, which [`steps`](super::steps()) puts in a safe order. The deletion is skipped
/// if a source or target peer of the new service is unreachable or has not joined.
pub(super) fn replace_steps(service: &Service, live: &LiveService) -> ServiceSteps {
    let gone = Need::Gone(service.name.clone());
    let mut steps = create_steps(service);
    steps[0].needs.insert(0, gone.clone());
    let delete = Step {
        title: format!("delete service {} to replace it", service.name),
        needs: ends_of(service).into_iter().map(Need::Peer).collect(),
        makes: Some(gone),
        ..delete_step(live)
    };
    steps.insert(0, delete);
    steps
}

pub(super) fn update_steps(
    name: &str,
    live: &LiveService,
    body: Map<String, Value>,
    routes: &[RouteChange],
) -> ServiceSteps {
    let id = live.id;
    let mut steps = Vec::new();
    // The agent refuses these settings while the service has a direct route.
    let forbids_direct =
        ["fail_closed", "requires_interface"].into_iter().any(|key| body.get(key) == Some(&Value::Bool(true)));
    let mut first = Vec::new();
    if !body.is_empty() {
        let joining = body.get(FALLBACKS).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str);
        let needs = joining.map(|peer| Need::Peer(peer.to_owned())).collect();
        let work = Work::Update { id, route: None, version: live.version, body };
        steps.push(Step { needs, ..step(format!("change service {name}"), work) });
    }
    for change in routes {
        let (route @ Some(_), version) = (change.id, change.version) else { continue };
        let (verb, work) = match change.symbol {
            Symbol::Change => {
                let mut body = Map::from_iter([("priority".to_owned(), json!(change.priority))]);
                body.extend(change.direct.map(|direct| (DIRECT.to_owned(), json!(direct))));
                body.extend(change.yields.map(|yields| (YIELDS.to_owned(), json!(yields))));
                body.extend(change.class.map(|class| (CLASS.to_owned(), json!(class))));
                ("change", Work::Update { id, route, version, body })
            }
            Symbol::Delete => ("delete", Work::Delete { id, route, version }),
            _ => continue,
        };
        let was_direct = live.routes.iter().any(|old| old.direct && Some(old.id) == route);
        let list = if forbids_direct && was_direct { &mut first } else { &mut steps };
        list.push(step(format!("{verb} route {} of service {name}", change.words()), work));
    }
    let new = routes.iter().filter(|r| r.symbol == Symbol::Create);
    let new: Vec<Value> = new.map(new_route_body).collect();
    if !new.is_empty() {
        let work = Work::AddRoutes { service: name.to_owned(), id: Some(id), routes: new };
        steps.push(step(format!("add routes to service {name}"), work));
    }
    [first, steps].concat()
}

pub(crate) fn site_steps(peer: &str, settings: SiteSettings, options: Map<String, Value>) -> Vec<Step> {
    let (title, peer) = (format!("set the offers of {peer}"), peer.to_owned());
    vec![Step { needs: vec![Need::Peer(peer.clone())], ..step(title, Work::Site { peer, settings, options }) }]
}

pub(crate) fn policy_steps(rules: Option<Vec<String>>) -> Vec<Step> {
    vec![step("set the policy of the cluster".to_owned(), Work::Policy(rules))]
}
