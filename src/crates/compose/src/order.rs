//! Orders the steps of a compose plan so that no change opens a gap (compose.md §4).
//!
//! The steps that make a host capture more run first, so it still captures all that it did before. The steps that make
//! it capture less run last, when it already captures all that the file asks for.

use super::{
    live::{Live, LiveRoute, LiveService},
    model::{ClusterFile, Route},
    options::{DIRECT, FAIL_OPEN, YIELDS},
    plan::{Change, Plan, Symbol},
    read::SERVICES_PER_SOURCE,
    steps::{Need, Scope, Step, Work, step, steps_on_peers},
};
use arctic_core::{
    model::{
        CollectMap, NAME_MAX_CHARS, OFFERS_MAX, OrderBy, RouteId, ServiceId, SiteSettings, relations::short_digest,
    },
    routing::overlap,
};
use ipnet::IpNet;
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Separates the old name of a retired service from a digest.
const RETIRED: &str = ".old-";

/// The stages of the steps on services, in execution order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Renames the old services whose names are needed while they still carry traffic.
    Retire,
    /// Changes existing services in the ways that capture more.
    Extend,
    /// If the license or a source peer has no room, deletes the old services whose traffic no new one takes over.
    MakeRoom,
    /// If room is still lacking, replaces a source peer's services in one transaction, unless their number grows.
    Swap,
    Create,
    /// Makes the changes that capture less: adds direct routes, turns `fail_closed` off and withdraws offers.
    Relax,
    Delete,
}

/// The source and the destination of a route. Ports are ignored, which errs towards saying that two routes overlap.
type Networks = [Option<IpNet>; 2];

fn overlaps(one: Networks, other: Networks) -> bool {
    one.into_iter().zip(other).all(|(one, other)| one.zip(other).is_none_or(|(one, other)| overlap(one, other)))
}

fn captured_by(routes: &[Route]) -> impl Iterator<Item = Networks> {
    routes.iter().filter(|route| !route.direct).map(|route| [route.source, route.dest])
}

fn networks_in(route: &Value) -> Networks {
    ["source_cidr", "dest_cidr"].map(|key| route[key].as_str()?.parse().ok())
}

/// Returns the name that the service `id` has while another one takes over its name. The digest lets the next run
/// recognize it.
fn retired_name(name: &str, id: ServiceId) -> String {
    let suffix = format!("{RETIRED}{:06x}", short_digest(format!("{id} {}", name.to_ascii_lowercase())) >> 24);
    format!("{name:.room$}{suffix}", room = NAME_MAX_CHARS - suffix.len())
}

pub fn is_retired_as(live: &LiveService, name: &str) -> bool {
    live.name.contains(RETIRED) && live.name.eq_ignore_ascii_case(&retired_name(name, live.id))
}

/// Returns the steps of a compose plan in execution order. `spare_services` is the number of additional services that
/// the license allows.
pub fn steps(file: &ClusterFile, live: &Live, plan: &Plan, spare_services: Option<u64>) -> Vec<Step> {
    let changes = Vec::from_iter(plan.changes.iter().filter(|c| c.kind == "service" && !c.steps.is_empty()));
    let existing = live.services.iter().map(|service| (service.id, service)).collect_map();
    let removed = changes.iter().flat_map(|change| &change.steps).filter_map(|step| match step.work {
        Work::Delete { id, route, .. } => Some((id, route)),
        _ => None,
    });
    let mut order = Order { file, live, existing, changes: &changes, removed: removed.collect(), placed: vec![] };
    order.place_services(spare_services);
    let mut steps = vec![];
    for step in steps_on_peers(file, plan) {
        let (early, late) = split_site(step, plan);
        steps.extend(early);
        order.place(Stage::Relax, changes.len(), &Scope::Cluster, late);
    }
    order.placed.order_by_key(|step| step.position);
    steps.extend(order.placed);
    steps
}

/// Splits a step on a site into what it adds and what it withdraws. Any other step stays whole.
fn split_site(whole: Step, plan: &Plan) -> (Option<Step>, Option<Step>) {
    let Work::Site { peer, mut settings, mut options } = whole.work.clone() else { return (Some(whole), None) };
    let fields = plan.changes.iter().filter(|c| c.kind == "site" && c.name == peer).flat_map(|c| &c.fields);
    let offered = fields.filter(|f| f.field == "advertise").filter_map(|f| f.old.as_array()).flatten();
    let offered: BTreeSet<IpNet> = offered.filter_map(|network| network.as_str()?.parse().ok()).collect();
    let mut late = SiteSettings { advertise: None, accept_routes: settings.accept_routes.take_if(|accepts| !*accepts) };
    if let Some(wanted) = &settings.advertise {
        let both = Vec::from_iter(&offered | &BTreeSet::from_iter(wanted.iter().copied()));
        if both.len() > wanted.len() && both.len() <= OFFERS_MAX {
            late.advertise = settings.advertise.take();
            settings.advertise = Some(both).filter(|both| both.len() > offered.len());
        }
    }
    let opens = options.get("fail_closed") == Some(&json!(false));
    let late_options = Map::from_iter(opens.then(|| options.remove_entry("fail_closed")).flatten());
    let part = |settings: SiteSettings, options: Map<String, Value>| {
        let is_empty = settings == SiteSettings::default() && options.is_empty();
        let affects_routes = settings != SiteSettings::default() || options.contains_key("fail_closed");
        let work = Work::Site { peer: peer.clone(), settings, options };
        (!is_empty).then(|| Step { work, scope: affects_routes.then_some(Scope::Cluster), ..whole.clone() })
    };
    match (part(settings, options), part(late, late_options)) {
        (Some(early), Some(late)) => {
            (Some(early), Some(Step { title: format!("finish the offers of {peer}"), ..late }))
        }
        parts => parts,
    }
}

/// A service that the plan creates, with the steps that create it and add its routes.
struct Creation<'a> {
    change_index: usize,
    name: &'a str,
    source: &'a str,
    steps: Vec<Step>,
}

/// A service that the plan deletes.
struct Deletion<'a> {
    change_index: usize,
    old: &'a LiveService,
    source: &'a str,
    step: Step,
    /// When to delete. [`Stage::Swap`] means in one transaction with the new services, in whichever stage that runs.
    stage: Stage,
}

struct Order<'a> {
    file: &'a ClusterFile,
    live: &'a Live,
    existing: BTreeMap<ServiceId, &'a LiveService>,
    /// The changes of services. Steps with the same `change_index` run in order.
    changes: &'a [&'a Change],
    /// The services and the routes that the plan deletes.
    removed: BTreeSet<(ServiceId, Option<RouteId>)>,
    placed: Vec<Step>,
}

impl<'a> Order<'a> {
    fn place(&mut self, stage: Stage, change_index: usize, scope: &Scope, steps: impl IntoIterator<Item = Step>) {
        self.placed.extend(steps.into_iter().map(|step| Step {
            releases_traffic: matches!(stage, Stage::MakeRoom | Stage::Relax | Stage::Delete)
                || matches!(step.work, Work::Replace { .. }),
            position: (stage as usize, change_index),
            scope: Some(scope.clone()),
            ..step
        }));
    }

    fn place_services(&mut self, spare: Option<u64>) {
        let (mut creations, mut deletions) = (vec![], vec![]);
        for (change_index, change) in self.changes.iter().enumerate() {
            if change.symbol == Symbol::Change {
                self.place_update(change_index, change);
                continue;
            }
            let (source, mut steps) = (change.peers[0].as_str(), vec![]);
            for step in change.steps.iter().cloned() {
                if let Work::Delete { id, .. } = step.work {
                    let moved = change.fields.iter().find(|field| field.field == "source_peer");
                    let source = moved.and_then(|field| field.old.as_str()).unwrap_or(source);
                    let step = Step { makes: None, ..step };
                    deletions.push(Deletion {
                        change_index,
                        old: self.existing[&id],
                        source,
                        step,
                        stage: Stage::Delete,
                    });
                } else {
                    steps.push(Step { makes: Some(Need::Service(change.name.clone())), ..step });
                }
            }
            if let Some(first) = steps.first_mut() {
                first.needs.retain(|need| !matches!(need, Need::Gone(_)));
                first.needs.push(Need::Gone(change.name.to_lowercase()));
                creations.push(Creation { change_index, name: &change.name, source, steps });
            }
        }
        self.choose_stages(&creations, &mut deletions, spare);
        self.free_names(&creations, &mut deletions);
        let swapping = BTreeSet::from_iter(deletions.iter().filter(|d| d.stage == Stage::Swap).map(|d| d.source));
        for source in swapping {
            let old = Vec::from_iter(deletions.extract_if(.., |d| d.source == source && d.stage == Stage::Swap));
            self.place_swap(source, old, creations.extract_if(.., |c| c.source == source).collect());
        }
        for Creation { change_index, source, steps, .. } in creations {
            for step in steps {
                let (early, late) = self.split_routes(step, change_index, false);
                self.place(Stage::Create, change_index, &Scope::Source(source.to_owned()), early);
                self.place(Stage::Relax, change_index, &Scope::Source(source.to_owned()), late);
            }
        }
        deletions.into_iter().for_each(|deletion| self.place_deletion(deletion));
    }

    /// Moves deletions forward if the new services do not fit beside the old ones.
    fn choose_stages(&self, creations: &[Creation<'_>], deletions: &mut [Deletion<'_>], spare: Option<u64>) {
        // A service whose source peer has left captures nothing and cannot be renamed, so it is deleted first.
        deletions.iter_mut().filter(|d| self.live.peer(d.old.source).is_none()).for_each(|d| d.stage = Stage::Retire);
        let lacks_room = |deletions: &[Deletion<'_>]| {
            let remaining = || deletions.iter().filter(|d| d.stage == Stage::Delete);
            let is_full = |source: &str| {
                let listed = self.file.services.iter().filter(|s| s.source_peer == source).count();
                listed + remaining().filter(|d| d.source == source).count() > SERVICES_PER_SOURCE
            };
            let freed = deletions.len() - remaining().count();
            spare.is_some_and(|spare| creations.len() as u64 > spare.saturating_add(freed as u64))
                || BTreeSet::from_iter(creations.iter().map(|c| c.source)).into_iter().any(is_full)
        };
        if !lacks_room(deletions) {
            return;
        }
        for deletion in deletions.iter_mut().filter(|d| d.stage == Stage::Delete) {
            let mut new =
                creations.iter().filter(|c| c.source == deletion.source).flat_map(|c| self.gained(c.change_index));
            let old = || deletion.old.routes.iter().filter(|route| !route.direct);
            if !new.any(|new| old().any(|old| overlaps([old.source, old.dest], new))) {
                deletion.stage = Stage::MakeRoom;
            }
        }
        if lacks_room(deletions) {
            deletions.iter_mut().filter(|d| d.stage == Stage::Delete).for_each(|d| d.stage = Stage::Swap);
        }
    }

    /// Makes each name that the plan gives to a service free in time.
    fn free_names(&mut self, creations: &[Creation<'_>], deletions: &mut [Deletion<'_>]) {
        for deletion in deletions {
            let Deletion { change_index, old, source, stage, .. } = *deletion;
            let is_same = |name: &str| name.eq_ignore_ascii_case(&old.name);
            let is_renamed = |c: &&Change| is_same(&c.name) && c.fields.iter().any(|field| field.field == "name");
            let is_deleted_in_time = match creations.iter().find(|creation| is_same(creation.name)) {
                Some(creation) => stage == Stage::MakeRoom || stage == Stage::Swap && creation.source == source,
                None if self.changes.iter().any(is_renamed) => false,
                None => continue,
            };
            let makes = Some(Need::Gone(old.name.to_lowercase()));
            if is_deleted_in_time || stage == Stage::Retire {
                deletion.step.makes = makes;
                continue;
            }
            let name = retired_name(&old.name, old.id);
            let title = format!("rename the old service {} to {name}", old.name);
            let body = Map::from_iter([("name".to_owned(), json!(name))]);
            let work = Work::Update { id: old.id, route: None, version: old.version, body };
            let rename = Step { makes, needs: deletion.step.needs.clone(), ..step(title, work) };
            self.place(Stage::Retire, change_index, &Scope::Source(source.to_owned()), [rename]);
        }
    }

    fn place_swap(&mut self, source: &str, old: Vec<Deletion<'_>>, new: Vec<Creation<'_>>) {
        let (stage, change_index) =
            (if new.len() > old.len() { Stage::Create } else { Stage::Swap }, new[0].change_index);
        let title = format!(
            "replace service {} with {}",
            Vec::from_iter(old.iter().map(|deletion| deletion.old.name.as_str())).join(", "),
            Vec::from_iter(new.iter().map(|creation| creation.name)).join(", ")
        );
        let steps = Vec::from_iter(old.into_iter().map(|d| d.step).chain(new.into_iter().flat_map(|c| c.steps)));
        let needs = Vec::from_iter(steps.iter().flat_map(|step| step.needs.clone()));
        let swap = Step { needs, ..step(title, Work::Replace { source: source.to_owned(), steps }) };
        self.place(stage, change_index, &Scope::Source(source.to_owned()), [swap]);
    }

    fn place_deletion(&mut self, Deletion { change_index, old, source, step: mut deletion, stage }: Deletion<'_>) {
        let scope = Scope::Source(source.to_owned());
        let is_late = stage == Stage::Delete;
        // A direct route of this service exempts its traffic from the routes that remain. It is deleted early, because
        // another route that captures a part of that traffic today may be deleted before this service is.
        let hiding = old
            .routes
            .iter()
            .filter(|route| stage != Stage::Retire && self.hides_a_remaining_route(old, source, route));
        for route in Vec::from_iter(hiding) {
            let title = format!("delete route {} of service {}", route.as_listed().words(), old.name);
            let work = Work::Delete { id: old.id, route: Some(route.id), version: route.version };
            self.place(
                Stage::Extend,
                change_index,
                &scope,
                [Step { needs: deletion.needs.clone(), ..step(title, work) }],
            );
        }
        if is_late && self.changes[change_index].symbol == Symbol::Replace {
            deletion.needs.push(Need::Service(self.changes[change_index].name.clone()));
        }
        self.place(stage, change_index, &scope, [deletion]);
    }

    fn place_update(&mut self, change_index: usize, change: &Change) {
        let (source, scope) = (&change.peers[0], Scope::Source(change.peers[0].clone()));
        let (mut ends_guard, mut forbids_direct) = (false, false);
        for step in &change.steps {
            if let Work::Update { route: None, body, .. } = &step.work {
                let sets = |key: &str, value: bool| body.get(key) == Some(&json!(value));
                ends_guard = sets("fail_closed", false) || sets(FAIL_OPEN, true);
                forbids_direct = sets("fail_closed", true) || sets("requires_interface", true);
            }
        }
        let mut last = vec![];
        for mut step in change.steps.iter().cloned() {
            let route_of = |id: &ServiceId, route: &RouteId| {
                let service = self.existing[id];
                service.routes.iter().find(|old| old.id == *route).map(|old| (service, old))
            };
            let stage = match &step.work {
                Work::Update { route: None, body, .. } => {
                    step.needs.extend(body.contains_key("name").then(|| Need::Gone(change.name.to_lowercase())));
                    if ends_guard { Stage::Relax } else { Stage::Extend }
                }
                Work::Update { id, route: Some(route), body, .. } => {
                    let is_lowered = |old: &LiveRoute| body["priority"].as_u64() < Some(old.priority.into());
                    let is_raised = |old: &LiveRoute| body["priority"].as_u64() > Some(old.priority.into());
                    let opens = |(_, old): (_, &LiveRoute)| if old.direct { is_raised(old) } else { is_lowered(old) };
                    let opens =
                        body.get(DIRECT).map_or(route_of(id, route).is_some_and(opens), |direct| direct == true);
                    if opens || body.get(YIELDS).is_some_and(|yields| yields == true) {
                        Stage::Relax
                    } else {
                        Stage::Extend
                    }
                }
                Work::Delete { id, route: Some(route), .. } => {
                    match route_of(id, route).filter(|(_, old)| old.direct) {
                        Some((service, old))
                            if forbids_direct || self.hides_a_remaining_route(service, source, old) =>
                        {
                            Stage::Extend
                        }
                        // Otherwise a wider route that is about to be deleted would take this traffic for a moment.
                        Some(_) => {
                            last.push(step);
                            continue;
                        }
                        None => Stage::Delete,
                    }
                }
                _ => {
                    let (early, late) = self.split_routes(step, change_index, ends_guard);
                    self.place(Stage::Extend, change_index, &scope, early);
                    self.place(Stage::Relax, change_index, &scope, late);
                    continue;
                }
            };
            self.place(stage, change_index, &scope, [step]);
        }
        self.place(Stage::Delete, change_index, &scope, last);
    }

    /// Returns the routes that start to capture, or to capture more, through the change at `change_index`.
    fn gained(&self, change_index: usize) -> impl Iterator<Item = Networks> + use<'a> {
        let routes =
            self.changes[change_index].routes.iter().filter(|r| matches!(r.symbol, Symbol::Create | Symbol::Change));
        routes.filter(|route| route.direct != Some(true)).map(|route| [route.source_cidr, route.dest_cidr])
    }

    /// Takes the direct routes that must wait out of a step that adds routes. They wait for another service that takes a
    /// part of their traffic, or all of them for `must_wait`. The others stay, so that their traffic is never captured.
    fn split_routes(&self, whole: Step, change_index: usize, must_wait: bool) -> (Option<Step>, Option<Step>) {
        let Work::AddRoutes { service, id, routes } = &whole.work else { return (Some(whole), None) };
        let is_beside = |other: &usize| {
            *other != change_index && self.changes[*other].peers[0] == self.changes[change_index].peers[0]
        };
        let waits = |route: &Value| {
            let mut others = (0..self.changes.len()).filter(is_beside).flat_map(|other| {
                // A direct route does not apply to the traffic of a service that fails closed.
                let changes_guard = self.changes[other].fields.iter().any(|field| field.field == "fail_closed");
                self.gained(other).chain(changes_guard.then_some([None, None]))
            });
            route[DIRECT] == true && (must_wait || others.any(|other| overlaps(networks_in(route), other)))
        };
        let (late, early): (Vec<Value>, Vec<Value>) = routes.iter().cloned().partition(waits);
        let part = |routes: Vec<Value>, title: String| {
            let is_empty = routes.is_empty();
            let work = Work::AddRoutes { service: service.clone(), id: *id, routes };
            (!is_empty).then(|| Step { title, work, ..whole.clone() })
        };
        (part(early, whole.title.clone()), part(late, format!("add direct routes to service {service}")))
    }

    /// Returns whether `route` is a direct route that the file drops, and whose traffic some route captures in the end.
    fn hides_a_remaining_route(&self, service: &LiveService, source: &str, route: &LiveRoute) -> bool {
        if !route.direct {
            return false;
        }
        let listed = || self.file.services.iter().filter(|s| s.source_peer == source);
        let stays =
            listed().flat_map(|s| &s.routes).any(|r| r.direct && route.is_like(r) && r.priority >= route.priority);
        let kept = self.live.services.iter().filter(|s| s.source == service.source);
        let kept = kept
            .filter(|s| !self.removed.contains(&(s.id, None)))
            .flat_map(|s| s.routes.iter().filter(|r| !r.direct && !self.removed.contains(&(s.id, Some(r.id)))));
        let mut remaining = listed().flat_map(|s| captured_by(&s.routes)).chain(kept.map(|r| [r.source, r.dest]));
        !stays && remaining.any(|other| overlaps([route.source, route.dest], other))
    }
}
