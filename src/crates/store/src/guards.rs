//! `guards.json` is a second copy of this host's guards: its policies and its fail-closed settings. With it they stay in force if
//! the database is lost, even while no peer can be reached (docs/internals/guards.md). `guards.json.exclusions` lists the traffic
//! that was last exempt from the guards, for use between a boot and the start of the agent.

use super::{
    Store, StoreError, Tx, View, allowed_to_block,
    cluster_policy::PolicyCopy,
    files::{remove_if_present, sync_to_disk, with_suffix, write_private},
};
use arctic_cluster::membership::{self, Origin};
use arctic_core::{
    model::{Finding, Findings, PeerId, Policy, Ports, RouteId, Service, ServiceId, UnixTime, lock, with_causes},
    routing::{Inherited, Offer, OwnSite},
    wire::record::{Record, RecordKey, kind},
};
use arctic_host::kernel::{Capture, PeerSocket, Ruleset};
use ipnet::IpNet;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::{
    collections::BTreeSet,
    fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Mutex,
};

const FILE_NAME: &str = "guards.json";
const EXCLUSIONS_NAME: &str = "guards.json.exclusions";
const LOSS: &str = "loss";

#[derive(PartialEq, Serialize, Deserialize)]
pub struct Guards {
    pub peer_id: PeerId,
    pub name: Option<String>,
    pub license: Option<Value>,
    pub has_peers: bool,
    /// The host's `site` and `policy` records, and its services that fail closed.
    records: Vec<Record>,
    policy: Option<Policy>,
    cluster_policy: PolicyCopy,
    held: Option<Vec<(IpNet, PeerId)>>,
    exempt: Vec<IpNet>,
    pub site: OwnSite,
    #[serde(default)]
    inherited: Option<Inherited>,
    /// Descriptions of the settings that exist only in the database, such as uplinks. They tell the operator what was lost with
    /// it.
    unsaved: BTreeSet<String>,
}

impl Guards {
    pub fn services(&self) -> Vec<Service> {
        self.records
            .iter()
            .filter(|record| record.key.kind == kind::SERVICE)
            .filter_map(membership::read_service)
            .collect()
    }

    fn held(&self) -> BTreeSet<Offer> {
        self.held.iter().flatten().map(|&(network, peer)| Offer { network, peer }).collect()
    }

    pub fn dropped_networks(&self) -> BTreeSet<Offer> {
        membership::held_outside(&self.held(), &self.exempt)
    }
}

/// The destinations that the guards exempt. They are saved for use at boot, because only a running agent can determine them.
#[derive(Default, PartialEq, Serialize, Deserialize)]
pub struct Exclusions {
    pub own_networks: BTreeSet<IpNet>,
    /// The address, the IP protocol and the port of each listener of a peer.
    peers: Vec<(IpAddr, u8, u16)>,
    /// The TCP ports of the host's servers, such as SSH, which do not listen yet at boot.
    pub server_ports: BTreeSet<u16>,
    /// The held routes, most preferred first. They too depend on what only a running agent knows.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    holds: Vec<Hold>,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Hold {
    service: ServiceId,
    route: Option<RouteId>,
    source: Option<IpNet>,
    dest: Option<IpNet>,
    ports: Ports,
}

impl Exclusions {
    pub fn of(ruleset: &Ruleset, server_ports: BTreeSet<u16>) -> Self {
        let peers = ruleset.peers.iter().map(|peer| (peer.ip, peer.protocol, peer.port)).collect();
        let hold = |Capture { service, route, source, dest, ports, .. }| Hold { service, route, source, dest, ports };
        let holds = ruleset.holds.iter().cloned().map(hold).collect();
        Self { own_networks: ruleset.own_networks.clone(), peers, server_ports, holds }
    }

    pub fn holds(&self) -> Vec<Capture> {
        let capture = |&Hold { service, route, source, dest, ref ports }| Capture {
            service,
            route,
            source,
            dest,
            ports: ports.clone(),
            interface: None,
            mark: 0,
        };
        self.holds.iter().map(capture).collect()
    }

    pub fn peers(&self) -> BTreeSet<PeerSocket> {
        self.peers.iter().map(|&(ip, protocol, port)| PeerSocket { ip, protocol, port }).collect()
    }
}

pub struct GuardFile {
    path: PathBuf,
    exclusions_path: PathBuf,
    findings: Findings,
    saved: Mutex<Option<Guards>>,
}

impl GuardFile {
    pub fn new(data_dir: &Path, findings: Findings) -> Self {
        let (path, exclusions_path) = (data_dir.join(FILE_NAME), data_dir.join(EXCLUSIONS_NAME));
        Self { path, exclusions_path, findings, saved: Mutex::default() }
    }

    /// Returns the stored guards, and reports a file that cannot be read.
    pub fn read(&self) -> Option<Guards> {
        let report = |e: &io::Error| {
            let cause = format!("{e}, so this host has no guards until its peers return them");
            self.findings.set(FILE_NAME, vec![Finding::new("database.lost", cause, "arctic up --name NAME")]);
        };
        self.load().inspect_err(report).ok()?
    }

    /// Returns the stored guards, or `None` if the file does not exist.
    pub fn load(&self) -> io::Result<Option<Guards>> {
        let guards = read_json::<Guards>(&self.path)?;
        let mut services = guards.iter().flat_map(|guards| &guards.records).filter(|r| r.key.kind == kind::SERVICE);
        if services.any(|record| membership::read_service(record).is_none()) {
            return Err(unreadable(&self.path, "one of its services is damaged"));
        }
        Ok(guards)
    }

    pub fn load_exclusions(&self) -> io::Result<Option<Exclusions>> {
        read_json(&self.exclusions_path)
    }

    /// Brings the file up to date. A failure is only reported, because the database has the change.
    pub fn save(&self, store: &Store, own: PeerId) {
        let written = allowed_to_block(|| {
            let mut saved = lock(&self.saved);
            let Some(guards) = store.read(|v| v.guards(own))? else { return Ok(()) };
            if saved.is_none() {
                *saved = self.load().inspect_err(|e| self.report_damage(e)).unwrap_or_default();
            }
            if saved.as_ref() != Some(&guards) {
                write_json(&self.path, &guards)?;
                *saved = Some(guards);
            }
            Ok(())
        });
        self.report_write(FILE_NAME, written);
    }

    /// Brings the stored exclusions up to date, and returns whether that succeeded.
    pub fn save_exclusions(&self, exclusions: &Exclusions) -> bool {
        let written = allowed_to_block(|| {
            let saved = self.load_exclusions().inspect_err(|e| self.report_damage(e)).unwrap_or_default();
            if saved.as_ref() == Some(exclusions) { Ok(()) } else { write_json(&self.exclusions_path, exclusions) }
        });
        let is_saved = written.is_ok();
        self.report_write(EXCLUSIONS_NAME, written);
        is_saved
    }

    /// Logs a damaged file and sets a finding that lasts until this process exits, because the file is about to be replaced.
    fn report_damage(&self, error: &io::Error) {
        let cause = format!("{error}; the guard at boot needs this file, so the agent writes it again");
        let fix = "Check the disk that holds the agent's DATA_DIR. A reload of the agent ends this warning.";
        tracing::warn!("{cause}");
        self.findings.set("damaged guards", vec![Finding::new("database.lost", cause, fix)]);
    }

    fn report_write(&self, name: &'static str, written: Result<(), StoreError>) {
        let fix = "Free some space in the agent's DATA_DIR, or repair its disk.";
        let finding = written.err().map(|e| Finding::new("database.disk", with_causes(&e), fix));
        self.findings.set(name, Vec::from_iter(finding));
    }

    pub fn remove(&self) -> Result<(), StoreError> {
        let mut saved = lock(&self.saved);
        *saved = None;
        remove_if_present(&self.path).and(remove_if_present(&self.exclusions_path))
    }
}

fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(|e| unreadable(path, e)),
    }
}

fn unreadable(path: &Path, reason: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("cannot read {}: {reason}", path.file_name().unwrap_or_default().display()))
}

/// Replaces a file atomically, and returns once it is on the disk.
fn write_json(path: &Path, content: &impl Serialize) -> Result<(), StoreError> {
    let replace = || {
        let partial = with_suffix(path, ".new");
        write_private(&partial, &serde_json::to_vec(content)?)?;
        fs::rename(partial, path)
    };
    replace().map_err(|source| StoreError::Files { path: path.to_owned(), source })?;
    sync_to_disk(path)
}

impl View<'_> {
    pub fn own_record(&self, kind: &str, owner: PeerId) -> Result<Option<Record>, StoreError> {
        self.record(&RecordKey { kind: kind.into(), id: owner.to_string(), owner })
    }

    pub fn guards(&self, own: PeerId) -> Result<Option<Guards>, StoreError> {
        let is_leaving = self.is_leaving()?;
        let Some(row) = self.peer(own)?.filter(|_| !is_leaving) else { return Ok(None) };
        let mut records =
            Vec::from_iter(self.own_record(kind::SITE, own)?.into_iter().chain(self.own_record(kind::POLICY, own)?));
        for service in self.service_records()?.iter().filter(|s| s.body.fail_closed && s.body.source_peer_id == own) {
            records.extend(self.record(&RecordKey {
                kind: kind::SERVICE.into(),
                id: service.id.to_string(),
                owner: own,
            })?);
        }
        Ok(Some(Guards {
            peer_id: own,
            name: row.body.map(|body| body.name),
            license: self.license()?,
            has_peers: self.trusted_peers()?.len() > 1,
            records,
            policy: self.policy(own)?,
            cluster_policy: self.policy_copy()?,
            held: self.held_networks()?.map(|held| held.iter().map(|held| (held.network, held.peer)).collect()),
            exempt: self.exempt_from_hold()?,
            site: self.own_site()?,
            inherited: Some(self.inherited(own)?),
            unsaved: self.unsaved_settings()?,
        }))
    }

    fn unsaved_settings(&self) -> Result<BTreeSet<String>, StoreError> {
        let mut names = BTreeSet::from_iter(self.uplinks()?.iter().map(|uplink| format!("the uplink {}", uplink.name)));
        names.extend(self.webhooks()?.values().flatten().next().map(|_| "its webhooks".to_owned()));
        let has_open = self.invitations()?.0.iter().any(|issued| issued.terms.is_lasting() && !issued.is_used_up());
        names.extend(has_open.then(|| "its invitations".to_owned()));
        Ok(names)
    }

    /// Returns when the database was replaced, and the settings that have not come back since.
    pub fn lost_settings(&self) -> Result<Option<(UnixTime, BTreeSet<String>)>, StoreError> {
        let Some((at, had)) = self.meta::<(UnixTime, BTreeSet<String>)>(LOSS)? else { return Ok(None) };
        Ok(Some((at, &had - &self.unsaved_settings()?)).filter(|(_, lost)| !lost.is_empty()))
    }
}

impl Tx<'_> {
    /// Merges the newer records and settings of `saved` into a new or restored database, as if peers had returned them.
    pub fn recover_guards(&self, saved: &Guards) -> Result<(), StoreError> {
        for record in &saved.records {
            self.put_verified(record)?;
            self.set_own_version(self.own_version()?.max(record.version))?;
        }
        if self.own_record(kind::POLICY, saved.peer_id)?.is_none_or(|record| saved.records.contains(&record)) {
            self.set_policy(saved.policy.as_ref())?;
        }
        if saved.held.is_some() {
            self.set_held_networks(Some(&(&saved.held() | &self.held_networks()?.unwrap_or_default())))?;
            self.set_exempt_from_hold(&saved.exempt)?;
        }
        self.set_own_site(&saved.site)?;
        saved.inherited.iter().try_for_each(|inherited| self.set_inherited(inherited))?;
        self.recover_policy_copy(saved.peer_id, &saved.cluster_policy)
    }

    pub fn note_loss(&self, saved: &Guards, now: UnixTime) -> Result<(), StoreError> {
        self.set_meta(LOSS, &(now, &saved.unsaved))
    }

    /// Prepares a restored database for the newer versions of its own records that peers will return.
    pub fn await_own_records(&self, own: PeerId) -> Result<(), StoreError> {
        // Peers may return a record that deletes an automatic service. No record says which networks must be dropped in its
        // place, so they are derived from the services now, while those still exist.
        if let Some(held) = self.held_networks()? {
            self.set_held_networks(Some(&membership::protected_offers(own, &held, &self.services()?)))?;
        }
        self.own_record(kind::POLICY, own)?.map_or(Ok(()), |record| self.put_record(&record, Origin::Taken))
    }

    /// Merges a newer version of this host's policy, which a peer has returned, into the local policy. Call this before the
    /// record is stored. Rules that root has written on this host in the meantime are kept.
    pub fn take_returned_policy(&self, own: PeerId, records: &[Record]) -> Result<(), StoreError> {
        let Some(returned) = records.iter().rfind(|record| record.key.kind == kind::POLICY && record.key.owner == own)
        else {
            return Ok(());
        };
        if returned.head()?.is_news(self.record_head(&returned.key)?) {
            let is_ancestor = self.taken_of(own)?.contains(&returned.key) || self.is_behind()?;
            let base = membership::published_policy(&**self, own)?.filter(|_| is_ancestor);
            self.set_policy(
                arctic_cluster::policy::combine(base, self.policy(own)?, returned.body_as().ok()).as_ref(),
            )?;
        }
        Ok(())
    }
}
