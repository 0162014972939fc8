//! `arctic license status|show|update|create` (api.md §8).

pub(super) mod self_signed;

use super::bootstrap::read_license;
use crate::cli::{
    args::{Globals, LicenseCommand, LicenseUpdateArgs},
    client::{ApiRequest, Received, trust::AGENT_RESTRICTED},
    errors::CliError,
    names::sort_by_name,
    output::{self, Column, Noun, cell_plain},
    session::{CliSession, given},
};
use arctic_api_types::responses::{Identity, LicenseState, Peer, Usage};
use serde_json::{Value, json, value::RawValue};

/// The errors which mean that the agent has rejected the credential, or that the CLI has withheld it.
const NO_CREDENTIAL: [&str; 4] = ["UNAUTHORIZED", "AGENT_KEY_MISMATCH", "TLS_UNAVAILABLE", AGENT_RESTRICTED];

const DOCUMENT: Noun = Noun {
    keys: &[
        "license_id",
        "customer_id",
        "customer_name",
        "issued_at",
        "expires_at",
        "max_nodes",
        "max_services",
        "features",
        "key_id",
        "signature",
    ],
    columns: &[],
};

/// The table that `license update --all` prints, with one row per peer.
const UPDATED: Noun = Noun {
    keys: &["id", "name", "updated", "license_id", "state", "expires_at", "error", "code"],
    columns: &[
        Column::new("ID", "id", cell_plain),
        Column::new("NAME", "name", cell_plain),
        Column::new("UPDATED", "updated", cell_plain),
        Column::new("STATE", "state", cell_plain),
        Column::new("EXPIRES", "expires_at", cell_plain),
        Column::new("ERROR", "error", cell_plain),
    ],
};

pub(crate) async fn run(globals: &Globals, command: &LicenseCommand) -> Result<(), CliError> {
    match command {
        LicenseCommand::Update(args) => return update(globals, args).await,
        LicenseCommand::Create(args) => return self_signed::run(globals, args),
        LicenseCommand::Status | LicenseCommand::Show => {}
    }
    let mut session = CliSession::open(globals).await?;
    if matches!(command, LicenseCommand::Status) {
        session.client.without_license_warning();
    }
    match (command, session.send::<Received<LicenseState>>(ApiRequest::get("/v1/license")).await) {
        (LicenseCommand::Show, response) => session.print_one(&DOCUMENT, response?.body.license),
        (_, Ok(response)) => {
            session.log.warn_all(&response.warnings);
            session.print_result(&status_text(&response), response.json)
        }
        (_, Err(e)) if NO_CREDENTIAL.contains(&e.code.as_str()) && given(&globals.url).is_some() => {
            // The identity is public and needs no pin, unless it is proxied, which takes the credential.
            if given(&globals.peer).is_none() {
                session.client.trust.config.clusters.clear();
            }
            public_status(&session, &e).await
        }
        (_, Err(e)) => Err(e),
    }
}

async fn update(globals: &Globals, args: &LicenseUpdateArgs) -> Result<(), CliError> {
    let file = args.license_file.as_deref().ok_or_else(|| CliError::missing("--license-file"))?;
    if args.all && given(&globals.peer).is_some() {
        return Err(CliError::usage("--all updates every peer, so it cannot be combined with --peer"));
    }
    let license = read_license(file)?;
    let mut session = CliSession::open(globals).await?;
    session.client.without_license_warning();
    let response = put(&session, &license).await?;
    if args.all {
        return update_others(&mut session, &license, response).await;
    }
    session.log.warn_all(&response.warnings);
    let (id, LicenseState { state, expires_at, .. }) = (output::plain(&response.license["license_id"]), &response.body);
    let verb = if session.writing.dry_run { "would be installed" } else { "installed" };
    session.print_result(&format!("License {id} {verb}: {state}, expires {expires_at}"), response.json)
}

/// Uploads the license byte for byte, because serializing it again could invalidate its signature.
pub(super) async fn put(session: &CliSession, license: &RawValue) -> Result<Received<LicenseState>, CliError> {
    session.write(ApiRequest::put("/v1/license", &license.get())).await
}

/// Installs a new license on all other peers via the connected agent, which has already accepted it.
async fn update_others(
    session: &mut CliSession,
    license: &RawValue,
    local: Received<LicenseState>,
) -> Result<(), CliError> {
    let mut peers =
        session.peers().await.map_err(|e| e.with_fact("license", "updated only on the agent you are connected to"))?;
    // Skip peers that are not trusted yet. They have no record, and therefore no `self_name`.
    peers.retain(|p| p.self_name.is_some());
    sort_by_name(&mut peers);
    let (mut rows, mut failures) = (Vec::with_capacity(peers.len()), Vec::new());
    for peer in &peers {
        let result = if peer.is_local { Ok(local.clone()) } else { put_on(session, peer, license).await };
        rows.push(row_of(peer, &result));
        failures.extend(result.err().map(|e| (peer.name.clone(), e)));
    }
    session.client.target = None;
    let updated = rows.len() - failures.len();
    session.print_list(&UPDATED, rows, "")?;
    match failures.first() {
        None => Ok(()),
        Some((_, first)) => {
            let text = format!("the license was updated on only {updated} of {} peers", peers.len());
            let error = CliError::new(first.exit, &first.code, text);
            let error = failures.iter().fold(error, |error, (name, e)| error.with_fact(name, e.text.clone()));
            Err(error.with_hint("fix these errors and run the command again, or run it on the hosts of these peers"))
        }
    }
}

async fn put_on(session: &mut CliSession, peer: &Peer, license: &RawValue) -> Result<Received<LicenseState>, CliError> {
    session.client.target =
        Some(peer.id.parse().map_err(|e: arctic_core::model::IdError| CliError::usage(e.to_string()))?);
    put(session, license).await
}

fn row_of(peer: &Peer, result: &Result<Received<LicenseState>, CliError>) -> Value {
    let mut row = json!({ "id": peer.id, "name": peer.name, "updated": result.is_ok() });
    match result {
        Ok(response) => {
            row["license_id"] = response.license["license_id"].clone();
            row["state"] = json!(response.state);
            row["expires_at"] = json!(response.expires_at);
        }
        Err(e) => {
            row["error"] = json!(e.text);
            row["code"] = json!(e.code);
        }
    }
    row
}

fn status_text(response: &LicenseState) -> String {
    let license = &response.license;
    let used = |usage: &Usage| format!("{} of {}", usage.used, usage.max);
    let clock = if response.clock_suspect { "not trusted, because it jumped ahead" } else { "trusted" };
    output::labelled([
        ("License ID", output::plain(&license["license_id"])),
        ("Customer ID", output::plain(&license["customer_id"])),
        ("State", response.state.clone()),
        ("Since", response.state_since.clone()),
        ("Expires", response.expires_at.clone()),
        ("Days left", response.days_left.to_string()),
        ("Peers", used(&response.nodes)),
        ("Services", used(&response.services)),
        ("Features", response.features.join(" ")),
        ("Clock", clock.to_owned()),
    ])
}

/// Prints the license id and the cluster id, which an agent reveals even without a credential (cli.md §5). An operator
/// can compare these ids to see whether two agents have different licenses.
async fn public_status(session: &CliSession, cause: &CliError) -> Result<(), CliError> {
    let Identity { license_id, cluster_id, .. } = session.identity().await?;
    session.log.warn("you have no credential for this agent, so its license state is unknown");
    if cause.code != "UNAUTHORIZED" {
        session.log.hint(&format!("No credential was sent: {}", cause.text));
    }
    let object = json!({ "license_id": license_id, "cluster_id": cluster_id, "state": "unknown" });
    let text =
        output::labelled([("License ID", license_id), ("Cluster ID", cluster_id), ("State", "unknown".to_owned())]);
    session.print_result(&text, object)
}
