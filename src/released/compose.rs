//! The compose model of release 0.2.0. It has no classes, no options of sites and no policy of the cluster.

use super::model::ServiceSettings;
use arctic_cli::compose::{self as own, *};
use arctic_core::model::{ApiAccess, Endpoint, PeerId, Ports, RouteId, ServiceId, SiteSettings, Transport};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

#[inline]
pub fn read(
    document: &Document,
    rules: Rules,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<(ClusterFile, Vec<Diagnostic>), Vec<Diagnostic>> {
    let ((file, mut found), place) = (own::read(document, rules, variable)?, document.root.place);
    found.splice(..0, refusals(&file).into_iter().map(|text| Diagnostic::error(place, text)));
    if found.iter().any(Diagnostic::is_error) {
        return Err(found);
    }
    let warning =
        |what| Diagnostic::warning(place, format!("`arctic::compose` leaves out {what}; use `arctic compose`"));
    found.splice(..0, left_out(&file).into_iter().map(warning));
    Ok((ClusterFile::of(file), found))
}

/// Returns an error for each setting that this model lacks, and without which the cluster would carry or admit other
/// traffic than the file says. Every later option of a service counts as such, except for its class.
#[inline]
fn refusals(file: &own::ClusterFile) -> Vec<String> {
    let mut refused = Vec::from_iter(file.policy.iter().map(|_| "the policy of the cluster".to_owned()));
    for peer in &file.peers {
        let is_on = |key: &&str| peer.options.get(*key) == Some(&Value::Bool(true));
        let guards = ["fail_closed", "avoid_metered"].into_iter().filter(is_on);
        refused.extend(guards.map(|key| format!("`{key}` of peer {}", peer.name)));
    }
    for service in &file.services {
        let options = service.options.keys().filter(|key| *key != "class").map(|key| format!("`{key}`"));
        let direct = service.routes.iter().filter(|r| r.direct).map(|r| format!("the direct route {}", r.words()));
        let unyielding = service.routes.iter().filter(|r| r.yields == Some(false));
        let unyielding = unyielding.map(|r| format!("`yields: false` of the route {}", r.words()));
        refused
            .extend(options.chain(direct).chain(unyielding).map(|what| format!("{what} of service {}", service.name)));
    }
    refused.iter().map(|what| format!("`arctic::compose` cannot express {what}; use `arctic compose`")).collect()
}

/// Describes the other settings that this model lacks. The same traffic passes without them, so they only warn.
#[inline]
fn left_out(file: &own::ClusterFile) -> Vec<String> {
    let sites = file.peers.iter().flat_map(|p| p.options.keys().map(|key| format!("`{key}` of peer {}", p.name)));
    let classes = file.services.iter().filter(|s| !s.options.is_empty() || s.routes.iter().any(|r| r.class.is_some()));
    sites.chain(classes.map(|service| format!("the classes of service {}", service.name))).collect()
}

#[inline]
pub fn plan(file: &ClusterFile, live: &Live, contacts: &[Contact], prune: bool) -> Plan {
    Plan::of(own::plan(&file.own(), &live.own(), contacts, prune))
}

/// A caller executes each step as one request with the planned version, so this keeps the order of the release, in which
/// a replaced service is deleted first.
#[inline]
pub fn steps(file: &ClusterFile, plan: &Plan, spare_services: Option<u64>) -> Vec<Step> {
    const SERVICES_PER_SOURCE: usize = 2045;
    let mut steps: Vec<Step> = Vec::of(own::steps_on_peers(&file.own(), &plan.own()));
    let services: Vec<&Change> = plan.changes.iter().filter(|c| c.kind == "service").collect();
    let takes_name = |c: &&&Change| c.symbol == Symbol::Create || c.fields.iter().any(|f| f.field == "name");
    let needed_names: Vec<String> = services.iter().filter(takes_name).map(|c| c.name.to_lowercase()).collect();
    let creates = services.iter().filter(|c| c.symbol == Symbol::Create).count() as u64;
    let deletes = services.iter().filter(|c| c.symbol == Symbol::Delete).count();
    let begin_at = |peer: &str| file.services.iter().filter(|s| s.source_peer == peer).count();
    let fills_a_source = file.peers.iter().any(|peer| begin_at(&peer.name) + deletes > SERVICES_PER_SOURCE);
    let needs_free_slots = (creates > 0 && fills_a_source) || spare_services.is_some_and(|spare| creates > spare);
    let stage_of = |change: &Change| match change.symbol {
        Symbol::Delete if needs_free_slots || needed_names.contains(&change.name.to_lowercase()) => 0,
        Symbol::Change | Symbol::Keep => 1,
        Symbol::Create | Symbol::Replace => 2,
        Symbol::Delete => 3,
    };
    let on_services = services.iter().enumerate().flat_map(|(lane, change)| {
        let position = (stage_of(change), lane);
        change.steps.iter().map(move |step| Step { position, ..step.clone() })
    });
    let mut on_services: Vec<Step> = on_services.collect();
    on_services.sort_by_key(|step| step.position);
    steps.extend(on_services);
    steps
}

#[inline]
pub fn stages(steps: Vec<Step>) -> Vec<Vec<Lane>> {
    Vec::of(own::stages(steps.own()))
}

#[inline]
pub fn export(live: &Live, comments: &[String], whole: bool) -> Export {
    own::export(&live.own(), comments, whole)
}

#[inline]
pub fn dot(file: &ClusterFile) -> String {
    own::dot(&file.own())
}

#[inline]
pub fn mermaid(file: &ClusterFile) -> String {
    own::mermaid(&file.own())
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFile {
    pub license: Option<String>,
    pub peers: Vec<Peer>,
    pub services: Vec<Service>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    pub name: String,
    pub endpoints: Vec<Endpoint>,
    pub qos_enabled: bool,
    pub api_access: Option<ApiAccess>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uplinks: Option<Vec<Uplink>>,
    #[serde(default, skip_serializing_if = "Site::is_unset")]
    pub site: Site,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub name: String,
    pub source_peer: String,
    pub target_peer: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fallback_peers: Vec<String>,
    pub transport: Transport,
    pub fully_transparent: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fail_closed: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub avoid_metered: bool,
    pub interface: Option<Interface>,
    pub bandwidth_limit_mbps: u32,
    pub routes: Vec<Route>,
}

impl Service {
    #[inline]
    pub fn targets(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.target_peer).chain(&self.fallback_peers)
    }
    pub fn retain_targets(&mut self, stays: impl Fn(&String) -> bool) -> bool {
        let mut own = self.own();
        own.retain_targets(stays).then(|| *self = Self::of(own)).is_some()
    }
    #[inline]
    pub fn settings(&self) -> ServiceSettings {
        ServiceSettings::from_own(&self.own().settings())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    pub source: Option<IpNet>,
    pub dest: Option<IpNet>,
    #[serde(default, skip_serializing_if = "Ports::is_any")]
    pub ports: Ports,
    pub priority: u16,
}

impl Route {
    #[inline]
    pub fn words(&self) -> String {
        self.own().words()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Live {
    pub cluster_id: Option<String>,
    pub peers: Vec<LivePeer>,
    pub services: Vec<LiveService>,
}

impl Live {
    #[inline]
    pub fn peer(&self, id: PeerId) -> Option<&LivePeer> {
        self.peers.iter().find(|peer| peer.id == id)
    }
    #[inline]
    pub fn peer_name(&self, id: PeerId) -> String {
        self.peer(id).map_or_else(|| id.to_string(), |peer| peer.name.clone())
    }
    #[inline]
    pub fn digests(&self) -> BTreeMap<String, String> {
        self.own().digests()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LivePeer {
    pub id: PeerId,
    pub name: String,
    pub endpoints: Vec<Endpoint>,
    pub qos_enabled: bool,
    pub api_access: Option<ApiAccess>,
    #[serde(default, skip_serializing_if = "Site::is_unset")]
    pub site: Site,
    pub views: BTreeMap<PeerId, View>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub uplinks: Vec<Uplink>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveService {
    pub id: ServiceId,
    pub version: u64,
    pub name: String,
    pub source: PeerId,
    pub target: PeerId,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fallbacks: Vec<PeerId>,
    pub transport: Transport,
    pub fully_transparent: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fail_closed: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub avoid_metered: bool,
    pub requires_interface: bool,
    pub ipv4: Option<IpNet>,
    pub ipv6: Option<IpNet>,
    pub bandwidth_limit_mbps: u32,
    pub routes: Vec<LiveRoute>,
}

impl LiveService {
    #[inline]
    pub fn targets(&self) -> impl Iterator<Item = PeerId> + '_ {
        std::iter::once(self.target).chain(self.fallbacks.iter().copied())
    }
    #[inline]
    pub fn settings(&self) -> ServiceSettings {
        ServiceSettings::from_own(&self.own().settings())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveRoute {
    pub id: RouteId,
    pub version: u64,
    pub source: Option<IpNet>,
    pub dest: Option<IpNet>,
    #[serde(default, skip_serializing_if = "Ports::is_any")]
    pub ports: Ports,
    pub priority: u16,
    #[serde(skip)]
    pub is_applied: bool,
}

impl LiveRoute {
    #[inline]
    pub fn is_like(&self, route: &Route) -> bool {
        self.own().is_like(&route.own())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Plan {
    pub changes: Vec<Change>,
    pub warnings: Vec<String>,
}

impl Plan {
    #[inline]
    pub fn counts(&self) -> Counts {
        self.own().counts()
    }
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.own().is_empty()
    }
    #[inline]
    pub fn in_brief(&self) -> String {
        self.own().in_brief()
    }
    #[inline]
    pub fn summary(&self) -> String {
        self.own().summary()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Change {
    pub symbol: Symbol,
    pub kind: &'static str,
    pub name: String,
    pub about: String,
    pub fields: Vec<FieldChange>,
    pub routes: Vec<RouteChange>,
    pub peers: Vec<String>,
    pub cuts_flows: bool,
    pub command: Option<String>,
    #[serde(skip)]
    pub steps: Lane,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RouteChange {
    pub symbol: Symbol,
    pub source_cidr: Option<IpNet>,
    pub dest_cidr: Option<IpNet>,
    #[serde(skip_serializing_if = "Ports::is_any")]
    pub ports: Ports,
    pub old_priority: Option<u16>,
    pub priority: u16,
    pub id: Option<RouteId>,
    #[serde(skip)]
    pub version: u64,
}

impl RouteChange {
    #[inline]
    pub fn words(&self) -> String {
        self.own().words()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    pub title: String,
    pub work: Work,
    pub needs: Vec<Need>,
    pub makes: Option<Need>,
    position: (usize, usize),
}

impl Step {
    #[inline]
    pub fn is_on_peers(&self) -> bool {
        self.own().is_on_peers()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedPlan {
    format: String,
    pub directory: String,
    pub file: ClusterFile,
    pub prune: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    extras: Option<SavedSettings>,
    contacts: BTreeMap<String, Contact>,
    digests: BTreeMap<String, String>,
}

impl SavedPlan {
    #[inline]
    pub fn new(directory: String, file: &ClusterFile, live: &Live, contacts: &[Contact], prune: bool) -> Self {
        Self::of(own::SavedPlan::new(directory, &file.own(), &live.own(), contacts, prune))
    }
    #[inline]
    pub fn is_one(text: &str) -> bool {
        own::SavedPlan::is_one(text)
    }
    #[inline]
    pub fn parse(text: &str) -> Result<Self, String> {
        let plan = own::SavedPlan::parse(text)?;
        refusals(&plan.file).into_iter().next().map_or_else(|| Ok(Self::of(plan)), Err)
    }
    #[inline]
    pub fn moved(&self, live: &Live, contacts: &[Contact]) -> Vec<String> {
        self.own().moved(&live.own(), contacts)
    }
}

pub type Lane = Vec<Step>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Work {
    Bootstrap { peer: String },
    Join { peer: String },
    Views { viewer: String },
    Site { peer: String, settings: SiteSettings },
    Uplink { peer: String, name: String, body: Option<Value> },
    CreateService { name: String, source: String, target: String, body: Map<String, Value> },
    Update { id: ServiceId, route: Option<RouteId>, version: u64, body: Map<String, Value> },
    Delete { id: ServiceId, route: Option<RouteId>, version: u64 },
    AddRoutes { service: String, id: Option<ServiceId>, routes: Vec<Value> },
}

trait Adapter {
    type Own;
    fn of(own: Self::Own) -> Self;
    fn own(&self) -> Self::Own;
}

impl<T: Adapter> Adapter for Vec<T> {
    type Own = Vec<T::Own>;
    fn of(own: Self::Own) -> Self {
        own.into_iter().map(T::of).collect()
    }
    fn own(&self) -> Self::Own {
        self.iter().map(T::own).collect()
    }
}

/// Converts structs. Each has three lists of fields: those of the same type, those that are adapters themselves, and those
/// that only the product has.
macro_rules! structs {
    ($($name:ident [$($same:ident)*] [$($adapted:ident)*] [$($later:ident)*])*) => {$(
        impl Adapter for $name {
            type Own = own::$name;
            #[inline]
            fn of(own: Self::Own) -> Self {
                Self { $($same: own.$same,)* $($adapted: Adapter::of(own.$adapted),)* }
            }
            #[inline]
            fn own(&self) -> Self::Own {
                own::$name {
                    $($same: self.$same.clone(),)* $($adapted: self.$adapted.own(),)* $($later: Default::default(),)*
                }
            }
        }
    )*};
}

structs! {
    ClusterFile [license] [peers services] [policy]
    Peer [name endpoints qos_enabled api_access uplinks site] [] [options]
    Service [name source_peer target_peer fallback_peers transport fully_transparent fail_closed avoid_metered interface
        bandwidth_limit_mbps] [routes] [options]
    Route [source dest ports priority] [] [class direct yields]
    Live [cluster_id] [peers services] [policy rules_with_ids policy_version]
    LivePeer [id name endpoints qos_enabled api_access site views uplinks] [] [options]
    LiveService [id version name source target fallbacks transport fully_transparent fail_closed avoid_metered
        requires_interface ipv4 ipv6 bandwidth_limit_mbps] [routes] [options]
    LiveRoute [id version source dest ports priority is_applied] [] [class direct yields]
    Plan [warnings] [changes] []
    Change [symbol kind name about fields peers cuts_flows command] [routes steps] []
    RouteChange [symbol source_cidr dest_cidr ports old_priority priority id version] [] [class direct yields]
    Step [title needs makes position] [work] [scope releases_traffic]
    SavedPlan [format directory prune extras contacts digests] [file] []
}

/// Converts the variants of [`Work`]. A field that only the product has follows the semicolon.
macro_rules! work {
    ($($name:ident [$($same:ident)* $(; $later:ident)?])*) => {
        impl Adapter for Work {
            type Own = own::Work;
            #[inline]
            fn of(own: own::Work) -> Self {
                match own {
                    $(own::Work::$name { $($same,)* .. } => Self::$name { $($same,)* },)*
                    own::Work::Policy(_) => unreachable!("neither the released file nor the live state has a policy"),
                    own::Work::Replace { .. } => unreachable!("only the product's order combines steps"),
                }
            }
            #[inline]
            fn own(&self) -> own::Work {
                match self.clone() {
                    $(Self::$name { $($same,)* } => own::Work::$name { $($same,)* $($later: Default::default())? },)*
                }
            }
        }
    };
}

work! {
    Bootstrap [peer] Join [peer] Views [viewer] Site [peer settings; options] Uplink [peer name body]
    CreateService [name source target body] Update [id route version body] Delete [id route version]
    AddRoutes [service id routes]
}
