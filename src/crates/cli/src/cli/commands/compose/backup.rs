//! `compose export`, the backup that is saved before each apply, and `compose history` (compose.md §5).

use super::{offline::cannot_write, survey, uplinks};
use crate::cli::{
    args::Globals,
    errors::CliError,
    files,
    output::{Column, Noun, cell_plain, cell_time},
    session::{self, CliSession, print_list},
};
use arctic_compose::{ClusterFile, Live, PolicyEdit, Rules, SCHEMA_LINE};
use arctic_core::model::OrderBy;
use arctic_host::env::{Clock, SystemClock};
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
};

const RETENTION_DEFAULT: u64 = 5;

const BACKUP: Noun = Noun {
    keys: &["number", "time", "peers", "services", "change", "file"],
    columns: &[
        Column::new("N", "number", cell_plain),
        Column::new("TIME", "time", cell_time),
        Column::new("PEERS", "peers", cell_plain),
        Column::new("SERVICES", "services", cell_plain),
        Column::new("BEFORE", "change", cell_plain),
        Column::wide("FILE", "file", cell_plain),
    ],
};

pub(crate) async fn export(globals: &Globals, file: Option<&Path>) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let mut live = survey::of_session(&session).await?;
    survey::all_views(&session, &mut live).await;
    for id in Vec::from_iter(live.peers.iter().filter(|peer| peer.views.contains_key(&peer.id)).map(|peer| peer.id)) {
        if let Err(e) = uplinks::read(&session, &mut live, id).await {
            session.log.debug(&format!("cannot read the uplinks of {id}: {}", e.text));
        }
    }
    let export = arctic_compose::export(&live, &[SCHEMA_LINE.to_owned()], false);
    session.log.warn_all(&export.warnings);
    match file.filter(|path| path.as_os_str() != "-") {
        Some(path) => {
            files::replace(path, &export.text).map_err(|e| cannot_write(path, &e))?;
            let written = path.display().to_string();
            session.print_result(&format!("Wrote {written}"), json!({ "file": written }))
        }
        None => crate::cli::session::print_document(&session.view, &export.text, json!({ "file": export.text })),
    }
}

/// Marks a backup in which a missing setting of a site means that it had its default. Earlier releases left some out.
pub(crate) const WITH_SITES: &str = "# This backup includes the sites and the policy of the cluster.";
const BEFORE: &str = "# Before: ";
/// Begins a line that says what the run after a backup has done to the cluster's policy. The last such line counts.
const POLICY_AFTER: &str = "# Policy after the change: ";
const UNCHANGED: &str = "unchanged";

/// Saves the cluster's current state as a backup before compose changes it, and deletes the oldest backups beyond the
/// retention limit, except for `in_use` and the later ones, which a rollback to it reads.
pub(crate) fn save(
    session: &CliSession,
    cluster_id: &str,
    live: &Live,
    change: &str,
    in_use: Option<&Path>,
) -> Result<PathBuf, CliError> {
    let dir = directory(cluster_id)?;
    let now = SystemClock::new().unix().to_string();
    let comment = format!("# State of {cluster_id} at {now}, before a change.");
    let path = dir.join(format!("{}.yaml", now.replace([':', '-'], "")));
    let change: String = change.chars().filter(|c| !c.is_control()).collect();
    let text = arctic_compose::export(live, &[comment, format!("{BEFORE}{change}"), WITH_SITES.to_owned()], true).text;
    let text = format!("{text}\n{POLICY_AFTER}{UNCHANGED}\n");
    files::write_private(&path, &text).map_err(|e| {
        cannot_write(&path, &e).with_hint("the cluster was not changed, because this backup must be saved first")
    })?;
    let retention = session.config.preferences.as_ref().and_then(|p| p.backup_retention).unwrap_or(RETENTION_DEFAULT);
    let all = backups(&dir);
    let needed = in_use.and_then(|path| place_in(&all, path)).map_or(1, |place| place + 1);
    for old in all.into_iter().skip(usize::try_from(retention).unwrap_or(usize::MAX).max(needed)) {
        if let Err(e) = fs::remove_file(&old) {
            session.log.debug(&format!("cannot delete the old backup {}: {e}", old.display()));
        }
    }
    Ok(path)
}

fn place_in(backups: &[PathBuf], path: &Path) -> Option<usize> {
    let wanted = fs::canonicalize(path).ok()?;
    backups.iter().position(|backup| fs::canonicalize(backup).is_ok_and(|backup| backup == wanted))
}

/// Notes in a backup which policy the run has written, or with `None` that it has written none.
pub(crate) fn note_policy(path: &Path, after: Option<Option<Vec<String>>>) -> Result<(), CliError> {
    // YAML does not allow every character in a comment.
    let escaped = |unit: u16| match u8::try_from(unit) {
        Ok(byte @ ..0x7f) => char::from(byte).to_string(),
        _ => format!("\\u{unit:04x}"),
    };
    let after =
        after.map_or(UNCHANGED.to_owned(), |rules| json!(rules).to_string().encode_utf16().map(escaped).collect());
    let text = fs::read_to_string(path).map_err(|e| cannot_write(path, &e))?;
    files::write_private(path, &format!("{text}{POLICY_AFTER}{after}\n")).map_err(|e| cannot_write(path, &e))
}

/// Returns the edits of the cluster's policy that this workstation has made since it saved the backup `path`, whose
/// content is `text`. The newest comes first.
pub(crate) fn policy_edits_since(cluster_id: &str, path: &Path, text: &str) -> Result<Vec<PolicyEdit>, CliError> {
    let mut later = backups(&directory(cluster_id)?);
    later.truncate(place_in(&later, path).unwrap_or(0));
    let mut edits = vec![];
    let unreadable = |path: &Path| {
        let text =
            format!("cannot tell how the policy was changed, because the backup {} cannot be read", path.display());
        CliError::invalid_file(text).with_hint("repair or delete that file")
    };
    for path in &later {
        let text = fs::read_to_string(path).map_err(|_| unreadable(path))?;
        edits.extend(policy_edit(&text).ok_or_else(|| unreadable(path))?);
    }
    edits.extend(policy_edit(text).ok_or_else(|| unreadable(path))?);
    Ok(edits)
}

/// Returns the edit that followed a backup, if there was one. Returns `None` if the backup is damaged.
fn policy_edit(text: &str) -> Option<Option<PolicyEdit>> {
    let after = text.lines().rev().find_map(|line| line.strip_prefix(POLICY_AFTER));
    // A backup of an earlier release lists only the first changes of its run, in which the policy precedes sites and
    // services. So the policy is unchanged if the list lacks it, and is complete or has reached a site or a service.
    let is_ruled_out = |brief: &str| {
        !brief.contains(" policy cluster")
            && (!brief.ends_with(" more") || brief.contains(" site ") || brief.contains(" service "))
    };
    if after.map_or_else(|| change_after(text).is_some_and(is_ruled_out), |after| after == UNCHANGED) {
        return Some(None);
    }
    let variable = |name: &str| std::env::var(name).ok();
    let before = arctic_compose::read(&arctic_compose::parse(text).ok()?, Rules::Backup, &variable).ok()?.0.policy;
    Some(match after {
        Some(after) => Some(PolicyEdit::Known { before, after: serde_json::from_str(after).ok()? }),
        None if before.is_none() && !text.lines().any(|line| line == WITH_SITES) => None,
        None => Some(PolicyEdit::Unknown { before }),
    })
}

fn change_after(text: &str) -> Option<&str> {
    text.lines().take_while(|line| line.starts_with('#')).find_map(|line| line.strip_prefix(BEFORE))
}

fn directory(cluster_id: &str) -> Result<PathBuf, CliError> {
    let nowhere = || CliError::internal("cannot locate the backup directory: set HOME or XDG_STATE_HOME");
    Ok(files::state_dir().ok_or_else(nowhere)?.join("backups").join(cluster_id))
}

/// Lists the backup files in `dir`, newest first.
fn backups(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|e| e.path());
    let mut found: Vec<PathBuf> = entries.filter(|p| p.extension().is_some_and(|e| e == "yaml")).collect();
    // Timestamps have a variable number of decimals. Removing the `Z` makes `…01Z` sort before `…01.5Z`.
    found.order_by_key(|path| path.file_stem().map(|stem| stem.to_string_lossy().trim_end_matches('Z').to_owned()));
    found.reverse();
    found
}

fn current_directory(globals: &Globals) -> Result<PathBuf, CliError> {
    let session = CliSession::without_agent(globals)?;
    let key = session.config.choose_cluster(session::given(&globals.cluster))?;
    let entry = &session.config.clusters[key];
    directory(if entry.cluster_id.is_empty() { key } else { &entry.cluster_id })
}

pub(crate) fn history(globals: &Globals) -> Result<(), CliError> {
    let (view, log) = session::output_of(globals)?;
    let found = backups(&current_directory(globals)?);
    let rows: Vec<Value> = found.iter().enumerate().map(|(i, path)| row(i + 1, path)).collect();
    print_list(&view, log, &BACKUP, rows, "No backups yet. `arctic compose apply` saves one before each change.")
}

fn row(number: usize, path: &Path) -> Value {
    let text = fs::read_to_string(path).unwrap_or_default();
    let read = arctic_compose::parse(&text).ok().and_then(|d| arctic_compose::read(&d, Rules::Backup, &|_| None).ok());
    let count = |of: fn(&ClusterFile) -> usize| read.as_ref().map(|(file, _)| of(file));
    json!({
        "number": number,
        "time": text.lines().next().and_then(|l| l.split(" at ").nth(1)).map(|l| l.trim_end_matches(", before a change.")),
        "peers": count(|f| f.peers.len()),
        "services": count(|f| f.services.len()),
        "change": change_after(&text),
        "file": path.display().to_string(),
    })
}

/// Returns the path of the backup that `wanted` names, either by its number (1 is the newest, and the default) or by
/// its file name.
pub(crate) fn choose(globals: &Globals, wanted: Option<&str>) -> Result<PathBuf, CliError> {
    let wanted = wanted.unwrap_or("1");
    let Ok(number) = wanted.parse::<usize>() else { return Ok(PathBuf::from(wanted)) };
    let found = backups(&current_directory(globals)?);
    number.checked_sub(1).and_then(|i| found.get(i).cloned()).ok_or_else(|| {
        let text = format!("there is no backup number {number}");
        CliError::not_found(text).with_hint("arctic compose history")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_says_what_its_run_did_to_the_policy() {
        let (dir, rules) = (tempfile::tempdir().unwrap(), |rule: &str| Some(vec![rule.to_owned()]));
        let old = |brief: &str| {
            format!(
                "{BEFORE}compose apply f: {brief}\n{WITH_SITES}\nversion: v1\npeers: [{{ name: a, endpoints: [h] }}]\npolicy: [allow]\n"
            )
        };
        assert_eq!(policy_edit(&old("~ service a")), Some(None));
        for brief in ["~ policy cluster", "+ peer a, + peer b, + peer c and 1 more"] {
            assert_eq!(policy_edit(&old(brief)), Some(Some(PolicyEdit::Unknown { before: rules("allow") })));
        }
        let (path, after) = (dir.path().join("backup.yaml"), rules("deny from \"ü\u{feff}\u{1f600}\""));
        fs::write(&path, old("~ policy cluster")).unwrap();
        let read = || policy_edit(&fs::read_to_string(&path).unwrap());
        note_policy(&path, Some(after.clone())).unwrap();
        assert_eq!(read(), Some(Some(PolicyEdit::Known { before: rules("allow"), after })));
        note_policy(&path, None).unwrap();
        assert_eq!(read(), Some(None));
    }

    #[test]
    fn sorts_backups_newest_first_even_within_one_second() {
        let dir = tempfile::tempdir().unwrap();
        let names = ["20260101T000000Z", "20260101T000000.5Z", "20260101T000000.51Z", "20260101T000001Z"];
        names.iter().for_each(|name| fs::write(dir.path().join(format!("{name}.yaml")), "").unwrap());
        let found: Vec<String> =
            backups(dir.path()).iter().map(|p| p.file_stem().unwrap().to_string_lossy().into_owned()).collect();
        assert_eq!(found, names.into_iter().rev().collect::<Vec<_>>());
    }
}
