//! Saves and restores what a host needs outside its data directory: the key of a self-signed license, the agent's
//! settings, and a credential in the operator's config file.

use super::failed;
use crate::{
    cli::{
        args::Globals,
        commands::{
            agent::install,
            license::self_signed::{self, LICENSE_FILE},
        },
        config::{ClusterEntry, Config, PeerEntry, peer_entry},
        errors::CliError,
        output::log::Log,
    },
    daemon::settings_file::PATH as SETTINGS,
};
use arctic_cluster::license::LicenseDocument;
use arctic_core::model::{CollectMap, Endpoint, OrderBy, Rng, SigningKey, UnixTime};
use arctic_node::backup::HostBackup;
use arctic_store::HostFiles;
use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
};

/// Collects the license key and the settings file for a backup. The settings file is included only if `is_service` is
/// set, which means that the agent is the installed systemd service.
pub(crate) fn files_to_save(is_service: bool, log: &Log) -> Result<HostFiles, CliError> {
    let key_file = self_signed::default_key_file().ok().filter(|file| file.exists());
    let license_key = key_file.and_then(|file| {
        let unread = |_| log.warn(&format!("{} is not in the backup, because it cannot be read", file.display()));
        self_signed::read_key(&file).map_err(unread).ok()
    });
    let cannot_read = |e| CliError::invalid_file(format!("cannot read {SETTINGS}: {e}"));
    let settings = if is_service { settings_text().map_err(cannot_read)? } else { None };
    Ok(HostFiles { license_key, settings })
}

fn settings_text() -> io::Result<Option<String>> {
    match fs::read(SETTINGS) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        read => Ok(Some(String::from_utf8_lossy(&read?).into_owned())),
    }
}

/// Warns about settings in the backup that this host lacks. Settings are not restored, because they may name addresses
/// and directories that the new machine does not have.
pub(crate) fn warn_of_settings(backup: &HostBackup, log: &Log) {
    let Some(saved) = &backup.files().settings else { return };
    let present = settings_text().ok().flatten().unwrap_or_default();
    let missing = missing_settings(saved, &present);
    for line in &missing {
        log.warn(&format!("the backup has this setting, but this host does not: {line}"));
    }
    if !missing.is_empty() {
        log.hint(&format!("Add the settings that still apply to {SETTINGS}, then reload the agent"));
    }
}

fn missing_settings<'a>(saved: &'a str, present: &str) -> Vec<&'a str> {
    let settings = saved.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with(['#', ';']));
    // A restored host has joined already, and the invitation is a secret.
    settings.filter(|line| !line.starts_with("JOIN") && !present.lines().any(|other| other.trim() == *line)).collect()
}

/// A new credential that lets the operator use an agent restored from a backup, and the path of the CLI config file in
/// which to store it. The credential is added to the backup's data before the restore.
pub(crate) struct Login {
    path: PathBuf,
    entry: ClusterEntry,
}

impl Login {
    /// Creates a credential with which the operator can use a restored agent. Returns `None` if the config file already
    /// has a credential that this agent accepts.
    ///
    /// The operator's credential does not come from the backup, because it could have been revoked since, and older
    /// backups never had one.
    pub(crate) fn prepare(
        globals: &Globals,
        backup: &HostBackup,
        now: UnixTime,
        log: &Log,
    ) -> Result<Option<Self>, CliError> {
        let Some((cluster_id, license)) = backup.summary.cluster_id.zip(backup.license.as_ref()) else {
            return Ok(None);
        };
        let (path, config) = match Config::of(globals) {
            Ok(found) => found,
            Err(e) => {
                log.warn(&format!("cannot store a credential for you ({}); get one with `arctic login`", e.text));
                return Ok(None);
            }
        };
        for client_id in config.clusters.values().filter_map(|entry| entry.client_id.parse().ok()) {
            if backup.accepts(client_id).map_err(failed)? {
                return Ok(None);
            }
        }
        let issued = backup.issue_credential(now, &mut Rng::from_seed(self_signed::seed()?)).map_err(failed)?;
        Ok(issued.map(|(client_id, secret)| {
            let mut entry = ClusterEntry {
                cluster_id: cluster_id.to_string(),
                customer_id: license.customer_id().to_string(),
                client_id: client_id.to_string(),
                client_secret: secret.reveal().to_owned(),
                peers: peers_of(backup),
                pinned_keys: backup
                    .members
                    .iter()
                    .map(|p| (p.peer_id.to_string(), p.public_key.to_string()))
                    .collect_map(),
                ..ClusterEntry::default()
            };
            entry.set_restricted_issuer(Some(backup.summary.peer_id).filter(|own| own.is_restricted()));
            Self { path, entry }
        }))
    }
}

/// Lists the backup's peers for the config file. The restored host comes first, with its local address, because its
/// public address may have changed.
fn peers_of(backup: &HostBackup) -> Vec<PeerEntry> {
    let own = backup.summary.peer_id;
    let mut members: Vec<_> = backup.members.iter().collect();
    members.order_by_key(|peer| peer.peer_id != own);
    let entries = members.into_iter().map(|peer| {
        let local = (peer.peer_id == own).then(local_agent).flatten();
        let others = peer.all_endpoints().into_iter().filter(|endpoint| Some(endpoint) != local.as_ref());
        let addresses: Vec<Endpoint> = local.clone().into_iter().chain(others).collect();
        peer_entry(&peer.peer_id.to_string(), &peer.display_name(), &addresses)
    });
    entries.collect()
}

fn local_agent() -> Option<Endpoint> {
    let bind = install::settings_in_force().ok()?.api_bind;
    let ip = if bind.ip().is_unspecified() { IpAddr::V4(Ipv4Addr::LOCALHOST) } else { bind.ip() };
    Endpoint::new(&ip.to_string(), bind.port()).ok()
}

/// Writes the operator's files after a backup has been restored. If the backup contains a license key, saves that key
/// and `license` in the default config directory. Stores the new credential `login` in the config file.
pub(crate) fn restore_files(
    backup: &HostBackup,
    license: Option<&LicenseDocument>,
    login: Option<Login>,
    log: &Log,
) -> Result<(), CliError> {
    if let Some((key, license)) = backup.files().license_key.as_ref().zip(license) {
        restore_license_key(&self_signed::default_key_file()?, key, license, log)?;
    }
    if let Some(Login { path, entry }) = login {
        let client_id = entry.client_id.clone();
        Config::update(&path, |config| config.log_in(entry))
            .map_err(|e| e.with_hint("get a credential with `arctic login`"))?;
        log.hint(&format!("Your new credential {client_id} is stored in {}", path.display()));
    }
    Ok(())
}

/// Restores the license key and the license to where `arctic up` keeps them. Files that belong to another cluster are
/// renamed, never overwritten.
fn restore_license_key(file: &Path, key: &SigningKey, license: &LicenseDocument, log: &Log) -> Result<(), CliError> {
    if !self_signed::read_key(file).is_ok_and(|present| present.public() == key.public()) {
        move_aside(file, log)?;
        self_signed::write_key(file, key)?;
        log.hint(&format!("The license key was restored to {}", file.display()));
    }
    let file = file.with_file_name(LICENSE_FILE);
    if !self_signed::read_license(&file).is_ok_and(|present| present.owner_key() == Some(key.public())) {
        move_aside(&file, log)?;
        self_signed::write_license(&file, license)?;
    }
    Ok(())
}

fn move_aside(file: &Path, log: &Log) -> Result<(), CliError> {
    if !file.exists() {
        return Ok(());
    }
    let numbered = |n: u32| PathBuf::from(format!("{}.before-restore-{n}", file.display()));
    let aside = (1..u32::MAX).map(numbered).find(|path| !path.exists()).expect("an unused file name exists");
    fs::rename(file, &aside).map_err(|e| CliError::invalid_file(format!("cannot rename {}: {e}", file.display())))?;
    log.warn(&format!(
        "{} is unreadable or belongs to another license, so it was renamed to {}",
        file.display(),
        aside.display()
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_settings_missing_on_the_new_host_and_ignores_comments() {
        let saved = "# Zurich\n#API_PORT=8080\n\nAPI_ACCESS=internal\n LOG_LEVEL=debug\nAPI_PORT=9090\n";
        let present = "#API_ACCESS=internal\nLOG_LEVEL=debug\nAPI_PORT=9091\n";
        assert_eq!(missing_settings(saved, present), ["API_ACCESS=internal", "API_PORT=9090"]);
    }
}
