//! Tests `arctic license create`, which creates the key and license for a build without vendor keys.

use crate::fake::{CLUSTER, Ran, Workstation, mode, ran};
use arctic_cluster::license::{Features, LicenseDocument, OWN_RENEWAL_COMMAND, Terms, TrustRoots};
use arctic_core::model::{CustomerId, LicenseId, SigningKey, UnixTime};
use arctic_store::{Store, StoreError};
use serde_json::json;
use std::{fs, os::unix::fs::PermissionsExt, path::Path, process::Command};

/// Runs a command in the home directory, so that relative paths refer to files there.
fn at_home(station: &Workstation, line: &str) -> Ran {
    ran(station.command(&line.split(' ').collect::<Vec<_>>()).current_dir(station.path("")).output().unwrap())
}

fn license_in(file: &Path) -> LicenseDocument {
    LicenseDocument::parse(&fs::read(file).unwrap()).unwrap()
}

#[test]
fn a_self_signed_license_is_created_once_and_renewed_for_the_same_customer() {
    let station = Workstation::new();
    let (license, key) = (station.path("license.json"), station.config().with_file_name("license.key"));
    let read = || {
        let document = LicenseDocument::parse(&std::fs::read(&license).unwrap()).unwrap();
        document.verify(&TrustRoots::default()).unwrap();
        document
    };
    let create = format!("license create --out {}", license.display());
    station.run(&format!("{create} --dry-run")).ok();
    assert!(!license.exists() && !key.exists());
    station.run(&format!("{create} --renew")).fails(1, &format!("Error: cannot use {}", key.display()));

    let made = station.run(&format!("{create} --name Nordwind --max-nodes 7 -j")).ok();
    let first = read();
    assert_eq!(made.json()["customer_id"], first.customer_id().to_string());
    assert_eq!((mode(&key), first.customer_name(), first.max_nodes()), (0o600, Some("Nordwind"), 7));
    let secret = std::fs::read(&key).unwrap();
    station.run(&create).fails(1, &format!("Error: {} already exists", key.display())).says("--renew");

    station.run(&format!("{create} --renew --days 30")).ok().says("license update");
    let second = read();
    assert_eq!((second.customer_id(), second.customer_name()), (first.customer_id(), Some("Nordwind")));
    assert!(second.license_id() != first.license_id() && second.expires_at() < first.expires_at());
    assert_eq!((second.max_nodes(), std::fs::read(&key).unwrap()), (7, secret));
}

#[test]
fn a_renewal_never_replaces_the_license_of_another_key() {
    let station = Workstation::new();
    at_home(&station, "license create --out own.json").ok();
    at_home(&station, "license create --key-file second.key").ok();
    let foreign = fs::read(station.path("license.json")).unwrap();
    at_home(&station, "license create --renew")
        .fails(1, "Error: license.json was not signed with this key, so it is not replaced")
        .says("--key-file");
    assert_eq!(fs::read(station.path("license.json")).unwrap(), foreign);
    at_home(&station, "license create --renew --key-file lost.key").says("a backup of that host contains the key");
}

#[test]
fn the_suggested_renewal_keeps_the_limits_and_updates_the_copy_next_to_the_key() {
    let station = Workstation::new();
    let copy = station.config().with_file_name("license.json");
    at_home(&station, &format!("license create --max-nodes 7 --out {}", copy.display())).ok();
    let first = license_in(&copy);
    let (create, _) = OWN_RENEWAL_COMMAND.split_once(" | ").unwrap();
    let printed = at_home(&station, create.strip_prefix("arctic ").unwrap()).ok().out;
    let renewed = LicenseDocument::parse(printed.as_bytes()).unwrap();
    assert_eq!((renewed.customer_id(), renewed.max_nodes()), (first.customer_id(), 7));
    assert_ne!(renewed.license_id(), first.license_id());
    assert_eq!((license_in(&copy), mode(&copy)), (renewed, 0o600));
    assert!(!station.path("-").exists() && !station.path("license.json").exists());
}

#[test]
fn a_key_may_go_to_stdout_and_come_from_stdin() {
    let station = Workstation::new();
    let key = at_home(&station, "license create --key-file -").ok().out;
    let first = license_in(&station.path("license.json"));
    let mut renew = station.command(&["license", "create", "--renew", "--key-file", "-"]);
    renew.current_dir(station.path("")).stdin(fs::File::open(station.file("key", &key)).unwrap());
    ran(renew.output().unwrap()).ok();
    assert_eq!(license_in(&station.path("license.json")).customer_id(), first.customer_id());
    assert!(!station.path("-").exists());
}

#[test]
fn secrets_and_archives_are_not_written_to_a_terminal() {
    let station = Workstation::new();
    let key_to_terminal = format!("license create --key-file - --out {}", station.path("own.json").display());
    for line in
        ["license create --out -", &key_to_terminal, "backup save - --data-dir /nonexistent", "support bundle -"]
    {
        let refused = station.at_terminal(line, "");
        assert!(refused.code == 2 && refused.out.contains("to a terminal"), "{line}: {}", refused.out);
    }
    assert!(!station.config().with_file_name("license.key").exists() && !station.path("own.json").exists());
}

#[tokio::test]
async fn a_restore_brings_the_license_key_back_and_overwrites_no_other() {
    let old = Workstation::new();
    at_home(&old, "license create").ok();
    let license = license_in(&old.path("license.json"));
    fs::create_dir(old.path("data")).unwrap();
    let identity =
        json!({"v": 1, "peer_id": "peer_01KR0000000000000000000000", "seed": format!("{}=", "A".repeat(43))});
    fs::set_permissions(old.file("data/peer.key", &identity.to_string()), fs::Permissions::from_mode(0o600)).unwrap();
    let (store, stored) = (Store::open(&old.path("data/arctic.db")).unwrap(), license.clone());
    store.write::<_, StoreError, _>(move |tx| tx.set_license(stored.as_value())).await.unwrap();
    drop(store);
    assert_eq!(at_home(&old, "backup save london.backup --data-dir data -j").ok().json()["has_license_key"], true);

    // Another license has already been created on the new machine.
    let new = Workstation::new();
    at_home(&new, "license create --out other.json").ok();
    let key_file = new.config().with_file_name("license.key");
    let other_key = fs::read(&key_file).unwrap();
    at_home(&new, &format!("backup restore {} --data-dir data --yes", old.path("london.backup").display())).ok();
    assert_eq!(fs::read(key_file.with_file_name("license.key.before-restore-1")).unwrap(), other_key);
    assert_eq!((mode(&key_file), license_in(&key_file.with_file_name("license.json"))), (0o600, license.clone()));
    at_home(&new, "license create --renew").ok();
    assert_eq!(license_in(&new.path("license.json")).customer_id(), license.customer_id());
}

#[test]
fn a_cluster_file_may_name_a_self_signed_license_that_expired_long_ago() {
    let station = Workstation::new();
    let terms = Terms {
        license_id: LicenseId::from_bytes([1; 16]),
        customer_id: CustomerId::from_bytes([1; 16]),
        customer_name: None,
        issued_at: UnixTime::from_secs(1),
        expires_at: UnixTime::from_secs(2),
        max_nodes: 2,
        max_services: 2,
        features: Features::every(),
    };
    let key = SigningKey::from_seed([1; 32]);
    station.file(
        "cluster.yaml",
        "version: v1\nlicense: license.json\npeers:\n  - { name: london, endpoints: [10.0.0.1] }\n",
    );
    let is_called_expired = |license: LicenseDocument| {
        station.file("license.json", &license.as_value().to_string());
        let checked = at_home(&station, "compose validate");
        format!("{}{}", checked.out, checked.err).contains("expired")
    };
    assert!(is_called_expired(LicenseDocument::issue(&key, terms.clone()).unwrap()));
    assert!(!is_called_expired(LicenseDocument::certify(&key, terms).unwrap()));
}

#[test]
fn the_vendors_tool_takes_a_dash_for_stdin_and_stdout() {
    let station = Workstation::new();
    let tool = |line: &str, stdin: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_arctic-license"));
        command.args(line.split(' ')).current_dir(station.path(""));
        ran(command.stdin(fs::File::open(station.file("stdin", stdin)).unwrap()).output().unwrap()).ok().out
    };
    let key = format!("{}=\n", "A".repeat(43));
    let license = tool("issue --key - --max-nodes 3 --max-services 9 --features kcp --days 90 --out -", &key);
    let id = LicenseDocument::parse(license.as_bytes()).unwrap().license_id();
    assert!(tool("inspect -", &license).contains(&id.to_string()));
    assert!(!station.path("-").exists());
}

#[test]
fn a_config_file_from_stdin_is_not_written_back_to_a_file_named_dash() {
    let station = Workstation::with_cluster(&[]);
    let mut command = station.command(&["config", "use-cluster", CLUSTER, "--config", "-"]);
    command.current_dir(station.path("")).stdin(fs::File::open(station.config()).unwrap());
    ran(command.output().unwrap()).says("`-` means stdin, which cannot be modified");
    assert!(!station.path("-").exists() && !station.path("-.lock").exists());
}
