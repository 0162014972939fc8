//! `guards.json`, a second copy of what keeps traffic out or keeps it from plain routing. It lets those guards outlast the
//! database, even while no peer can be reached (docs/internals/guards.md).

use super::{
    Store, StoreError, Tx, View, allowed_to_block,
    cluster_policy::PolicyCopy,
    files::{remove_if_present, sync_to_disk, with_suffix},
};
use arctic_cluster::membership::{self, Origin};
use arctic_core::{
    model::{Finding, Findings, PeerId, Policy, Service, UnixTime, lock, with_causes},
    routing::{Offer, OwnSite},
    wire::record::{Record, RecordKey, kind},
};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{
    collections::BTreeSet,
    fs,
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::Mutex,
};

const FILE_NAME: &str = "guards.json";
const LOSS: &str = "loss";

#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct Guards {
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
    /// The kinds of setting that the host has, and that are in no record.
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

pub(crate) struct GuardFile {
    path: PathBuf,
    findings: Findings,
    saved: Mutex<Option<Guards>>,
}

impl GuardFile {
    pub fn new(data_dir: &Path, findings: Findings) -> Self {
        Self { path: data_dir.join(FILE_NAME), findings, saved: Mutex::default() }
    }

    pub fn read(&self) -> Option<Guards> {
        let read = fs::read(&self.path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        if let Some(e) = read.as_ref().err().filter(|e| e.kind() != io::ErrorKind::NotFound) {
            let cause = format!("cannot read {FILE_NAME}, so this host has no guards until its peers return them: {e}");
            self.findings.set(FILE_NAME, vec![Finding::new("database.lost", cause, "arctic up --name NAME")]);
        }
        read.ok()
    }

    /// Brings the file up to date. A failure is only reported, because the database has the change.
    pub fn save(&self, store: &Store, own: PeerId) {
        let written = allowed_to_block(|| {
            let mut saved = lock(&self.saved);
            let Some(guards) = store.read(|v| v.guards(own))? else { return Ok(()) };
            if saved.is_none() {
                *saved = self.read();
            }
            if saved.as_ref() != Some(&guards) {
                self.write(&guards).map_err(|source| StoreError::Files { path: self.path.clone(), source })?;
                sync_to_disk(&self.path)?;
                *saved = Some(guards);
            }
            Ok::<_, StoreError>(())
        });
        let fix = "Free some space in the agent's DATA_DIR, or repair its disk.";
        let finding = written.err().map(|e| Finding::new("database.disk", with_causes(&e), fix));
        self.findings.set(FILE_NAME, Vec::from_iter(finding));
    }

    fn write(&self, guards: &Guards) -> io::Result<()> {
        let partial = with_suffix(&self.path, ".new");
        let mut file = fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(&partial)?;
        file.write_all(&serde_json::to_vec(guards)?)?;
        file.sync_all()?;
        fs::rename(partial, &self.path)
    }

    pub fn remove(&self) -> Result<(), StoreError> {
        let mut saved = lock(&self.saved);
        *saved = None;
        remove_if_present(&self.path)
    }
}

impl View<'_> {
    pub(crate) fn own_record(&self, kind: &str, owner: PeerId) -> Result<Option<Record>, StoreError> {
        self.record(&RecordKey { kind: kind.into(), id: owner.to_string(), owner })
    }

    fn guards(&self, own: PeerId) -> Result<Option<Guards>, StoreError> {
        let is_leaving = self.is_leaving()?;
        let Some(row) = self.peer(own)?.filter(|_| !is_leaving) else { return Ok(None) };
        let mut records =
            Vec::from_iter(self.own_record(kind::SITE, own)?.into_iter().chain(self.own_record(kind::POLICY, own)?));
        for service in self.shared_services()?.iter().filter(|s| s.body.fail_closed && s.body.source_peer_id == own) {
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
    pub(crate) fn lost_settings(&self) -> Result<Option<(UnixTime, BTreeSet<String>)>, StoreError> {
        let Some((at, had)) = self.meta::<(UnixTime, BTreeSet<String>)>(LOSS)? else { return Ok(None) };
        Ok(Some((at, &had - &self.unsaved_settings()?)).filter(|(_, lost)| !lost.is_empty()))
    }
}

impl Tx<'_> {
    /// Gives a new or restored database what is newer in `saved`, as if peers had returned it.
    pub(crate) fn recover_guards(&self, saved: &Guards) -> Result<(), StoreError> {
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
        self.recover_policy_copy(saved.peer_id, &saved.cluster_policy)
    }

    pub(crate) fn note_loss(&self, saved: &Guards, now: UnixTime) -> Result<(), StoreError> {
        self.set_meta(LOSS, &(now, &saved.unsaved))
    }

    /// Prepares a restored database for the later versions of its records.
    pub(crate) fn await_own_records(&self, own: PeerId) -> Result<(), StoreError> {
        // Peers may return the deletion of an automatic service, and no record has the hold that went with it.
        if let Some(held) = self.held_networks()? {
            self.set_held_networks(Some(&membership::protected_offers(own, &held, &self.services()?)))?;
        }
        self.own_record(kind::POLICY, own)?.map_or(Ok(()), |record| self.put_record(&record, Origin::Taken))
    }

    /// Adopts a later version of this host's policy that a peer has returned, before that record is stored. The rules that
    /// root has written meanwhile stay.
    pub(crate) fn take_returned_policy(&self, own: PeerId, records: &[Record]) -> Result<(), StoreError> {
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
