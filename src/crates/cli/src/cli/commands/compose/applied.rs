//! Records which routes the last `compose apply` on this machine requested. The next apply can then delete a route that
//! an edit of the file replaced, while keeping routes that others added.

use crate::cli::files;
use arctic_compose::{ClusterFile, Live, is_retired_as};
use arctic_core::model::Ports;
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::PathBuf,
};

/// The routes that the last `compose apply` on this machine requested, keyed by the service name in lower case.
type Applied = BTreeMap<String, BTreeSet<Covers>>;

/// The source and destination networks of a route, and its ports unless it matches all. Earlier releases wrote no ports.
#[derive(PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
struct Covers(Option<IpNet>, Option<IpNet>, #[serde(default, skip_serializing_if = "Ports::is_any")] Ports);

fn path(cluster_id: &str) -> Option<PathBuf> {
    files::state_dir().map(|state| state.join("applied").join(format!("{cluster_id}.json")))
}

fn read(cluster_id: &str) -> Applied {
    let text = path(cluster_id).and_then(|path| fs::read_to_string(path).ok());
    text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
}

/// Marks the routes in the live cluster state that an earlier `compose apply` on this machine requested.
pub(crate) fn mark(live: &mut Live) {
    let Some(applied) = live.cluster_id.as_deref().map(read) else { return };
    for service in &mut live.services {
        let retired = || applied.iter().find(|(name, _)| is_retired_as(service, name)).map(|(_, routes)| routes);
        let Some(routes) = applied.get(&service.name.to_ascii_lowercase()).or_else(retired) else { continue };
        for route in &mut service.routes {
            route.is_applied = routes.contains(&Covers(route.source, route.dest, route.ports.clone()));
        }
    }
}

/// Records the routes of an applied compose file on this machine. If the apply was incomplete, the routes recorded
/// earlier are kept too.
pub(crate) fn remember(cluster_id: &str, file: &ClusterFile, is_complete: bool) -> io::Result<()> {
    let Some(path) = path(cluster_id) else { return Ok(()) };
    let mut applied = if is_complete { Applied::default() } else { read(cluster_id) };
    for service in &file.services {
        let routes = service.routes.iter().map(|route| Covers(route.source, route.dest, route.ports.clone()));
        applied.entry(service.name.to_ascii_lowercase()).or_default().extend(routes);
    }
    files::write_private(&path, &serde_json::to_string(&applied)?)
}
