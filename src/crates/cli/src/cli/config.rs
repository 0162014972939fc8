//! The CLI's config file (cli.md §4), which lists clusters with their credentials and peers. Unknown keys are
//! preserved.

use super::{
    args::Globals,
    client::exchange::mask_secrets,
    errors::CliError,
    files::{self, FileLock},
    output::log::Log,
    values::{agent_url, parse_agent_url, parse_duration},
};
use arctic_core::model::{Endpoint, PeerId, same_name, shell_word};
use serde::{Deserialize, Serialize, de::Error as _};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

type Extra = BTreeMap<String, Value>;

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Config {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current_cluster: Option<String>,
    #[serde(deserialize_with = "null_as_default")]
    pub clusters: BTreeMap<String, ClusterEntry>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preferences: Option<Preferences>,
    /// Whether the agent on this host has left the cluster that was the current one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub this_host_has_left: bool,
    #[serde(flatten)]
    pub extra: Extra,
}

/// A cluster's credential and peer addresses. The type does not implement `Debug`, because it holds a secret.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ClusterEntry {
    pub cluster_id: String,
    pub customer_id: String,
    pub client_id: String,
    pub client_secret: String,
    /// The id of the peer that the CLI contacts first. If it is empty, the cluster's first peer in the config file is
    /// used.
    pub default_peer: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(deserialize_with = "null_as_default")]
    pub peers: Vec<PeerEntry>,
    /// The identity keys of the cluster's members, by peer id. Once there is one, the credential goes only to agents
    /// that prove one of these keys.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "null_as_default")]
    pub pinned_keys: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restricted_credential: Option<RestrictedCredential>,
    #[serde(flatten)]
    pub extra: Extra,
}

/// Records that a restricted member issued a credential. It names the credential, because a CLI of an earlier release
/// keeps this record when it stores another one.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct RestrictedCredential {
    pub client_id: String,
    pub issuer: PeerId,
}

/// Parses the id of a restricted member, and returns `None` for any other text.
pub(crate) fn restricted_id(peer_id: &str) -> Option<PeerId> {
    peer_id.parse().ok().filter(|id: &PeerId| id.is_restricted())
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PeerEntry {
    pub peer_id: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(deserialize_with = "null_as_default")]
    pub endpoints: Vec<String>,
    /// The peer's only endpoint, in the legacy format of the config file.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub url: String,
    #[serde(flatten)]
    pub extra: Extra,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Preferences {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub output_format: Option<String>,
    /// The timeout for the CLI's API requests, in seconds.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "seconds")]
    pub timeout: Option<u64>,
    /// The number of seconds for which the completion cache counts as fresh.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "seconds")]
    pub cache_ttl: Option<u64>,
    /// The number of compose backups to keep.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_retention: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub color: Option<bool>,
    #[serde(flatten)]
    pub extra: Extra,
}

fn null_as_default<'de, D: serde::Deserializer<'de>, T: Default + Deserialize<'de>>(d: D) -> Result<T, D::Error> {
    Ok(Option::<T>::deserialize(d)?.unwrap_or_default())
}

/// Deserializes a number of seconds, or a duration such as `30s`.
fn seconds<'de, D: serde::Deserializer<'de>>(d: D) -> Result<Option<u64>, D::Error> {
    match Value::deserialize(d)? {
        Value::Null => Ok(None),
        Value::String(text) => parse_duration(&text).map(|time| Some(time.as_secs())).map_err(D::Error::custom),
        value => value
            .as_u64()
            .map(Some)
            .ok_or_else(|| D::Error::custom("expected a number of seconds or a duration such as 30s")),
    }
}

impl PeerEntry {
    pub(crate) fn is_restricted(&self) -> bool {
        restricted_id(&self.peer_id).is_some()
    }

    /// Returns the peer's addresses in order. Invalid addresses are skipped, and [`ClusterEntry::check_addresses`]
    /// reports them.
    pub(crate) fn addresses(&self) -> Vec<Endpoint> {
        self.address_texts().filter_map(|t| parse_agent_url(t).ok()).collect()
    }

    /// Returns the peer's addresses as written in the file, with the legacy `url` last.
    pub(crate) fn address_texts(&self) -> impl Iterator<Item = &String> {
        self.endpoints.iter().chain(Some(&self.url).filter(|u| !u.is_empty()))
    }

    /// Returns whether two peer entries of the config file describe the same peer, which means that they share the id
    /// or an address. A restricted member can announce any address, so only its id counts.
    fn is_same(&self, other: &PeerEntry) -> bool {
        let same_id = !self.peer_id.is_empty() && self.peer_id == other.peer_id;
        let theirs = other.addresses();
        let are_administrators = !self.is_restricted() && !other.is_restricted();
        same_id || are_administrators && self.addresses().iter().any(|a| theirs.contains(a))
    }
}

impl ClusterEntry {
    /// Returns the restricted member that issued the credential, which is then valid only there.
    pub(crate) fn restricted_issuer(&self) -> Option<PeerId> {
        self.restricted_credential.as_ref().filter(|noted| noted.client_id == self.client_id).map(|noted| noted.issuer)
    }

    pub(crate) fn set_restricted_issuer(&mut self, issuer: Option<PeerId>) {
        self.restricted_credential =
            issuer.map(|issuer| RestrictedCredential { client_id: self.client_id.clone(), issuer });
    }

    /// Returns whether the credential may be sent to `peer`.
    pub(crate) fn is_for(&self, peer: &PeerEntry) -> bool {
        restricted_id(&peer.peer_id) == self.restricted_issuer()
    }

    /// Returns the peers that the CLI tries. The default peer stays first even if it may not get the credential,
    /// because a write that is meant for it must not go to another host.
    fn candidates(&self) -> impl Iterator<Item = &PeerEntry> {
        self.peers_in_order().filter(|peer| self.is_for(peer) || peer.peer_id == self.default_peer)
    }

    /// Returns a cluster's peers from the config file: the default peer first, followed by the others in their listed
    /// order.
    pub(crate) fn peers_in_order(&self) -> impl Iterator<Item = &PeerEntry> {
        let is_default = |p: &&PeerEntry| !self.default_peer.is_empty() && p.peer_id == self.default_peer;
        self.peers.iter().filter(is_default).chain(self.peers.iter().filter(move |p| !is_default(p)))
    }

    /// Returns the addresses of all peers in the order in which they are tried.
    pub(crate) fn addresses(&self) -> Vec<Endpoint> {
        let mut all: Vec<Endpoint> = Vec::new();
        for address in self.candidates().flat_map(PeerEntry::addresses) {
            if !all.contains(&address) {
                all.push(address);
            }
        }
        all
    }

    /// Warns about each invalid peer endpoint in a cluster's entry of the config file. Fails instead if no valid
    /// endpoint remains.
    pub(crate) fn check_addresses(&self, log: Log) -> Result<(), CliError> {
        let texts = self.candidates().flat_map(PeerEntry::address_texts);
        let unusable = texts.filter_map(|text| {
            let reason = parse_agent_url(text).err()?;
            Some(format!("the endpoint `{text}` in the config file is invalid: {reason}"))
        });
        let has_usable = !self.addresses().is_empty();
        for text in unusable {
            if !has_usable {
                return Err(CliError::config(text).with_hint("correct it in the config file, or pass --url"));
            }
            log.warn(&text);
        }
        Ok(())
    }

    /// Returns how many addresses at the start of [`Self::addresses`] belong to the peer that the CLI contacts first.
    /// The remaining addresses are used only for failover.
    pub(crate) fn addresses_of_first(&self) -> usize {
        let first = self.candidates().map(PeerEntry::addresses).find(|a| !a.is_empty()).unwrap_or_default();
        self.addresses().iter().take_while(|address| first.contains(address)).count()
    }

    /// Removes a peer from a cluster's entry in the config file, unless it is the only one, because the CLI would then
    /// have no agent to contact.
    pub(crate) fn forget_peer(&mut self, peer_id: &str) {
        if self.peers.iter().any(|p| p.peer_id != peer_id) {
            self.remove_peer(peer_id);
        }
    }

    /// Removes a peer and its pin. The last pin stays, because without pins the credential could be sent in plain HTTP.
    pub(crate) fn remove_peer(&mut self, peer_id: &str) {
        self.peers.retain(|p| p.peer_id != peer_id);
        if self.pinned_keys.len() > 1 {
            self.pinned_keys.remove(peer_id);
        }
        if self.default_peer == peer_id {
            self.default_peer.clear();
        }
    }

    /// Pins the key of a member that is about to be listed, if the cluster has pins. A peer that is already listed
    /// without a pin may be an agent without TLS, and stays as it is.
    pub(crate) fn pin_new_peer(&mut self, peer_id: &str, key: &str) {
        if !self.pinned_keys.is_empty() && !key.is_empty() && self.peers.iter().all(|p| p.peer_id != peer_id) {
            self.pinned_keys.insert(peer_id.to_owned(), key.to_owned());
        }
    }

    /// Adds a peer to a cluster's entry in the config file unless it is already there.
    pub(crate) fn list_peer(&mut self, peer: PeerEntry) {
        if !self.peers.iter().any(|p| p.is_same(&peer)) {
            self.peers.push(peer);
        }
    }
}

impl Config {
    /// Returns the path and content of the config file. The content is empty if the file does not exist.
    pub(crate) fn of(globals: &Globals) -> Result<(PathBuf, Config), CliError> {
        let path = path_or_default(globals.config.as_ref())?;
        let config = Config::read(&path)?.unwrap_or_default();
        Ok((path, config))
    }

    /// Returns whether the file chooses the agent for a command that names none. Otherwise that is the agent on this host.
    pub(crate) fn decides_agent(&self) -> bool {
        let is_outside = self.this_host_has_left && self.current_cluster.is_none();
        !self.clusters.is_empty() && !is_outside
    }

    /// Keeps the commands on a host that has left a cluster from acting on the next member in the list.
    pub(crate) fn note_departure(&mut self, cluster: &str) {
        self.this_host_has_left |= self.current_cluster.take_if(|current| current == cluster).is_some();
    }

    /// Makes this host's agent the default again, although it is now the last one in its cluster's list.
    pub(crate) fn note_return(&mut self, own: &str) {
        self.this_host_has_left = false;
        let entry = self.current_cluster.as_ref().and_then(|key| self.clusters.get_mut(key));
        if let Some(entry) = entry.filter(|entry| entry.peers.iter().any(|peer| peer.peer_id == own)) {
            own.clone_into(&mut entry.default_peer);
        }
    }

    pub(crate) fn has_pins(&self) -> bool {
        self.clusters.values().any(|cluster| !cluster.pinned_keys.is_empty())
    }

    /// Reads the config file. Returns `None` if it does not exist.
    pub(crate) fn read(path: &Path) -> Result<Option<Config>, CliError> {
        let failed = |e: io::Error| CliError::config(format!("cannot read config file {}: {e}", path.display()));
        let text = match files::read_input(path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            other => other.map_err(failed)?,
        };
        let config = Config::parse(&text).map_err(|e| e.with_fact("file", path.display().to_string()))?;
        let holds_secrets = config.clusters.values().any(|c| !c.client_secret.is_empty());
        if holds_secrets && path.as_os_str() != "-" && files::is_shared(path).map_err(failed)? {
            return Err(CliError::config("the config file contains secrets but is readable by other users")
                .with_fact("file", path.display().to_string())
                .with_hint(format!("chmod 600 {}", shell_word(&path.to_string_lossy()))));
        }
        Ok(Some(config))
    }

    pub(crate) fn parse(text: &str) -> Result<Config, CliError> {
        if text.trim().is_empty() {
            return Ok(Config::default());
        }
        // A template often puts quotes around numbers and booleans.
        let options = serde_saphyr::options! { coerce_quoted_scalars: true };
        serde_saphyr::from_str_with_options::<Option<Config>>(text, options).map(Option::unwrap_or_default).map_err(
            |e| {
                let place =
                    e.location().map_or_else(String::new, |l| format!(" at line {}, column {}", l.line(), l.column()));
                // The parser's full message quotes source lines, which may hold secrets.
                let reason = mask_secrets(e.without_snippet().to_string().lines().next().unwrap_or_default());
                CliError::config(format!("config file is not valid{place}")).with_fact("reason", reason)
            },
        )
    }

    pub(crate) fn render(&self) -> Result<String, CliError> {
        serde_saphyr::to_string(self).map_err(|e| CliError::config(format!("cannot write the config as YAML: {e}")))
    }

    /// Reads, modifies and writes the config file while holding its file lock.
    pub(crate) fn update<T>(path: &Path, change: impl FnOnce(&mut Config) -> T) -> Result<T, CliError> {
        let failed = |e: io::Error| CliError::config(format!("cannot write config file {}: {e}", path.display()));
        let _lock = FileLock::acquire(path).map_err(failed)?;
        let mut config = Config::read(path)?.unwrap_or_default();
        let result = change(&mut config);
        files::write_private(path, &config.render()?).map_err(failed)?;
        Ok(result)
    }

    /// Modifies one cluster's entry in the config file, if that entry still exists.
    pub(crate) fn update_cluster(
        path: &Path,
        key: &str,
        change: impl FnOnce(&mut ClusterEntry),
    ) -> Result<(), CliError> {
        Config::update(path, |config| {
            if let Some(entry) = config.clusters.get_mut(key) {
                change(entry);
            }
        })
    }

    /// Returns the key under which the config file lists the cluster whose key, id or name is `wanted`.
    pub(crate) fn find_cluster(&self, wanted: &str) -> Result<&str, CliError> {
        if let Some((key, _)) = self.clusters.get_key_value(wanted) {
            return Ok(key);
        }
        let named = |(_, c): &(&String, &ClusterEntry)| {
            c.cluster_id == wanted || c.name.as_deref().is_some_and(|n| same_name(n, wanted))
        };
        let found: Vec<&str> = self.clusters.iter().filter(named).map(|(k, _)| k.as_str()).collect();
        match found.as_slice() {
            [one] => Ok(one),
            [] => {
                let names = self.clusters.iter().flat_map(|(k, c)| [Some(k.as_str()), c.name.as_deref()]).flatten();
                let error = CliError::config(format!("cluster `{wanted}` is not in the config file"));
                Err(error.with_near(wanted, names))
            }
            many => {
                Err(CliError::usage(format!("cluster `{wanted}` is ambiguous"))
                    .with_fact("candidates", many.join(", ")))
            }
        }
    }

    /// Returns the key of the cluster that commands act on: `wanted` (from `--cluster`), or else the current cluster.
    pub(crate) fn choose_cluster(&self, wanted: Option<&str>) -> Result<&str, CliError> {
        let wanted = wanted.or(self.current_cluster.as_deref()).filter(|c| !c.is_empty());
        match wanted {
            Some(c) => self.find_cluster(c),
            None => Err(no_current_cluster()),
        }
    }

    /// Returns the key of the config file's cluster that has a peer at `address`. It prefers an entry whose credential
    /// that peer may get, and then the current cluster.
    pub(crate) fn cluster_at(&self, address: &Endpoint) -> Option<&str> {
        let current = self.current_cluster.as_deref().and_then(|c| self.clusters.get_key_value(c));
        let listings = current.into_iter().chain(&self.clusters).flat_map(|(key, entry)| {
            let there = entry.peers.iter().filter(|peer| peer.addresses().contains(address));
            there.map(move |peer| (key.as_str(), entry.is_for(peer)))
        });
        listings.min_by_key(|(_, is_usable)| !is_usable).map(|(key, _)| key)
    }

    /// Returns the entry that holds a credential. A restricted member can issue any client id, so another entry with
    /// the same one takes precedence.
    pub(crate) fn holder_of(&self, client_id: &str) -> Option<(&String, &ClusterEntry)> {
        let holders = self.clusters.iter().filter(|(_, entry)| entry.client_id == client_id);
        holders.min_by_key(|(_, entry)| entry.restricted_issuer().is_some())
    }

    /// Adds the cluster of a newly bootstrapped agent to the config file (cli.md §5), and returns whether it became the
    /// current cluster.
    ///
    /// The agent was not bootstrapped until now, so it cannot belong to any older cluster and is removed from their
    /// peer lists. Those clusters keep their credentials, because peers that are not listed may still accept them.
    pub(crate) fn add_bootstrapped(&mut self, entry: ClusterEntry, set_current: bool) -> bool {
        for other in self.clusters.values_mut() {
            other.peers.retain(|p| !entry.peers.iter().any(|new| new.is_same(p)));
        }
        let current = self.current_cluster.as_ref().and_then(|c| self.clusters.get(c));
        let keeps = current.is_some_and(|c| !c.peers.is_empty() && c.customer_id == entry.customer_id);
        let becomes_current = set_current || !keeps;
        if becomes_current {
            self.current_cluster = Some(entry.cluster_id.clone());
        }
        self.clusters.insert(entry.cluster_id.clone(), entry);
        becomes_current
    }

    /// Stores a verified credential and makes its cluster the current one. The other fields of an existing entry are
    /// kept. Returns the key of the entry.
    pub(crate) fn log_in(&mut self, new: ClusterEntry) -> String {
        if let Some(issuer) = new.restricted_issuer() {
            return self.log_in_restricted(new, issuer);
        }
        let (key, listed) = (new.cluster_id.clone(), new.peers.clone());
        // Pins and addresses that came from a restricted member must not serve an administrator's credential.
        if let Some(issuer) = self.clusters.get(&key).and_then(ClusterEntry::restricted_issuer) {
            let moved = self.clusters.remove(&key).map(|entry| (issuer.to_string(), entry));
            self.clusters.extend(moved);
        }
        for (_, other) in self.clusters.iter_mut().filter(|(id, _)| **id != key) {
            other.peers.retain(|p| p.is_restricted() || !listed.iter().any(|member| member.is_same(p)));
        }
        let entry = self.clusters.entry(key.clone()).or_insert_with(|| ClusterEntry { peers: vec![], ..new.clone() });
        (entry.client_id, entry.client_secret) = (new.client_id, new.client_secret);
        entry.pinned_keys.extend(new.pinned_keys);
        listed.into_iter().for_each(|peer| entry.list_peer(peer));
        self.current_cluster = Some(key.clone());
        key
    }

    /// Stores a restricted member's credential, with no other peer than that member. If the file has another credential
    /// for the cluster, the new entry has the member's id as its key, and the other entry remains the current one.
    fn log_in_restricted(&mut self, mut new: ClusterEntry, issuer: PeerId) -> String {
        let id = issuer.to_string();
        new.peers.retain(|peer| peer.peer_id == id);
        new.pinned_keys.retain(|peer, _| *peer == id);
        for (_, old) in self.clusters.extract_if(.., |_, entry| entry.restricted_issuer() == Some(issuer)) {
            (new.name, new.extra) = (old.name, old.extra);
        }
        let other = self.clusters.get(&new.cluster_id);
        let key = if other.is_some() { id } else { new.cluster_id.clone() };
        // The other entry is of no use if its first agent has been set up again as this member.
        let stays_current = other.is_some_and(|other| {
            other.restricted_issuer().is_none()
                && other.addresses().first().is_some_and(|first| !new.addresses().contains(first))
        });
        self.current_cluster = Some(if stays_current { &new.cluster_id } else { &key }.clone());
        self.clusters.insert(key.clone(), new);
        key
    }

    /// Returns the config file's entry for the cluster whose only peer is `peer_id`, as a bootstrap creates it. `peers
    /// add` merges that entry into the entry with the key `caller`, which is therefore never returned.
    pub(crate) fn newcomer(&self, caller: &str, peer_id: &str) -> Option<&ClusterEntry> {
        let is_it =
            |c: &ClusterEntry| matches!(c.peers.as_slice(), [only] if only.peer_id == peer_id && !only.is_restricted());
        self.clusters.iter().find(|(key, c)| key.as_str() != caller && is_it(c)).map(|(_, c)| c)
    }

    /// Merges two cluster entries of the config file after `peers add`: the entry with the key `caller`, and the
    /// separate entry of the added peer. The result is stored under `surviving`, the id of the merged cluster
    /// (cli.md §5).
    pub(crate) fn fold_newcomer(&mut self, caller: &str, peer_id: &str, surviving: &str, credential: SharedCredential) {
        let newcomer_id = self.newcomer(caller, peer_id).map(|c| c.cluster_id.clone());
        let Some(mut merged) = self.clusters.remove(caller) else { return };
        let newcomer = newcomer_id.as_ref().and_then(|id| self.clusters.remove(id));
        let gone = [Some(caller.to_owned()), newcomer_id].into_iter().flatten();
        if gone.into_iter().any(|id| self.current_cluster.as_deref() == Some(&id)) {
            self.current_cluster = Some(surviving.to_owned());
        }
        if let Some(newcomer) = newcomer {
            if credential == SharedCredential::Newcomers {
                merged.client_id = newcomer.client_id;
                merged.client_secret = newcomer.client_secret;
            }
            merged.pinned_keys.extend(newcomer.pinned_keys);
            let listed = merged.peers.clone();
            merged.peers.extend(newcomer.peers.into_iter().filter(|p| !listed.iter().any(|l| l.is_same(p))));
        }
        surviving.clone_into(&mut merged.cluster_id);
        self.clusters.insert(surviving.to_owned(), merged);
    }
}

/// Which credential to keep when `peers add` merges two clusters in the config file: the credential of the existing
/// cluster, or the credential of the added peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SharedCredential {
    Callers,
    Newcomers,
}

pub(crate) fn no_current_cluster() -> CliError {
    CliError::config("no current cluster set")
        .with_hint("run `arctic up --name NAME` on a host with a running agent, or pass --url")
}

/// Returns the path of the config file: the `--config` value, or else the default location.
pub(crate) fn path_or_default(given: Option<&PathBuf>) -> Result<PathBuf, CliError> {
    // Systemd units and containers may have no HOME, so fall back to the user database.
    let at_home =
        || std::env::home_dir().map(|home| home.join(".config/arctic/config.yaml")).filter(|p| p.is_absolute());
    given.cloned().or_else(files::default_config).or_else(at_home).ok_or_else(|| {
        CliError::config("cannot locate the config file: neither HOME nor XDG_CONFIG_HOME is set")
            .with_hint("pass --config FILE")
    })
}

/// Builds the config file entry for a peer that is reachable at `addresses`.
pub(crate) fn peer_entry(peer_id: &str, name: &str, addresses: &[Endpoint]) -> PeerEntry {
    PeerEntry {
        peer_id: peer_id.to_owned(),
        name: name.to_owned(),
        endpoints: addresses.iter().map(agent_url).collect(),
        ..PeerEntry::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::errors::Exit;

    fn entry(id: &str, customer: &str, peers: &[(&str, &str)]) -> ClusterEntry {
        ClusterEntry {
            cluster_id: id.to_owned(),
            customer_id: customer.to_owned(),
            client_id: format!("cli_of_{id}"),
            client_secret: format!("sec_of_{id}"),
            peers: peers.iter().map(|(id, host)| peer_entry(id, "", &[host.parse().unwrap()])).collect(),
            ..ClusterEntry::default()
        }
    }

    fn config(entries: Vec<ClusterEntry>) -> Config {
        let current_cluster = entries.first().map(|e| e.cluster_id.clone());
        let clusters = entries.into_iter().map(|e| (e.cluster_id.clone(), e)).collect();
        Config { current_cluster, clusters, ..Config::default() }
    }

    #[test]
    fn numbers_and_booleans_may_have_quotes() {
        let config = Config::parse("preferences:\n  backup_retention: '5'\n  color: \"false\"\n").unwrap();
        let preferences = config.preferences.unwrap();
        assert_eq!((preferences.backup_retention, preferences.color), (Some(5), Some(false)));
    }

    #[test]
    fn rewriting_the_file_preserves_unknown_keys_and_ambiguous_strings() {
        let text = "current_cluster: clu_1\nfuture: [1, {a: b}]\nclusters:\n  clu_1:\n    cluster_id: clu_1\n    client_secret: 'no'\n    \
                    description: hello\n    peers:\n      - peer_id: peer_1\n        name: '123'\n        zone: 7\n        url: http://old:81\n\
                    preferences:\n  timeout: 12\n  cache_ttl: 3600\n";
        let config = Config::parse(&Config::parse(text).unwrap().render().unwrap()).unwrap();
        let cluster = &config.clusters["clu_1"];
        assert_eq!(config.extra["future"], serde_json::json!([1, {"a": "b"}]));
        assert_eq!((cluster.client_secret.as_str(), &cluster.extra["description"]), ("no", &Value::from("hello")));
        assert_eq!((cluster.peers[0].name.as_str(), &cluster.peers[0].extra["zone"]), ("123", &Value::from(7)));
        assert_eq!(cluster.addresses(), ["old:81".parse().unwrap()]);
        let preferences = config.preferences.unwrap();
        assert_eq!((preferences.timeout, preferences.cache_ttl), (Some(12), Some(3600)));
        let preferences = Config::parse("preferences: { timeout: 30s, cache_ttl: 1h }").unwrap().preferences.unwrap();
        assert_eq!((preferences.timeout, preferences.cache_ttl), (Some(30), Some(3600)));
    }

    #[test]
    fn reports_a_syntax_error_by_line_and_column_without_quoting_the_file() {
        let error = Config::parse("clusters:\n  clu_1: sec_hidden\n").err().unwrap();
        assert_eq!(error.exit, Exit::Config);
        assert!(error.text.starts_with("config file is not valid at line "), "{}", error.text);
        assert!(!error.render_text(false).contains("hidden"), "{}", error.render_text(false));
        assert!(Config::parse("").unwrap().clusters.is_empty());
        assert!(Config::parse("clusters:\n").unwrap().clusters.is_empty());
    }

    #[test]
    fn tries_the_default_peer_first_and_then_the_others_in_order() {
        let mut cluster = entry("clu_1", "c", &[("peer_a", "a"), ("peer_b", "b"), ("peer_c", "c")]);
        cluster.default_peer = "peer_b".to_owned();
        cluster.peers[1].endpoints.push("http://b2:81".to_owned());
        let hosts: Vec<String> = cluster.addresses().iter().map(Endpoint::to_string).collect();
        assert_eq!(hosts, ["b:8080", "b2:81", "a:8080", "c:8080"]);
    }

    #[test]
    fn bootstrap_switches_clusters_only_for_another_customer_or_on_request() {
        let first = || config(vec![entry("clu_1", "c", &[("peer_a", "a")])]);
        let newcomer = |customer| entry("clu_2", customer, &[("peer_b", "b")]);
        let current_after = |mut config: Config, entry, set| {
            let told = config.add_bootstrapped(entry, set);
            assert_eq!(told, config.current_cluster.as_deref() == Some("clu_2"));
            config.current_cluster.unwrap()
        };
        assert_eq!(current_after(first(), newcomer("c"), false), "clu_1");
        assert_eq!(current_after(first(), newcomer("c"), true), "clu_2");
        assert_eq!(current_after(first(), newcomer("other"), false), "clu_2");
        assert_eq!(current_after(Config::default(), newcomer("c"), false), "clu_2");
    }

    #[test]
    fn bootstrapping_again_unlists_the_agent_but_keeps_the_old_credential() {
        let mut config = config(vec![entry("clu_1", "c", &[("peer_a", "a")])]);
        assert!(config.add_bootstrapped(entry("clu_2", "c", &[("peer_a", "a")]), false));
        assert_eq!(config.current_cluster.as_deref(), Some("clu_2"));
        assert!(config.clusters["clu_1"].peers.is_empty());
        assert_eq!(config.clusters["clu_1"].client_secret, "sec_of_clu_1");
        assert_eq!(config.cluster_at(&"a".parse().unwrap()), Some("clu_2"));
    }

    #[test]
    fn merges_a_new_peers_entry_into_the_surviving_cluster() {
        let both = || config(vec![entry("clu_2", "c", &[("peer_a", "a")]), entry("clu_1", "c", &[("peer_b", "b")])]);
        let mut caller_wins = both();
        caller_wins.fold_newcomer("clu_2", "peer_b", "clu_2", SharedCredential::Callers);
        assert_eq!(caller_wins.current_cluster.as_deref(), Some("clu_2"));
        assert_eq!(caller_wins.clusters.len(), 1);
        let merged = &caller_wins.clusters["clu_2"];
        assert_eq!((merged.peers.len(), merged.client_id.as_str()), (2, "cli_of_clu_2"));

        let mut newcomer_wins = both();
        newcomer_wins.fold_newcomer("clu_2", "peer_b", "clu_1", SharedCredential::Newcomers);
        assert_eq!(newcomer_wins.current_cluster.as_deref(), Some("clu_1"));
        let merged = &newcomer_wins.clusters["clu_1"];
        assert_eq!((merged.cluster_id.as_str(), merged.client_secret.as_str()), ("clu_1", "sec_of_clu_1"));
        assert_eq!(merged.peers.iter().map(|p| p.peer_id.as_str()).collect::<Vec<_>>(), ["peer_a", "peer_b"]);
    }

    #[test]
    fn finds_clusters_by_id_or_name_and_suggests_a_name_for_a_typo() {
        let mut config = config(vec![entry("clu_1", "c", &[])]);
        config.clusters.get_mut("clu_1").unwrap().name = Some("Prod".to_owned());
        assert_eq!(config.choose_cluster(None).unwrap(), "clu_1");
        assert_eq!(config.choose_cluster(Some("prod")).unwrap(), "clu_1");
        let error = config.choose_cluster(Some("prdo")).unwrap_err();
        assert_eq!((error.exit, error.hint.as_deref()), (Exit::Config, Some("did you mean Prod?")));
        config.current_cluster = None;
        assert_eq!(config.choose_cluster(None).unwrap_err().text, "no current cluster set");
    }

    #[test]
    fn rejects_a_file_with_secrets_that_other_users_can_read() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.yaml");
        Config::update(&path, |c| *c = config(vec![entry("clu_1", "c", &[])])).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(Config::read(&path).unwrap().is_some());
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        let error = Config::read(&path).err().unwrap();
        assert_eq!(error.exit, Exit::Config);
        assert_eq!(error.hint.as_deref(), Some(format!("chmod 600 {}", path.display()).as_str()));
        assert!(Config::read(&dir.path().join("none")).unwrap().is_none());
    }
}
