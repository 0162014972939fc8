//! `arctic config …`: shows and edits the config file (cli.md §4).

use super::fields::CONFIG;
use crate::cli::{
    args::{ColorWhen, ConfigCommand, Globals},
    client::ApiRequest,
    config::{self, ClusterEntry, Config, peer_entry},
    errors::{CliError, Exit},
    output::{
        self, Column, Noun, cell_plain,
        prompt::{confirm, must_ask},
    },
    session::{CliSession, agent_address, given, output_of, print_list, say},
};
use arctic_api_types::responses::Identity;
use arctic_compose::text_scalar;
use arctic_core::model::{Endpoint, PeerId, looks_like_id, shell_word};
use arctic_core::model::{parse_bool, plain_word};
use serde_json::json;

const MASK: &str = "***";

const CLUSTER: Noun = Noun {
    keys: &["id", "name", "current", "customer_id", "client_id", "peers"],
    columns: &[
        Column::new("ID", "id", cell_plain),
        Column::new("NAME", "name", cell_plain),
        Column::new("CURRENT", "current", cell_plain),
        Column::new("PEERS", "peers", cell_plain),
        Column::wide("CUSTOMER", "customer_id", cell_plain),
        Column::wide("CLIENT-ID", "client_id", cell_plain),
    ],
};

const SETTING: Noun = Noun {
    keys: &["setting", "value", "origin"],
    columns: &[
        Column::new("SETTING", "setting", cell_plain),
        Column::new("VALUE", "value", cell_plain),
        Column::new("ORIGIN", "origin", cell_plain),
    ],
};

pub(crate) async fn run(globals: &Globals, command: &ConfigCommand) -> Result<(), CliError> {
    let changes = !matches!(command, ConfigCommand::View { .. } | ConfigCommand::Path | ConfigCommand::List);
    if globals.dry_run && changes {
        return Err(CliError::usage(
            "--dry-run is not supported for changes to the config file, only for changes to the cluster",
        ));
    }
    match command {
        ConfigCommand::View { show_origin: true } => origins(globals),
        ConfigCommand::View { show_origin: false } => view(globals),
        ConfigCommand::Path => {
            let path = config::path_or_default(globals.config.as_ref())?.display().to_string();
            say(globals, &path, json!({ "path": path }))
        }
        ConfigCommand::List => list(globals),
        ConfigCommand::UseCluster { cluster } => use_cluster(globals, cluster),
        ConfigCommand::RenameCluster { cluster, name } => rename_cluster(globals, cluster, name),
        ConfigCommand::DeleteCluster { cluster } => delete_cluster(globals, cluster),
        ConfigCommand::AddPeer { endpoints, name } => add_peer(globals, endpoints, name.as_deref()).await,
        ConfigCommand::DeletePeer(argument) => delete_peer(globals, &argument.peer),
        ConfigCommand::Set { key, value } => set(globals, key, value),
    }
}

fn view(globals: &Globals) -> Result<(), CliError> {
    let (_, mut config) = Config::of(globals)?;
    for entry in config.clusters.values_mut().filter(|c| !c.client_secret.is_empty()) {
        MASK.clone_into(&mut entry.client_secret);
    }
    let object = serde_json::to_value(&config);
    let object = object.map_err(|e| CliError::config(format!("cannot show the config file: {e}")))?;
    crate::cli::session::print_document(&crate::cli::session::output_of(globals)?.0, &config.render()?, object)
}

/// Prints the effective value of each CLI setting, and whether it comes from a flag, the environment, the config file
/// or a default.
fn origins(globals: &Globals) -> Result<(), CliError> {
    let (path, config) = Config::of(globals)?;
    let preferences = config.preferences.clone().unwrap_or_default();
    let is_set = |variable: &str| {
        let counts = !globals.overridden.iter().any(|overridden| overridden == variable);
        counts && std::env::var_os(variable).is_some_and(|value| !value.is_empty())
    };
    let row = |setting: &str, given: Option<String>, variable: &str, kept: Option<String>, default: &str| {
        let origin = match (&given, &kept) {
            (Some(_), _) if is_set(variable) => format!("environment {variable}"),
            (Some(_), _) => "flag".to_owned(),
            (None, Some(_)) => format!("file {}", path.display()),
            (None, None) => "default".to_owned(),
        };
        json!({ "setting": setting, "value": given.or(kept).unwrap_or(default.to_owned()), "origin": origin })
    };
    let text = |given: Option<&str>| given.map(str::to_owned);
    let number = |kept: Option<u64>| kept.map(|n| n.to_string());
    let place = path.display().to_string();
    let cluster = config.choose_cluster(given(&globals.cluster)).ok();
    let client = cluster.map(|key| config.clusters[key].client_id.clone()).filter(|id| !id.is_empty());
    let cluster = cluster.map(str::to_owned);
    let token_typed = given(&globals.token).is_some() || globals.token_file.is_some();
    let (instead, token_variable) = if given(&globals.recovery_token).is_some() || globals.recovery_token_file.is_some()
    {
        (Some("recovery token"), "ARCTIC_RECOVERY_TOKEN")
    } else if token_typed {
        (Some("access token"), "")
    } else {
        (is_set("ARCTIC_TOKEN").then_some("access token"), "ARCTIC_TOKEN")
    };
    let (color, color_variable) = match globals.color {
        ColorWhen::Always if !globals.no_color => (Some("true"), ""),
        ColorWhen::Auto if !globals.no_color => {
            ((preferences.color.is_none() && is_set("NO_COLOR")).then_some("false"), "NO_COLOR")
        }
        _ => (Some("false"), ""),
    };
    let (format, format_variable) = match globals.json {
        true => (Some("json".to_owned()), ""),
        false => (globals.output.map(|f| format!("{f:?}").to_lowercase()), "ARCTIC_OUTPUT"),
    };
    let timeout = globals.timeout.map(|t| t.as_secs_f64().to_string());
    let rows = vec![
        row("config", globals.config.as_ref().map(|_| place.clone()), "ARCTIC_CONFIG", None, &place),
        row("url", text(given(&globals.url)), "ARCTIC_URL", None, "none"),
        row(
            "cluster",
            given(&globals.cluster).map(|_| cluster.clone().unwrap_or("none".to_owned())),
            "ARCTIC_CLUSTER",
            cluster,
            "none",
        ),
        row("peer", text(given(&globals.peer)), "ARCTIC_PEER", None, "none"),
        row("credential", text(instead), token_variable, client, "none"),
        row("output_format", format, format_variable, preferences.output_format, "table"),
        row("timeout", timeout, "ARCTIC_TIMEOUT", number(preferences.timeout), "30"),
        row("cache_ttl", None, "", number(preferences.cache_ttl), "3600"),
        row("backup_retention", None, "", number(preferences.backup_retention), "5"),
        row("color", text(color), color_variable, preferences.color.map(|c| c.to_string()), "true"),
    ];
    let (view, log) = output_of(globals)?;
    print_list(&view, log, &SETTING, rows, "")
}

fn list(globals: &Globals) -> Result<(), CliError> {
    let (_, config) = Config::of(globals)?;
    let current = config.choose_cluster(given(&globals.cluster)).ok().map(str::to_owned);
    let rows = config.clusters.iter().map(|(key, entry)| {
        json!({"id": key, "name": entry.name, "current": Some(key) == current.as_ref(),
            "customer_id": entry.customer_id, "client_id": entry.client_id, "peers": entry.peers.len()})
    });
    let (view, log) = output_of(globals)?;
    print_list(
        &view,
        log,
        &CLUSTER,
        rows.collect(),
        "No clusters. To create one, run this on its first host: arctic up --name NAME",
    )
}

fn use_cluster(globals: &Globals, wanted: &str) -> Result<(), CliError> {
    let (path, config) = Config::of(globals)?;
    let key = config.find_cluster(wanted)?.to_owned();
    Config::update(&path, |config| config.current_cluster = Some(key.clone()))?;
    say(globals, &format!("Current cluster: {key}"), json!({ "current_cluster": key }))
}

fn rename_cluster(globals: &Globals, wanted: &str, name: &str) -> Result<(), CliError> {
    let (path, config) = Config::of(globals)?;
    let key = config.find_cluster(wanted)?.to_owned();
    if looks_like_id(name) || name.trim().is_empty() {
        return Err(CliError::usage(format!(
            "invalid cluster name `{name}`: a name must not be empty or look like an id"
        )));
    }
    let has_it = |(other, entry): (&String, &ClusterEntry)| {
        *other != key && entry.name.as_deref().is_some_and(|n| arctic_core::model::same_name(n, name))
    };
    if config.clusters.iter().any(has_it) {
        return Err(CliError::new(Exit::General, "ALREADY_EXISTS", format!("another cluster is already named {name}")));
    }
    Config::update_cluster(&path, &key, |entry| entry.name = Some(name.to_owned()))?;
    say(globals, &format!("Cluster {key} is now named {name}"), json!({ "id": key, "name": name }))
}

fn delete_cluster(globals: &Globals, wanted: &str) -> Result<(), CliError> {
    let (path, config) = Config::of(globals)?;
    let key = config.find_cluster(wanted)?.to_owned();
    if must_ask(globals)? {
        let entry = &config.clusters[&key];
        let mut removals =
            vec![format!("{} peer entries in the config file (the agents keep running)", entry.peers.len())];
        if !entry.client_secret.is_empty() {
            removals.push(format!("credential {}, whose secret cannot be recovered", entry.client_id));
        }
        confirm(&format!("Remove cluster {key} from the config file?"), &removals)?;
    }
    Config::update(&path, |config| {
        config.clusters.remove(&key);
        config.current_cluster.take_if(|c| *c == key);
    })?;
    say(globals, &format!("Cluster {key} removed from the config file"), output::deleted_if(&key, true))
}

async fn add_peer(globals: &Globals, urls: &[String], name: Option<&str>) -> Result<(), CliError> {
    let (path, config) = Config::of(globals)?;
    let key = config.choose_cluster(given(&globals.cluster))?.to_owned();
    let endpoints: Vec<Endpoint> = urls.iter().map(|url| agent_address(url)).collect::<Result<_, _>>()?;
    let asked = Globals { url: Some(urls[0].clone()), cluster: None, peer: None, is_pinning: true, ..globals.clone() };
    let session = CliSession::open(&asked).await?;
    let Identity { peer_id, cluster_id, .. } = session.send(ApiRequest::identity()).await?;
    if cluster_id != config.clusters[&key].cluster_id {
        let error =
            CliError::conflict("the agent at this address belongs to another cluster or is not bootstrapped yet");
        let error = error.with_fact("expected", &config.clusters[&key].cluster_id).with_fact("it says", cluster_id);
        return Err(error.with_hint(format!("arctic peers add {}", shell_word(&endpoints[0].to_string()))));
    }
    let peer_id = session.confirmed_id(&key, peer_id).await?;
    let entry = peer_entry(&peer_id, name.unwrap_or_default(), &endpoints);
    Config::update_cluster(&path, &key, |cluster| {
        cluster.peers.retain(|p| p.peer_id != peer_id);
        if let Some(proved) = session.client.agent_key() {
            cluster.pin_new_peer(&peer_id, &proved.to_string());
        }
        cluster.peers.push(entry);
    })?;
    say(
        globals,
        &format!("Peer {peer_id} added to cluster {key} in the config file"),
        json!({ "peer_id": peer_id, "cluster_id": key }),
    )
}

/// Returns the id of the peer in the config file whose id, id without its prefix, or name is `wanted`.
fn listed_peer(cluster: &ClusterEntry, wanted: &str) -> Result<String, CliError> {
    crate::cli::names::pick("peer", PeerId::PREFIX, wanted, &cluster.peers)
}

fn delete_peer(globals: &Globals, wanted: &str) -> Result<(), CliError> {
    let (path, config) = Config::of(globals)?;
    let key = config.choose_cluster(given(&globals.cluster))?.to_owned();
    let id = listed_peer(&config.clusters[&key], wanted)?;
    Config::update_cluster(&path, &key, |cluster| cluster.remove_peer(&id))?;
    say(globals, &format!("Peer {id} removed from the config file"), output::deleted_if(&id, true))
}

fn set(globals: &Globals, key: &str, value: &str) -> Result<(), CliError> {
    let (path, mut config) = Config::of(globals)?;
    // Validate the change on a copy first, so that an invalid value does not rewrite the file.
    change(&mut config, globals, key, value)?;
    Config::update(&path, |config| change(config, globals, key, value))??;
    say(globals, &format!("{key}: {}", text_scalar(value)), json!({ "key": key, "value": value }))
}

/// Applies `config set KEY VALUE` to `config`.
fn change(config: &mut Config, globals: &Globals, key: &str, value: &str) -> Result<(), CliError> {
    let wrong = |expected: &str| CliError::usage(format!("{key} must be {expected}, not `{value}`"));
    let number = || value.parse().ok().filter(|n| *n > 0).map(Some).ok_or_else(|| wrong("a number greater than zero"));
    match key {
        "current_cluster" => config.current_cluster = Some(config.find_cluster(value)?.to_owned()),
        "default_peer" => {
            let cluster = config.choose_cluster(given(&globals.cluster))?.to_owned();
            let peer = listed_peer(&config.clusters[&cluster], value)?;
            let entry = config.clusters.entry(cluster).or_default();
            if crate::cli::config::restricted_id(&peer) != entry.restricted_issuer() {
                return Err(wrong("a peer that may get your credential")
                    .with_hint("a restricted member gets only its own credentials; reach it with --peer NAME"));
            }
            entry.default_peer = peer;
        }
        "output_format" if ["table", "json", "yaml"].contains(&plain_word(value).as_str()) => {
            config.preferences.get_or_insert_default().output_format = Some(plain_word(value));
        }
        "output_format" => return Err(wrong("table, json or yaml")),
        "timeout" => config.preferences.get_or_insert_default().timeout = number()?,
        "cache_ttl" => config.preferences.get_or_insert_default().cache_ttl = number()?,
        "backup_retention" => config.preferences.get_or_insert_default().backup_retention = number()?,
        "color" => {
            let color = parse_bool(value).ok_or_else(|| wrong("true or false"))?;
            config.preferences.get_or_insert_default().color = Some(color);
        }
        other => {
            let keys: Vec<&str> = CONFIG.iter().map(|(key, _)| *key).collect();
            let error = CliError::usage(format!("unknown key `{other}`")).with_near(other, keys.iter().copied());
            return Err(if error.hint.is_some() { error } else { error.with_fact("keys", keys.join(", ")) });
        }
    }
    Ok(())
}
