//! Sets up the cluster with the commands that an operator would use (license, bootstrap, peer, service and route), and
//! then downloads a file through it.

use std::path::Path;
use std::time::Instant;

use anyhow::{Result, ensure};
use arctic::license::TrustRoots;
use netns_tests::agent::Cli;
use netns_tests::cluster;
use netns_tests::content::{Content, digest};
use netns_tests::topology::{self, SERVER_NET};
use netns_tests::vendor::{Grant, Vendor};

use crate::holder::{FILE_BYTES, FILE_NAME, FILE_SEED};
use crate::print_step;
use crate::world::World;

pub const SERVICE: &str = "servers";

pub fn run(world: &World) -> Result<()> {
    let license = world.scratch("license.json");
    let operator = world.operator("london")?.shown();
    create_license(&operator, &license)?;
    cluster::bootstrap_and_join(&operator, &world.operator("tokyo")?.shown(), &license)?;
    cluster::serve_with(&operator, &["--name", SERVICE, "--transport", "auto"], &[SERVER_NET])?;
    print_step("service", &format!("london -> tokyo, route {SERVER_NET}"));
    let table = cluster::wait_for_table(world.host("london")?, SERVER_NET)?;
    fetch(world)?;
    println!("\nlondon # nft list table inet arctic\n{table}");
    Ok(())
}

pub fn create_license(operator: &Cli, license: &Path) -> Result<()> {
    if TrustRoots::embedded().is_open() {
        let [out, key] = [license, &license.with_extension("key")].map(|file| file.display().to_string());
        operator.ok(&["license", "create", "--name", "demo", "--out", &out, "--key-file", &key])?;
    } else {
        Vendor::find()?.issue(&Grant::default(), license)?;
        print_step("license", "signed with the vendor key that this build trusts");
    }
    Ok(())
}

/// Downloads the demo's file directly and through the Arctic service. Checks its content, and the source address that
/// the server saw.
fn fetch(world: &World) -> Result<()> {
    let (expected, _) = digest(&Content::bytes(FILE_SEED, FILE_BYTES)[..])?;
    let client = world.host("client")?;
    for (path, server, seen) in [
        ("direct", topology::SERVER_DIRECT, topology::CLIENT),
        ("through Arctic", topology::SERVER, topology::TOKYO_LAN),
    ] {
        let (file, head) = (world.scratch("fetched"), world.scratch("head"));
        let start = Instant::now();
        client.sh(&format!(
            "curl -sS --fail --max-time 60 -D {} -o {} http://{server}/{FILE_NAME}",
            head.display(),
            file.display()
        ))?;
        let seconds = start.elapsed().as_secs_f64();
        let (found, bytes) = digest(std::fs::File::open(&file)?)?;
        ensure!(
            found == expected,
            "{path}: the downloaded file is corrupt: it has {bytes} bytes and sha256 {found} instead of {expected}"
        );
        let head = std::fs::read_to_string(head)?.to_ascii_lowercase();
        ensure!(
            head.contains(&format!("x-seen-from: {seen}\r\n")),
            "{path}: the server should have seen the source address {seen}, but it responded:\n{head}"
        );
        let mib = FILE_BYTES / 1024 / 1024;
        print_step(
            "fetch",
            &format!(
                "{mib} MiB {path} in {seconds:.2} s, server saw source {seen}, checksum matches ({}…)",
                &found[..12]
            ),
        );
    }
    Ok(())
}
