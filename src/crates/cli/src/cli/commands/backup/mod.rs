//! `arctic backup save|inspect|restore` (operations.md §6): saves the state of the local agent to one file and restores
//! it.

mod operator;

use super::agent::install;
use crate::cli::{
    args::{BackupCommand, BackupRestoreArgs, BackupSaveArgs, Globals},
    errors::CliError,
    files::{self, ScratchFile},
    output::{
        log::Log,
        prompt::{confirm, must_ask},
    },
    session::{output_of, print_result},
};
use arctic_cluster::license::{LicenseDocument, RENEWAL_COMMAND, State, TrustRoots};
use arctic_core::model::{UnixTime, shell_word, with_causes};
use arctic_host::env::{Clock, SystemClock};
use arctic_node::backup::{self, BackupSummary, HostBackup, HostBackupError, RestoreOutcome};
use arctic_store::{Backup, BackupError, HostFiles};
use serde_json::{Value, json};
use std::{
    env, fs, io,
    path::{Path, PathBuf},
};

pub(crate) fn run(globals: &Globals, command: &BackupCommand) -> Result<(), CliError> {
    match command {
        BackupCommand::Save(args) => save(globals, args),
        BackupCommand::Inspect { file } => inspect(globals, file),
        BackupCommand::Restore(args) => restore(globals, args),
    }
}

fn save(globals: &Globals, args: &BackupSaveArgs) -> Result<(), CliError> {
    let (view, log) = output_of(globals)?;
    let time = now().to_string().replace([':', '-'], "");
    let file = args.file.clone().unwrap_or_else(|| PathBuf::from(format!("arctic-{time}.backup")));
    let data_dir = data_dir(args.data_dir.as_ref())?;
    if globals.dry_run {
        return print_result(&view, &format!("{} would be written", name_of(&file, "stdout")), json!({ "file": file }));
    }
    files::refuse_terminal(&file, "a backup, which contains secret keys,")?;
    let host_files = operator::files_to_save(args.data_dir.is_none(), &log)?;
    let saved = match files::is_stdio(&file) {
        true => save_to_stdout(&data_dir, &host_files)?,
        false => backup::save_with(&data_dir, &host_files, now(), &file).map_err(failed)?,
    };
    let text = contents(&name_of(&file, "The backup"), &saved);
    match files::is_stdio(&file) {
        true => log.hint(&text),
        false => print_result(&view, &text, object(&file, &saved, saved.license.as_ref()))?,
    }
    if host_files.license_key.is_some() && saved.files().license_key.is_none() {
        log.warn("your license.key is not in the backup, because this host's license was not signed with it");
    }
    log.hint(
        "Protect the backup as carefully as the host itself: it contains the private key that identifies the \
         host to the cluster",
    );
    Ok(())
}

fn save_to_stdout(data_dir: &Path, host_files: &HostFiles) -> Result<HostBackup, CliError> {
    let cannot = |e| io_failed("cannot write the backup to stdout", &e);
    let scratch = ScratchFile::new(&env::temp_dir()).map_err(|e| io_failed("cannot create a temporary file", &e))?;
    let saved = backup::save_with(data_dir, host_files, now(), &scratch.path()).map_err(failed)?;
    let content = fs::File::open(scratch.path()).map_err(cannot)?;
    // Remove the temporary file before copying, because the copy may be interrupted while it waits for a slow reader.
    drop(scratch);
    files::copy_to_stdout(content).map_err(cannot)?;
    Ok(saved)
}

fn open(file: &Path) -> Result<HostBackup, CliError> {
    if !files::is_stdio(file) {
        return backup::open(file).map_err(failed);
    }
    let scratch = ScratchFile::from_stdin(&env::temp_dir(), Backup::MAGIC, 0o600);
    let scratch = scratch.map_err(|e| io_failed("cannot read the backup from stdin", &e))?;
    backup::open(&scratch.path()).map_err(|e| {
        let error = failed(e);
        CliError { text: error.text.replace(&*scratch.path().to_string_lossy(), "stdin"), ..error }
    })
}

fn inspect(globals: &Globals, file: &Path) -> Result<(), CliError> {
    let (view, log) = output_of(globals)?;
    let found = open(file)?;
    let license = found.license.as_ref();
    print_result(&view, &contents(&name_of(file, "The backup"), &found), object(file, &found, license))?;
    warn_of_license(&log, &globals.trust_roots, license);
    Ok(())
}

fn restore(globals: &Globals, args: &BackupRestoreArgs) -> Result<(), CliError> {
    let (view, log) = output_of(globals)?;
    let (data_dir, roots) = (data_dir(args.data_dir.as_ref())?, globals.trust_roots.clone());
    let found = open(&args.file)?;
    let host = described(&found.summary);
    let preview = || found.newer_license(&data_dir, &roots);
    if globals.dry_run {
        let newer = preview();
        let license = newer.as_ref().or(found.license.as_ref());
        let text = format!("This host would be restored as {host}{}", license_lines(&found, newer.as_ref()));
        print_result(&view, &text, object(&args.file, &found, license))?;
        warn_of_license(&log, &globals.trust_roots, license);
        return Ok(());
    }
    if must_ask(globals)? {
        warn_of_license(&log, &globals.trust_roots, preview().as_ref().or(found.license.as_ref()));
        confirm(&format!("Restore this host as {host}?"), &[])?;
    }
    let login = operator::Login::prepare(globals, &found, now(), &log)?;
    let mut kept = None;
    let restored = install::while_stopped(|| {
        let outcome = backup::restore_from(&found, &data_dir, &roots, args.allow_changes).map_err(failed)?;
        kept.clone_from(&outcome.kept);
        // Restore the operator's files before the agent starts, so that they exist even if the start fails.
        let license = outcome.newer_license.as_ref().or(found.license.as_ref());
        operator::restore_files(&found, license, login, &log).map_err(|e| e.with_fact("restored", &host))?;
        Ok(outcome)
    });
    let RestoreOutcome { kept, newer_license, is_behind } = restored.map_err(|e| match &kept {
        Some(kept) => e.with_fact("kept", kept.display().to_string()),
        None => e,
    })?;
    let license = newer_license.as_ref().or(found.license.as_ref());
    let mut result = object(&args.file, &found, license);
    result["kept"] = json!(kept);
    result["kept_newer_license"] = json!(newer_license.is_some());
    result["behind"] = json!(is_behind);
    print_result(
        &view,
        &format!("This host was restored as {host}{}", license_lines(&found, newer_license.as_ref())),
        result,
    )?;
    warn_of_license(&log, &globals.trust_roots, license);
    operator::warn_of_settings(&found, &log);
    if let Some(kept) = kept {
        log.hint(&format!("The previous data of this host was moved to {}", shell_word(&kept.display().to_string())));
    }
    log.hint("Invitations do not come back, and neither do the uplinks and webhooks that only this host got after the backup");
    if is_behind {
        log.hint(
            "The agent rejects changes to its services until it has synced with another peer; see `arctic status`",
        );
    }
    log.hint(
        "Make sure that the original host no longer runs its agent. Peers reject one of two agents that have the \
         same identity",
    );
    Ok(())
}

fn now() -> UnixTime {
    UnixTime::from_secs(SystemClock::new().unix().as_secs())
}

/// Returns the directory given with `--data-dir`, or else the data directory of the installed agent.
fn data_dir(named: Option<&PathBuf>) -> Result<PathBuf, CliError> {
    named.cloned().map_or_else(|| install::settings_in_force().map(|config| config.data_dir), Ok)
}

fn name_of(file: &Path, of_stdio: &str) -> String {
    if files::is_stdio(file) { of_stdio.to_owned() } else { file.display().to_string() }
}

fn contents(name: &str, found: &HostBackup) -> String {
    format!("{name} contains {}{}", described(&found.summary), license_lines(found, None))
}

fn described(found: &BackupSummary) -> String {
    let name = if found.name.is_empty() { found.peer_id.to_string() } else { found.name.clone() };
    let of = match found.cluster_id {
        Some(id) => format!("of cluster {id} with {} peers and {} services", found.peers, found.services),
        None => "without a cluster".to_owned(),
    };
    format!("{name} {of}, saved at {}", found.saved_at)
}

/// Describes the license that a host will have after a backup is restored on it. Each line is preceded by a line break.
fn license_lines(found: &HostBackup, newer: Option<&LicenseDocument>) -> String {
    let Some(license) = newer.or(found.license.as_ref()) else { return String::new() };
    let (id, state, expires_at) = (license.license_id(), license.state_at(now()), license.expires_at());
    let mut text = format!("\nLicense {id}: {state}, expires {expires_at}");
    if newer.is_some() {
        text.push_str("\nThe host keeps its current license, because the one in the backup is older");
    }
    if license.is_self_made() {
        text.push_str(match found.files().license_key {
            Some(_) => "\nThe backup contains license.key, which is needed to renew the license",
            None => "\nThe backup does not contain license.key: only the host that created the license has that key",
        });
    }
    text
}

/// Warns if an agent restored with a backup's license would not start, would reject changes or would carry no traffic.
fn warn_of_license(log: &Log, roots: &TrustRoots, license: Option<&LicenseDocument>) {
    let Some(license) = license else { return };
    if let Err(e) = license.verify(roots) {
        return log
            .warn(&format!("this build of the agent cannot start with the license in this backup: {}", e.reason()));
    }
    let effect = match license.state_at(now()) {
        State::ReadOnly => "the agent rejects changes",
        State::Suspended => "the agent carries no traffic",
        State::Valid | State::Warning | State::GracePeriod => return,
    };
    log.warn(&format!("the license has expired, so {effect} until you install a valid license: {RENEWAL_COMMAND}"));
}

fn object(file: &Path, found: &HostBackup, license: Option<&LicenseDocument>) -> Value {
    let license = license.map(|license| {
        json!({
            "license_id": license.license_id(),
            "customer_id": license.customer_id(),
            "state": license.state_at(now()),
            "expires_at": license.expires_at(),
        })
    });
    let summary = &found.summary;
    json!({
        "file": file,
        "saved_at": summary.saved_at,
        "peer_id": summary.peer_id,
        "name": summary.name,
        "cluster_id": summary.cluster_id,
        "peers": summary.peers,
        "services": summary.services,
        "license": license,
        "has_license_key": found.files().license_key.is_some(),
    })
}

fn io_failed(what: &str, e: &io::Error) -> CliError {
    CliError::invalid_file(format!("{what}: {e}"))
}

fn failed(e: HostBackupError) -> CliError {
    let text = with_causes(&e);
    match e {
        HostBackupError::DataDir(_) => {
            CliError::conflict(text).with_hint("stop the agent, restore the backup, and start the agent again")
        }
        HostBackupError::Nothing(_) => CliError::not_found(text).with_hint("pass the agent's DATA_DIR with --data-dir"),
        HostBackupError::Backup(BackupError::Unreadable { .. }) => CliError::invalid_file(text)
            .with_hint("pass a file that `arctic backup save` wrote, and run this command as the file's owner"),
        _ => CliError::invalid_file(text),
    }
}
