//! Sets up the cluster with the commands that an operator would use (license, bootstrap, peer, service and route), and
//! then downloads a file through it.

use std::path::Path;
use std::time::Instant;

use anyhow::{Result, ensure};
use netns_tests::agent::Cli;
use netns_tests::cluster;
use netns_tests::content::{Content, digest};
use netns_tests::topology::{self, SERVER_NET};
use netns_tests::vendor::{Grant, Vendor};

use crate::holder::{FILE_BYTES, FILE_NAME, FILE_SEED};
use crate::print_step;
use crate::world::World;

pub(crate) const SERVICE: &str = "servers";

pub(crate) fn run(world: &World) -> Result<()> {
    let license = world.scratch("license.json");
    let operator = world.operator("london")?;
    create_license(&operator, &license)?;
    cluster::bootstrap_and_join(&operator, &world.operator("tokyo")?, &license)?;
    print_step("Cluster", "The agents on london and tokyo have joined under one license.");
    cluster::serve_with(&operator, &["--name", SERVICE, "--transport", "auto"], &[SERVER_NET])?;
    print_step("Route", &format!("Arctic carries traffic for {SERVER_NET} from london to tokyo."));
    fetch(world)
}

pub(crate) fn create_license(operator: &Cli, license: &Path) -> Result<()> {
    if arctic::embedded_trust_roots().is_open() {
        let [out, key] = [license, &license.with_extension("key")].map(|file| file.display().to_string());
        operator.ok(&["license", "create", "--name", "demo", "--out", &out, "--key-file", &key])?;
    } else {
        Vendor::find()?.issue(&Grant::default(), license)?;
    }
    Ok(())
}

/// Downloads the demo's file directly and through the Arctic service. Checks its content, and the source address that
/// the server saw.
fn fetch(world: &World) -> Result<()> {
    let (expected, _) = digest(&Content::bytes(FILE_SEED, FILE_BYTES)[..])?;
    let client = world.host("client")?;
    for (path, server, seen) in [
        ("without Arctic", topology::SERVER_DIRECT, topology::CLIENT),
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
        print_step("Download", &format!("A file of {mib} MiB arrived intact {path} in {seconds:.1} s."));
    }
    Ok(())
}
