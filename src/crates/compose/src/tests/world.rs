//! An in-memory model of a cluster, which generates random live states and executes steps on them as the API would.

use crate::*;
use arctic_core::model::{Endpoint, PeerId, Rng, ServiceId, TrafficClass, Transport, UnixTime};
use ipnet::IpNet;
use proptest::prelude::*;
use serde_json::Value;

fn id<T>(seed: u64, mint: impl Fn(UnixTime, &mut Rng) -> T) -> T {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    mint(UnixTime::from_secs(1), &mut Rng::from_seed(bytes))
}

pub fn peer_id(n: u64) -> PeerId {
    id(n, PeerId::mint)
}

pub fn service_id(n: u64) -> ServiceId {
    id(1000 + n, ServiceId::mint)
}

fn net(n: u8) -> IpNet {
    format!("10.{n}.0.0/16").parse().unwrap()
}

pub(crate) fn live_peer(n: u64, name: &str, all: u64, qos_enabled: bool) -> LivePeer {
    let view = View { name: name.to_owned(), qos_enabled };
    let own = View { name: name.to_owned(), qos_enabled: true };
    let views = (0..all).map(|v| (peer_id(v), if v == n { own.clone() } else { view.clone() })).collect();
    let endpoints = vec![format!("192.0.2.{}:8080", n + 1).parse::<Endpoint>().unwrap()];
    LivePeer {
        id: peer_id(n),
        name: name.to_owned(),
        endpoints,
        qos_enabled,
        api_access: None,
        views,
        uplinks: vec![],
        site: Default::default(),
        options: Default::default(),
    }
}

fn route() -> impl Strategy<Value = (Option<u8>, Option<u8>, u16)> {
    (prop::option::of(0u8..4), prop::option::of(0u8..4), prop_oneof![Just(100u16), any::<u16>()])
        .prop_map(|(s, d, p)| if s.is_none() && d.is_none() { (s, Some(0), p) } else { (s, d, p) })
}

fn routes(wished: Vec<(Option<u8>, Option<u8>, u16)>) -> Vec<LiveRoute> {
    let mut routes: Vec<LiveRoute> = Vec::new();
    for (i, (source, dest, priority)) in wished.into_iter().enumerate() {
        let (source, dest) = (source.map(net), dest.map(net));
        let route = LiveRoute {
            direct: false,
            yields: None,
            id: i as u32 + 1,
            version: 1,
            source,
            dest,
            priority,
            class: TrafficClass::ALL.get(i + 1).copied(),
            is_applied: false,
            ports: Default::default(),
        };
        if !routes.iter().any(|r| (r.source, r.dest) == (route.source, route.dest)) {
            routes.push(route);
        }
    }
    routes
}

type DrawnService = (u64, u64, bool, bool, bool, u32, Vec<(Option<u8>, Option<u8>, u16)>);

/// Generates valid live states: names are unique, settings are compatible, and all peers agree on the peer names.
pub(crate) fn live_state() -> impl Strategy<Value = Live> {
    let service =
        (0u64..4, 1u64..4, any::<bool>(), any::<bool>(), any::<bool>(), 0u32..3, prop::collection::vec(route(), 0..4));
    (2u64..5, prop::collection::vec(any::<bool>(), 4), prop::collection::vec(service, 0..6), "[a-z]{1,3}").prop_map(
        |(count, qos, services, word)| {
            let odd = ["tokyo", "Berlin ${HOME}", "12", "no"];
            let peers = (0..count).map(|n| live_peer(n, odd[n as usize], count, qos[n as usize])).collect();
            let services =
                services.into_iter().enumerate().map(|(n, wished)| service_of(n, wished, count, &word)).collect();
            Live { cluster_id: Some("clu_1".to_owned()), peers, services, ..Live::default() }
        },
    )
}

fn service_of(n: usize, wished: DrawnService, count: u64, word: &str) -> LiveService {
    let (source, offset, interface, transparent, kcp, limit, wished_routes) = wished;
    let source = source % count;
    let target = (source + 1 + offset % (count - 1)) % count;
    let routes = routes(wished_routes);
    let requires_interface = interface || routes.is_empty();
    let fully_transparent = transparent && requires_interface;
    LiveService {
        id: service_id(n as u64),
        // A change of the class changes the version.
        version: 7 + u64::from(kcp),
        name: format!("{word}-{n}"),
        source: peer_id(source),
        target: peer_id(target),
        fallbacks: (0..count).filter(|n| limit == 2 && ![source, target].contains(n)).map(peer_id).collect(),
        transport: if kcp && !fully_transparent { Transport::Kcp } else { Transport::Tcp },
        fully_transparent,
        fail_closed: limit == 1,
        avoid_metered: false,
        requires_interface,
        ipv4: (requires_interface && limit > 0).then(|| "192.168.7.9/24".parse().unwrap()),
        ipv6: (requires_interface && limit > 1).then(|| "fd00::9/64".parse().unwrap()),
        bandwidth_limit_mbps: limit * 500,
        routes,
        options: crate::options_in(&serde_json::json!({"class": kcp.then_some("background")})),
    }
}

pub fn file_of(text: &str) -> ClusterFile {
    let document = parse(text).unwrap_or_else(|e| panic!("{}", e.render("f", text)));
    match read(&document, Rules::Full, &|_| None) {
        Ok((file, _)) => file,
        Err(found) => panic!("{}\n{text}", found.iter().map(|d| d.render("f", text)).collect::<String>()),
    }
}

/// Simulates contacting each peer of a compose file. A peer counts as bootstrapped if `live` has a peer with the same
/// endpoints, and as not bootstrapped otherwise.
pub fn contacts(file: &ClusterFile, live: &Live) -> Vec<Contact> {
    let member = |p: &Peer| live.peers.iter().find(|l| l.endpoints == p.endpoints);
    file.peers.iter().map(|p| member(p).map_or(Contact::Unbootstrapped, |l| Contact::Bootstrapped(l.id))).collect()
}

/// Applies one step of a compose plan to the simulated cluster `live`, as real agents would.
pub fn carry_out(live: &mut Live, file: &ClusterFile, step: &Step) {
    match &step.work {
        Work::Bootstrap { .. } => {}
        Work::Join { peer } => {
            let n = 50 + live.peers.len() as u64;
            let wanted = file.peers.iter().find(|p| p.name == *peer).unwrap();
            let ids: Vec<PeerId> = live.peers.iter().map(|p| p.id).chain([peer_id(n)]).collect();
            let fresh = View { name: "self-chosen name".to_owned(), qos_enabled: true };
            for known in &mut live.peers {
                known.views.insert(peer_id(n), fresh.clone());
            }
            let mut joined = live_peer(n, peer, 0, true);
            joined.endpoints.clone_from(&wanted.endpoints);
            joined.views = ids.into_iter().map(|id| (id, fresh.clone())).collect();
            live.peers.push(joined);
            live.cluster_id.get_or_insert("clu_1".to_owned());
        }
        Work::Views { viewer } => {
            let places: Vec<Vec<Endpoint>> = live.peers.iter().map(|l| l.endpoints.clone()).collect();
            let by_endpoint = |p: &Peer| places.iter().position(|e| *e == p.endpoints);
            let viewer = live.peers[by_endpoint(file.peers.iter().find(|p| p.name == *viewer).unwrap()).unwrap()].id;
            for peer in &file.peers {
                let Some(at) = by_endpoint(peer) else { continue };
                let own = live.peers[at].id == viewer;
                let view = View { name: peer.name.clone(), qos_enabled: own || peer.qos_enabled };
                live.peers[at].views.insert(viewer, view);
            }
        }
        Work::Replace { steps, .. } => steps.iter().for_each(|step| carry_out(live, file, step)),
        work => service_work(live, file, work),
    }
}

fn service_work(live: &mut Live, file: &ClusterFile, work: &Work) {
    let unused = |id: &ServiceId| !live.services.iter().any(|s| s.id == *id);
    let next = (100..).map(service_id).find(unused).unwrap();
    let peer = |live: &Live, name: &str| {
        let endpoints = &file.peers.iter().find(|p| p.name == name).unwrap().endpoints;
        live.peers.iter().find(|l| l.endpoints == *endpoints).unwrap().id
    };
    let fallbacks = |live: &Live, body: &serde_json::Map<String, Value>| {
        let names = body.get("fallback_peer_ids")?.as_array()?.iter().map(|name| peer(live, name.as_str().unwrap()));
        Some(names.collect::<Vec<_>>())
    };
    match work {
        Work::CreateService { name, source, target, body } => {
            assert!(!live.services.iter().any(|s| s.name.eq_ignore_ascii_case(name)), "the name {name} is taken");
            let (source, target) = (peer(live, source), peer(live, target));
            let mut service = service_of(0, (0, 1, false, false, false, 0, vec![]), 2, "x");
            service.requires_interface = false;
            (service.id, service.source, service.target) = (next, source, target);
            service.fallbacks.clear();
            write(&mut service, body, fallbacks(live, body));
            live.services.push(service);
        }
        Work::Update { id, route: None, version, body } => {
            let fallbacks = fallbacks(live, body);
            let name = body.get("name").and_then(Value::as_str).unwrap_or_default();
            assert!(!live.services.iter().any(|s| s.id != *id && s.name.eq_ignore_ascii_case(name)), "{name} is taken");
            let service = live.services.iter_mut().find(|s| s.id == *id).unwrap();
            assert_eq!(service.version, *version);
            write(service, body, fallbacks);
            service.version += 1;
        }
        Work::Delete { id, route: None, .. } => live.services.retain(|s| s.id != *id),
        Work::AddRoutes { service, id, routes } => {
            let is_it = |s: &&mut LiveService| id.map_or(s.name == *service, |id| s.id == id);
            let service = live.services.iter_mut().find(is_it).unwrap();
            for route in routes {
                let cidr = |key: &str| route[key].as_str().map(|t| t.parse().unwrap());
                let id = service.routes.iter().map(|r| r.id).max().unwrap_or(0) + 1;
                let priority = u16::try_from(route["priority"].as_u64().unwrap()).unwrap();
                let (source, dest) = (cidr("source_cidr"), cidr("dest_cidr"));
                service.routes.push(LiveRoute {
                    direct: route["direct"] == true,
                    yields: dest.is_some_and(arctic_core::routing::is_default_route).then(|| route["yields"] != false),
                    id,
                    version: 1,
                    source,
                    dest,
                    priority,
                    class: class(&route["class"]),
                    is_applied: false,
                    ports: Default::default(),
                });
            }
        }
        Work::Update { id, route: Some(route), body, .. } => {
            let priority = body["priority"].as_u64().unwrap().try_into().unwrap();
            let service = live.services.iter_mut().find(|s| s.id == *id).unwrap();
            let route = service.routes.iter_mut().find(|r| r.id == *route).unwrap();
            (route.priority, route.class) = (priority, body.get("class").map_or(route.class, class));
            route.direct = body.get("direct").map_or(route.direct, |direct| direct == true);
            route.yields = body.get("yields").and_then(|yields| yields.as_bool()).or(route.yields);
        }
        Work::Delete { id, route: Some(route), .. } => {
            live.services.iter_mut().find(|s| s.id == *id).unwrap().routes.retain(|r| r.id != *route);
        }
        _ => unreachable!("this step does not change a service"),
    }
}

fn class(value: &Value) -> Option<TrafficClass> {
    TrafficClass::from_text(value.as_str()?)
}

fn write(service: &mut LiveService, body: &serde_json::Map<String, Value>, fallbacks: Option<Vec<PeerId>>) {
    service.fallbacks = fallbacks.unwrap_or_else(|| service.fallbacks.clone());
    for (key, value) in body {
        let flag = || value.as_bool().unwrap();
        let cidr = || value.as_str().map(|t| t.parse().unwrap());
        match key.as_str() {
            "name" => value.as_str().unwrap().clone_into(&mut service.name),
            "transport_type" => service.transport = value.as_str().unwrap().parse().unwrap(),
            "requires_interface" => service.requires_interface = flag(),
            "fully_transparent" => service.fully_transparent = flag(),
            "fail_closed" => service.fail_closed = flag(),
            "avoid_metered" => service.avoid_metered = flag(),
            "desired_ipv4_cidr" => service.ipv4 = cidr(),
            "desired_ipv6_cidr" => service.ipv6 = cidr(),
            "bandwidth_limit_mbps" => service.bandwidth_limit_mbps = value.as_u64().unwrap() as u32,
            _ if arctic_core::model::ServiceOptions::KEYS.contains(&key.as_str()) => {
                service.options.insert(key.clone(), value.clone());
                service.options.retain(|_, value| !value.is_null() && *value != false);
            }
            "fallback_peer_ids" => {}
            other => panic!("{other} is not a field of a service"),
        }
    }
}
