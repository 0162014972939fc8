//! `arctic license create` (licensing.md §2): creates self-signed licenses with the operator's own key. Only open
//! builds, which contain no vendor's keys, accept them.

use crate::cli::{
    args::{Globals, LICENSE_DAYS, LicenseCreateArgs},
    config,
    errors::CliError,
    files,
    session::{output_of, print_result},
};
use arctic_cluster::license::{Features, LicenseDocument, Terms};
use arctic_core::model::{CustomerId, LicenseId, Rng, SigningKey, UnixTime, shell_word};
use arctic_host::env::{Clock, SystemClock, system_seed};
use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use serde_json::json;
use std::{
    path::{Path, PathBuf},
    time::Duration,
};
use zeroize::Zeroizing;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The default limit on peers and services in a self-signed license, which is higher than any cluster needs.
const LIMIT: u32 = 100_000;
const KEY_FILE: &str = "license.key";
/// The name of the license file, which is stored next to the key file.
pub(crate) const LICENSE_FILE: &str = "license.json";

pub(crate) fn run(globals: &Globals, args: &LicenseCreateArgs) -> Result<(), CliError> {
    let (view, log) = output_of(globals)?;
    let (license, key_file) = make(args, globals.dry_run)?;
    let object = json!({
        "license_id": license.license_id(),
        "customer_id": license.customer_id(),
        "expires_at": license.expires_at(),
        "license_file": args.out,
        "key_file": key_file,
    });
    let to_stdout = files::is_stdio(&args.out);
    let out = if to_stdout { "stdout".to_owned() } else { args.out.display().to_string() };
    let verb = if globals.dry_run { "would be written to" } else { "written to" };
    let text = format!("License {} {verb} {out}, expires {}", license.license_id(), license.expires_at());
    if !globals.dry_run && (to_stdout || (files::is_stdio(&key_file) && !args.renew)) {
        log.hint(&text);
    } else {
        print_result(&view, &text, object)?;
    }
    if !globals.trust_roots.is_open() {
        log.warn(
            "this build accepts only licenses from its vendor; the new license works only with agents built without vendor keys",
        );
    }
    if !args.renew {
        let key = if files::is_stdio(&key_file) { "the key".to_owned() } else { key_file.display().to_string() };
        log.hint(&format!(
            "Keep {key} and the license private, because either one lets a host join. You need the key to \
                 renew the license"
        ));
    }
    if !to_stdout {
        let out = shell_word(&out);
        log.hint(&match args.renew {
            true => format!("Next: arctic license update --license-file {out} --all"),
            false => format!("Next: arctic up --license-file {out}"),
        });
    }
    Ok(())
}

/// Returns the path of the license key when `--key-file` is not given.
pub(crate) fn default_key_file() -> Result<PathBuf, CliError> {
    Ok(config::path_or_default(None)?.with_file_name(KEY_FILE))
}

/// Returns the path of the license next to the config file, for `arctic up` without `--license-file`. Creates the
/// license if it does not exist.
pub(crate) fn own(config: &Path) -> Result<PathBuf, CliError> {
    let (out, key_file) = (config.with_file_name(LICENSE_FILE), config.with_file_name(KEY_FILE));
    if !out.exists() {
        let args = LicenseCreateArgs {
            name: None,
            renew: key_file.exists(),
            days: LICENSE_DAYS,
            max_nodes: None,
            max_services: None,
            out: out.clone(),
            key_file: Some(key_file),
        };
        make(&args, false)?;
    }
    Ok(out)
}

/// Creates a license, and returns it with the path of its signing key. A dry run writes no files.
fn make(args: &LicenseCreateArgs, dry_run: bool) -> Result<(LicenseDocument, PathBuf), CliError> {
    crate::cli::commands::agent::check::require_clock()?;
    let key_file = args.key_file.clone().map_or_else(default_key_file, Ok)?;
    if !args.renew && key_file == args.out {
        return Err(CliError::usage("--out and --key-file must name different files"));
    }
    if !dry_run {
        files::refuse_terminal(&args.out, "the license, which is a secret,")?;
        if !args.renew {
            files::refuse_terminal(&key_file, "the secret license key")?;
        }
    }
    let key = if args.renew { read_key(&key_file).map_err(lost_key)? } else { new_key(&key_file, &args.out)? };
    // `arctic up` uses the license next to the key, so a renewal updates that copy too.
    let beside_key = key_file.with_file_name(LICENSE_FILE);
    let is_of_key = |license: &LicenseDocument| license.owner_key() == Some(key.public());
    let has_copy = args.renew && !files::is_stdio(&key_file);
    let copy = has_copy.then(|| read_license(&beside_key).ok()).flatten().filter(is_of_key);
    let replaced = if args.renew { replaced_license(&args.out, &key, &key_file)? } else { None };
    let old = copy.iter().chain(&replaced).max_by_key(|license| license.issued_at());
    let now = UnixTime::from_secs(SystemClock::new().unix().as_secs());
    let limit = |wanted: Option<u32>, old: Option<u32>| wanted.or(old).unwrap_or(LIMIT);
    let terms = Terms {
        license_id: LicenseId::mint(now, &mut Rng::from_seed(seed()?)),
        customer_id: CustomerId::from_bytes([0; 16]), // `certify` derives the real id from the key.
        customer_name: args.name.clone().or_else(|| old.and_then(|o| o.customer_name()).map(str::to_owned)),
        issued_at: now,
        expires_at: now.plus(DAY * args.days),
        max_nodes: limit(args.max_nodes, old.map(LicenseDocument::max_nodes)),
        max_services: limit(args.max_services, old.map(LicenseDocument::max_services)),
        features: Features::every(),
    };
    let license = LicenseDocument::certify(&key, terms).map_err(|e| failed(&args.out, &e.reason()))?;
    if !dry_run {
        if !args.renew {
            write_key(&key_file, &key)?;
        }
        write_license(&args.out, &license)?;
        if copy.is_some() {
            write_license(&beside_key, &license)?;
        }
    }
    Ok((license, key_file))
}

fn new_key(key_file: &Path, out: &Path) -> Result<SigningKey, CliError> {
    for file in [key_file, out] {
        if !files::is_stdio(file) && file.exists() {
            let error = CliError::conflict(format!("{} already exists", file.display()));
            return Err(error.with_hint(
                "to renew the existing license, pass --renew; to license another cluster, choose other files \
                     with --key-file and --out",
            ));
        }
    }
    Ok(SigningKey::from_seed(seed()?))
}

pub(crate) fn read_key(file: &Path) -> Result<SigningKey, CliError> {
    let text = Zeroizing::new(files::read_input(file).map_err(|e| failed(file, &e.to_string()))?);
    let seed = Zeroizing::new(BASE64.decode(text.trim()).unwrap_or_default());
    let seed = seed
        .as_slice()
        .try_into()
        .map_err(|_| failed(file, "the file does not contain a key from `arctic license create`"))?;
    Ok(SigningKey::from_seed(seed))
}

fn lost_key(error: CliError) -> CliError {
    error.with_hint(
        "renew on the host that created the license, or pass its key with --key-file; a backup of that host \
             contains the key. A self-signed license keeps working without a renewal",
    )
}

pub(crate) fn read_license(file: &Path) -> Result<LicenseDocument, CliError> {
    let text = files::read_input(file).map_err(|e| failed(file, &e.to_string()))?;
    LicenseDocument::parse(text.as_bytes()).map_err(|e| failed(file, &e.reason()))
}

/// Returns the license that `license create --renew` would overwrite, if there is one. Fails if it was not signed with
/// the renewing key.
fn replaced_license(file: &Path, key: &SigningKey, key_file: &Path) -> Result<Option<LicenseDocument>, CliError> {
    if files::is_stdio(file) || !file.exists() {
        return Ok(None);
    }
    let old = read_license(file)?;
    if old.owner_key() != Some(key.public()) {
        let text = format!("{} was not signed with this key, so it is not replaced", file.display());
        let hint = match old.is_self_made() {
            true => "pass that license's key with --key-file, or choose another output file with --out",
            false => "only its vendor can renew that license; to renew your own, choose another output file with --out",
        };
        let error = CliError::conflict(text).with_fact("key", key_file.display().to_string());
        return Err(error.with_fact("customer of the file", old.customer_id().to_string()).with_hint(hint));
    }
    Ok(Some(old))
}

pub(crate) fn write_key(file: &Path, key: &SigningKey) -> Result<(), CliError> {
    write_secret(file, &Zeroizing::new(format!("{}\n", *Zeroizing::new(BASE64.encode(key.seed())))))
}

pub(crate) fn write_license(file: &Path, license: &LicenseDocument) -> Result<(), CliError> {
    write_secret(file, &format!("{:#}\n", license.as_value()))
}

fn write_secret(file: &Path, text: &str) -> Result<(), CliError> {
    let written = match files::is_stdio(file) {
        true => files::copy_to_stdout(text.as_bytes()),
        false => files::write_private(file, text),
    };
    written.map_err(|e| failed(file, &e.to_string()))
}

pub(crate) fn seed() -> Result<[u8; 32], CliError> {
    let cannot = |e| CliError::internal(format!("cannot get random bytes from the operating system: {e}"));
    system_seed().map_err(cannot)
}

fn failed(file: &Path, reason: &str) -> CliError {
    CliError::invalid_file(format!("cannot use {}", file.display())).with_fact("reason", reason)
}
