//! The shell completion cache (cli.md §4): one file with the peers and services of every cluster.

use crate::cli::{
    args::{CacheCommand, Globals},
    config::{self, Config, Preferences},
    errors::CliError,
    files, output,
    session::{self, CliSession},
};
use arctic_api_types::responses::{Peer, Service};
use arctic_core::model::UnixTime;
use arctic_host::env::{Clock, SystemClock};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fs, io,
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

const VERSION: u32 = 1;
/// The minimum time between two refreshes of the completion cache that shell completion triggers, whether they succeed
/// or not.
const REFRESH_PAUSE: Duration = Duration::from_secs(30);
pub(crate) const TTL_DEFAULT_S: u64 = 3600;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Cache {
    version: u32,
    updated_at: String,
    pub clusters: BTreeMap<String, CachedCluster>,
}

/// The cached peers and services of one cluster. Each object has at least an `id` and a `name`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CachedCluster {
    pub peers: Vec<Value>,
    pub services: Vec<Value>,
}

pub(crate) fn path() -> Option<PathBuf> {
    files::cache_dir().map(|dir| dir.join("completion.json"))
}

impl Cache {
    /// Reads the shell completion cache. Returns an empty cache if its file cannot be read.
    pub(crate) fn read() -> Cache {
        let text = path().and_then(|path| fs::read_to_string(path).ok());
        text.and_then(|t| serde_json::from_str(&t).ok()).filter(|c: &Cache| c.version == VERSION).unwrap_or_default()
    }

    fn age_s(&self, now: UnixTime) -> Option<u64> {
        let then = UnixTime::parse_rfc3339(&self.updated_at).ok()?;
        Some(now.as_ms().saturating_sub(then.as_ms()) / 1000)
    }

    fn is_stale(&self, now: UnixTime, preferences: &Preferences) -> bool {
        self.age_s(now).is_none_or(|age| age > preferences.cache_ttl.unwrap_or(TTL_DEFAULT_S))
    }

    /// Returns the current content of the completion cache. If it is stale, also starts a background process that
    /// refreshes it for the next completion.
    pub(crate) fn refreshed_behind(self) -> Self {
        let Some(asked) = path().map(|path| path.with_file_name("completion.asked")) else { return self };
        let config = config::path_or_default(None).and_then(|path| Config::read(&path));
        let Some(config) = config.ok().flatten().filter(|config| !config.clusters.is_empty()) else { return self };
        let is_stale = self.is_stale(SystemClock::new().unix(), &config.preferences.unwrap_or_default());
        let asked_at = fs::metadata(&asked).and_then(|file| file.modified());
        let is_asked = asked_at.is_ok_and(|at| at.elapsed().is_ok_and(|since| since < REFRESH_PAUSE));
        if is_stale
            && !is_asked
            && let (Ok(()), Ok(program)) = (files::write_private(&asked, ""), std::env::current_exe())
        {
            let refresh = ["--quiet", "--no-input", "cache", "refresh"];
            let silent = || Stdio::null();
            drop(Command::new(program).args(refresh).stdin(silent()).stdout(silent()).stderr(silent()).spawn());
        }
        self
    }
}

pub(crate) async fn run(globals: &Globals, command: &CacheCommand) -> Result<(), CliError> {
    match command {
        CacheCommand::Refresh => refresh(globals).await,
        CacheCommand::Status => status(globals),
        CacheCommand::Clear => clear(globals),
    }
}

fn place() -> Result<PathBuf, CliError> {
    let nowhere = || CliError::config("cannot locate the cache directory: set HOME or XDG_CACHE_HOME");
    path().ok_or_else(nowhere)
}

/// Refreshes every cluster's names in the shell completion cache, from the first of its peers that responds.
async fn refresh(globals: &Globals) -> Result<(), CliError> {
    let file = place()?;
    let (_, config) = Config::of(globals)?;
    if config.clusters.is_empty() {
        return Err(CliError::not_found("the config file lists no clusters"));
    }
    let now = SystemClock::new().unix().to_string();
    let mut cache = Cache { version: VERSION, updated_at: now.clone(), clusters: Cache::read().clusters };
    cache.clusters.retain(|key, _| config.clusters.contains_key(key));
    let mut failures = Vec::new();
    for key in config.clusters.keys() {
        match of_cluster(globals, key, &now).await {
            Ok(cluster) => drop(cache.clusters.insert(key.clone(), cluster)),
            Err(e) => failures.push((key.clone(), e)),
        }
    }
    let total = config.clusters.len();
    if let (true, Some((_, first))) = (failures.len() == total, failures.first()) {
        return Err(first.clone());
    }
    files::write_private(&file, &json!(cache).to_string()).map_err(|e| failed(&file, &e))?;
    let (peers, services) = counts(&cache);
    let text = format!("{} clusters, {peers} peers, {services} services", total - failures.len());
    session::say(globals, &text, json!({"clusters": total - failures.len(), "peers": peers, "services": services}))?;
    if failures.is_empty() {
        return Ok(());
    }
    let error = CliError::partial_failure(format!("{} of {total} clusters could not be refreshed", failures.len()));
    Err(failures.into_iter().fold(error, |error, (key, e)| error.with_fact(&key, e.text)))
}

async fn of_cluster(globals: &Globals, key: &str, now: &str) -> Result<CachedCluster, CliError> {
    let asked = Globals { cluster: Some(key.to_owned()), url: None, peer: None, ..globals.clone() };
    let session = CliSession::open(&asked).await?;
    let peer = |p: &Peer| {
        let url = p.address.as_ref().map(|a| format!("http://{a}")).unwrap_or_default();
        json!({"id": p.id, "name": p.name, "url": url, "is_local": p.is_local, "cached_at": now})
    };
    let service = |s: &Service| {
        let (source, target) = (&s.source_peer_id, &s.target_peer_id);
        json!({"id": s.id, "name": s.name, "source_peer_id": source, "target_peer_id": target, "cached_at": now})
    };
    let peers = session.peers().await?.iter().map(peer).collect();
    Ok(CachedCluster { peers, services: session.services().await?.iter().map(service).collect() })
}

fn counts(cache: &Cache) -> (usize, usize) {
    let sum = |of: fn(&CachedCluster) -> usize| cache.clusters.values().map(of).sum();
    (sum(|c| c.peers.len()), sum(|c| c.services.len()))
}

fn failed(path: &std::path::Path, e: &io::Error) -> CliError {
    CliError::internal(format!("cannot update the cache file {}: {e}", path.display()))
}

fn status(globals: &Globals) -> Result<(), CliError> {
    let file = place()?;
    let preferences = Config::of(globals)?.1.preferences.unwrap_or_default();
    let ttl_s = preferences.cache_ttl.unwrap_or(TTL_DEFAULT_S);
    let (cache, now) = (Cache::read(), SystemClock::new().unix());
    let (age_s, stale) = (cache.age_s(now), cache.is_stale(now, &preferences));
    let (peers, services) = counts(&cache);
    let age = age_s.map_or("never refreshed".to_owned(), |age| format!("{age} s"));
    let mark = if stale { "  [STALE]" } else { "" };
    let rows = [
        ("File", file.display().to_string()),
        ("Age", format!("{age}{mark}")),
        ("TTL", format!("{ttl_s} s")),
        ("Clusters", cache.clusters.len().to_string()),
        ("Peers", peers.to_string()),
        ("Services", services.to_string()),
    ];
    let text = output::labelled(rows);
    let object = json!({"file": file.display().to_string(), "age_s": age_s, "ttl_s": ttl_s, "stale": stale,
        "clusters": cache.clusters.len(), "peers": peers, "services": services});
    let (view, log) = session::output_of(globals)?;
    session::print_result(&view, &text, object)?;
    if stale {
        log.hint("arctic cache refresh");
    }
    Ok(())
}

fn clear(globals: &Globals) -> Result<(), CliError> {
    let file = place()?;
    for path in [file.clone(), file.with_file_name("tokens.json")] {
        files::gone(fs::remove_file(&path)).map_err(|e| failed(&path, &e))?;
    }
    session::say(globals, "Cache cleared", json!({ "cleared": true }))
}
