//! The compose commands that work without an agent: `init`, `fmt`, `validate`, `schema` and `graph`.

use super::{
    load::{self, load, name_of},
    survey,
};
use crate::cli::{
    args::{EnvArg, Format, Globals},
    errors::{CliError, Exit},
    files, output,
    session::{self, CliSession, print},
};
use arctic_compose::{Rules, SCHEMA_LINE};
use arctic_core::model::shell_word;
use serde_json::json;
use std::{fs, io, path::Path};

const STARTER: &str = "\
# The peers and services of one cluster. Check this file with `arctic compose validate`, preview the changes with
# `arctic compose diff`, and apply them with `arctic compose apply`. Anything that is not listed here is kept.

version: v1

# The license used to bootstrap new peers. The path is relative to this file.
# license: license.json

peers:
  # Each endpoint must be reachable from this machine and from the other peers. The default port is 8080.
  # To add a branch that cannot change the cluster, invite it with `arctic peers invite --restricted`.
  - name: syd
    endpoints: [\"203.0.113.10:8080\"]
    # Each site offers its networks and accepts those of the others. These services use the transport auto.
    advertise: [10.1.0.0/16]
    accept_routes: true
    # The site's servers see the real addresses of their clients.
    keep_addresses: true
  - name: fra
    endpoints: [\"198.51.100.7:8080\"]
    advertise: [10.2.0.0/16]
    accept_routes: true
    keep_addresses: true

# A service carries traffic that no offer covers.
services:
  - name: syd-to-fra
    source_peer: syd
    target_peer: fra
    transport_type: auto
    routes:
      - { dest_cidr: 192.168.100.0/24 }
";

/// Writes a compose file that describes the current cluster, or an example file if no agent responds.
pub(crate) async fn init(globals: &Globals, path: &Path, force: bool) -> Result<(), CliError> {
    let to_stdout = path.as_os_str() == "-";
    if !to_stdout && !force && path.exists() {
        let text = format!("{} already exists", path.display());
        return Err(CliError::new(Exit::General, "ALREADY_EXISTS", text).with_hint("pass --force to overwrite it"));
    }
    let text = match live_text(globals).await? {
        Some(text) => text,
        None => {
            let text = format!("{SCHEMA_LINE}\n{STARTER}");
            arctic_compose::parse(&text).map_or(text, |document| arctic_compose::format(&document))
        }
    };
    if to_stdout {
        return session::print_text(globals, &text);
    }
    files::replace(path, &text).map_err(|e| cannot_write(path, &e))?;
    let written = path.display().to_string();
    session::say(globals, &format!("Wrote {written}"), json!({ "file": written }))
}

async fn live_text(globals: &Globals) -> Result<Option<String>, CliError> {
    let Ok(session) = CliSession::open(globals).await else { return Ok(None) };
    if session.cluster.is_none() && globals.url.is_none() {
        return Ok(None);
    }
    match survey::of_session(&session).await {
        Ok(live) => {
            let comments = [
                SCHEMA_LINE.to_owned(),
                "# This is the current state of the cluster. Applying this file unedited changes nothing.".to_owned(),
            ];
            Ok(Some(arctic_compose::export(&live, &comments, false).text))
        }
        Err(e) if e.exit == Exit::Unreachable => {
            session.log.warn(&format!("{}; writing an example file instead", e.text));
            Ok(None)
        }
        Err(e) => Err(e),
    }
}

pub(crate) fn cannot_write(path: &Path, e: &io::Error) -> CliError {
    CliError::internal(format!("cannot write {}", path.display())).with_fact("reason", e.to_string())
}

pub(crate) fn fmt(globals: &Globals, path: &Path, write: bool, check: bool) -> Result<(), CliError> {
    let text = load::read_text(path)?;
    let document = load::document(globals, path, &text)?;
    let formatted = arctic_compose::format(&document);
    if check {
        return match formatted == text {
            true if globals.json => session::print_text(globals, &formatted),
            true => Ok(()),
            false => Err(CliError::new(Exit::General, "NOT_CANONICAL", format!("{} is not formatted", name_of(path)))
                .with_hint(format!("arctic compose fmt {} --write", shell_word(&path.to_string_lossy())))),
        };
    }
    let to_file = write && path.as_os_str() != "-";
    if to_file && formatted != text {
        files::replace(path, &formatted).map_err(|e| cannot_write(path, &e))?;
    }
    if to_file && !globals.json { Ok(()) } else { session::print_text(globals, &formatted) }
}

pub(crate) fn validate(globals: &Globals, path: &Path, strict: bool, env: &EnvArg) -> Result<(), CliError> {
    let (view, log) = session::output_of(globals)?;
    let name = name_of(path);
    if !view.is_structured() {
        print(&format!("Validating {name}...\n"));
    }
    let loaded = load(globals, path, env, Rules::Full)?;
    if let Some(license) = &loaded.file.license {
        let place = loaded.directory.join(license);
        if fs::metadata(&place).is_err() {
            let error = CliError::invalid_file(format!("the license file {} does not exist", place.display()));
            return Err(error.with_hint("the license path is relative to the directory of the compose file"));
        }
        match load::read_license(&place) {
            // An expired license is only a warning, because peers that are already bootstrapped do not need this file.
            Err(e) if e.code == load::LICENSE_EXPIRED => log.warn(&format!("{}: {}", place.display(), e.text)),
            read => drop(read?),
        }
    }
    if strict && !loaded.warnings.is_empty() {
        return Err(load::invalid(globals, &name, &loaded.text, &loaded.warnings));
    }
    load::show_findings(globals, &name, &loaded.text, &loaded.warnings);
    let (peers, services) = (loaded.file.peers.len(), loaded.file.services.len());
    let routes: usize = loaded.file.services.iter().map(|s| s.routes.len()).sum();
    let text = format!("OK - {peers} peers, {services} services, {routes} routes");
    let object = json!({"file": name, "valid": true, "peers": peers, "services": services, "routes": routes,
        "warnings": loaded.warnings});
    session::print_result(&view, &text, object)
}

/// Prints the JSON Schema of a compose file. The output is JSON regardless of `--output`.
pub(crate) fn schema() -> Result<(), CliError> {
    print(&output::pretty(&arctic_compose::schema()));
    Ok(())
}

pub(crate) fn graph(globals: &Globals, path: &Path, env: &EnvArg) -> Result<(), CliError> {
    let file = load(globals, path, env, Rules::Full)?.file;
    let (language, text) = match globals.output {
        Some(Format::Dot) => ("dot", arctic_compose::dot(&file)),
        _ => ("mermaid", arctic_compose::mermaid(&file)),
    };
    if matches!(globals.output, Some(Format::Dot | Format::Mermaid)) && !globals.json {
        print(&text);
        return Ok(());
    }
    session::print_document(&session::output_of(globals)?.0, &text, json!({ "format": language, "graph": text }))
}
