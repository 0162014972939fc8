//! The vendor's tool, which creates keys and signs and verifies licenses (licensing.md §6). It is never installed on
//! hosts.

use anyhow::{Context, Result, anyhow, bail, ensure};
use arctic_cluster::license::{
    Features, KNOWN_FEATURES, LICENSE_MAX_BYTES, LicenseDocument, Terms, TrustRoots, grace_ends_at, key_id,
    read_only_ends_at, warning_begins_at,
};
use arctic_core::model::{CustomerId, LicenseId, PublicKey, Rng, SigningKey, UnixTime, VERSION, decode};
use arctic_host::env::{Clock, SystemClock, system_seed};
use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use clap::{Args, Parser, Subcommand};
use std::{
    fs,
    io::{self, Read, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    time::Duration,
};
use zeroize::Zeroizing;

const VENDOR_KEY: &str = "vendor.key";
const VENDOR_KEY_MODE: u32 = 0o600;
const PUBLIC_KEY_MODE: u32 = 0o644;
const KEY_FILE_MAX_BYTES: usize = 4096;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Create license keys, and sign and verify licenses
#[derive(Parser)]
#[command(name = "arctic-license", version = VERSION)]
struct Cli {
    #[command(subcommand)]
    command: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Create a vendor key pair: DIR/vendor.key (secret) and DIR/<key_id>.pub
    Keygen {
        /// Directory to write vendor.key and the public key file to
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// Replace an existing vendor.key, and allow writing into a git work tree
        #[arg(long)]
        force: bool,
    },
    /// Create a license and sign it with a vendor key
    Issue(Box<Issue>),
    /// Print a license's fields and the dates at which its state changes, without verifying its signature
    Inspect {
        /// License file, or - for stdin
        file: PathBuf,
    },
    /// Verify a license's signature; exit with 1 and the reason if it is invalid
    Verify {
        /// License file, or - for stdin
        file: PathBuf,
        /// File with the vendor's public key to verify the license against
        #[arg(long = "pub", value_name = "K")]
        public_key: PathBuf,
    },
}

#[derive(Args)]
struct Issue {
    /// File to read the secret vendor key from (vendor.key), which signs the license
    #[arg(long, value_name = "F")]
    key: PathBuf,
    /// Id of the customer, which must stay the same across renewals [default: a new id]
    #[arg(long)]
    customer_id: Option<CustomerId>,
    /// Name of the customer
    #[arg(long)]
    customer_name: Option<String>,
    /// Maximum number of peers that the license allows in a cluster
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_nodes: u32,
    /// Maximum number of services that the license allows in a cluster
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_services: u32,
    /// Licensed features: any of kcp, ip_tunnel, transparent_mode, macvlan and qos, or `*` for all, or empty for none
    #[arg(long, value_name = "A,B", value_delimiter = ',', required = true)]
    features: Vec<String>,
    /// Number of days for which the license is valid
    #[arg(long, value_name = "D", value_parser = clap::value_parser!(u32).range(1..),
          conflicts_with = "expires_at", required_unless_present = "expires_at")]
    days: Option<u32>,
    /// Id of the license [default: a new id]
    #[arg(long)]
    license_id: Option<LicenseId>,
    /// Issue time of the license in RFC 3339 format [default: now]
    #[arg(long, value_name = "TIME", value_parser = UnixTime::parse_rfc3339)]
    issued_at: Option<UnixTime>,
    /// Expiry time of the license in RFC 3339 format, instead of --days
    #[arg(long, value_name = "TIME", value_parser = UnixTime::parse_rfc3339)]
    expires_at: Option<UnixTime>,
    /// File to write the signed license to [default: stdout]
    #[arg(long, value_name = "F")]
    out: Option<PathBuf>,
}

fn main() -> ExitCode {
    let done = match Cli::parse().command {
        Action::Keygen { out, force } => keygen(&out, force),
        Action::Issue(issue) => issue.run(),
        Action::Inspect { file } => inspect(&file),
        Action::Verify { file, public_key } => verify(&file, &public_key),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // The error may quote an unverified document, so control characters are removed.
            eprintln!("Error: {}", format!("{error:#}").replace(char::is_control, " "));
            ExitCode::FAILURE
        }
    }
}

fn keygen(dir: &Path, force: bool) -> Result<()> {
    let dir = std::path::absolute(dir).with_context(|| format!("cannot resolve the path {}", dir.display()))?;
    let secret_file = dir.join(VENDOR_KEY);
    ensure!(
        force || !secret_file.exists(),
        "{} already exists, and replacing it would prevent renewing the licenses that it signed. Pass \
             --force to replace it anyway",
        secret_file.display()
    );
    if let Some(tree) = tracking_work_tree(&dir)? {
        ensure!(
            force,
            "{} is inside the git work tree {} and not ignored there; a private key must not be committed. \
             Choose another directory, ignore it, or pass --force",
            secret_file.display(),
            tree.display()
        );
    }
    let key = SigningKey::from_seed(random_seed()?);
    let public_file = dir.join(format!("{}.pub", key_id(&key.public())));
    let secret = Zeroizing::new(format!("{}\n", *Zeroizing::new(BASE64.encode(key.seed()))));
    fs::create_dir_all(&dir).with_context(|| format!("cannot create the directory {}", dir.display()))?;
    if force && secret_file.exists() {
        fs::remove_file(&secret_file).with_context(|| format!("cannot replace {}", secret_file.display()))?;
    }
    write_new(&secret_file, VENDOR_KEY_MODE, secret.as_bytes())?;
    write_new(&public_file, PUBLIC_KEY_MODE, format!("{}\n", key.public()).as_bytes())?;
    print(&format!("Private key: {}\nPublic key:  {}\n", secret_file.display(), public_file.display()))
}

fn random_seed() -> Result<[u8; 32]> {
    system_seed().map_err(|e| anyhow!("cannot get random numbers from the operating system: {e}"))
}

fn write_new(path: &Path, mode: u32, content: &[u8]) -> Result<()> {
    let cannot = || format!("cannot write {}", path.display());
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path).with_context(cannot)?;
    file.write_all(content).and_then(|()| file.sync_all()).with_context(cannot)
}

/// Returns the git work tree that would track a key written to `dir`, or `None` if there is none or it ignores the key.
fn tracking_work_tree(dir: &Path) -> Result<Option<PathBuf>> {
    let existing = dir.ancestors().find(|a| a.exists()).context("the output directory has no existing parent")?;
    let real = existing.canonicalize().with_context(|| format!("cannot resolve the path {}", existing.display()))?;
    let Some(tree) = real.ancestors().find(|a| a.join(".git").exists()) else {
        return Ok(None);
    };
    let rest = dir.strip_prefix(existing).unwrap_or(Path::new(""));
    let secret_file = real.join(rest).join(VENDOR_KEY);
    // If git is missing or fails, the key counts as not ignored.
    let ignored = Command::new("git")
        .env_remove("GIT_DIR")
        .env_remove("GIT_WORK_TREE")
        .env_remove("GIT_INDEX_FILE")
        .arg("-C")
        .arg(tree)
        .args(["check-ignore", "--quiet", "--"])
        .arg(&secret_file)
        .output()
        .is_ok_and(|ran| ran.status.success());
    Ok((!ignored).then(|| tree.to_owned()))
}

impl Issue {
    fn run(self) -> Result<()> {
        let key = read_signing_key(&self.key)?;
        let now = UnixTime::from_secs(SystemClock::new().unix().as_secs());
        let mut rng = Rng::from_seed(random_seed()?);
        let issued_at = self.issued_at.unwrap_or(now);
        let expires_at = match (self.expires_at, self.days) {
            (Some(at), _) => at,
            (None, Some(days)) => issued_at.plus(DAY * days),
            (None, None) => bail!("either --days or --expires-at is required"),
        };
        let names: Vec<_> = self.features.into_iter().map(|f| f.trim().to_owned()).filter(|f| !f.is_empty()).collect();
        for name in names.iter().filter(|n| *n != "*" && !KNOWN_FEATURES.contains(&n.as_str())) {
            eprintln!("Warning: agents of this version do not know the feature {name:?} and will ignore it");
        }
        let terms = Terms {
            license_id: self.license_id.unwrap_or_else(|| LicenseId::mint(now, &mut rng)),
            customer_id: self.customer_id.unwrap_or_else(|| CustomerId::mint(now, &mut rng)),
            customer_name: self.customer_name,
            issued_at,
            expires_at,
            max_nodes: self.max_nodes,
            max_services: self.max_services,
            features: Features::from_names(names)?,
        };
        let license = LicenseDocument::issue(&key, terms)?;
        let text = format!("{}\n", serde_json::to_string_pretty(license.as_value())?);
        match self.out.filter(|file| file.as_os_str() != "-") {
            None => print(&text),
            Some(file) => fs::write(&file, text).with_context(|| format!("cannot write {}", file.display())),
        }
    }
}

fn inspect(file: &Path) -> Result<()> {
    let license = read_license(file)?;
    let expires_at = license.expires_at();
    let features: Vec<_> = license.features().names().map(shown).collect();
    let lines = [
        ("License ID", license.license_id().to_string()),
        ("Customer ID", license.customer_id().to_string()),
        ("Customer Name", license.customer_name().map_or("-".into(), shown)),
        ("Issued", license.issued_at().to_string()),
        ("Expires", expires_at.to_string()),
        ("Max Peers", license.max_nodes().to_string()),
        ("Max Services", license.max_services().to_string()),
        ("Features", if features.is_empty() { "-".into() } else { features.join(", ") }),
        ("Key ID", license.key_id().to_string()),
        ("Signature", "not verified".into()),
        ("", String::new()),
        ("valid", format!("until {}", warning_begins_at(expires_at))),
        ("warning", format!("from {}", warning_begins_at(expires_at))),
        ("grace_period", format!("from {expires_at}")),
        ("read_only", format!("from {}", grace_ends_at(expires_at))),
        ("suspended", format!("from {}", read_only_ends_at(expires_at))),
    ];
    let line = |(label, value): (&str, String)| match label {
        "" => "\n".into(),
        _ => format!("{:<15}{value}\n", format!("{label}:")),
    };
    print(&lines.map(line).concat())
}

fn verify(file: &Path, public_key: &Path) -> Result<()> {
    let key = read_public_key(public_key)?;
    let license = read_license(file)?;
    license.verify(&TrustRoots::from_keys([key]))?;
    print(&format!("License {} is signed by key {}\n", license.license_id(), license.key_id()))
}

fn read_license(file: &Path) -> Result<LicenseDocument> {
    let bytes = read_bounded(file, LICENSE_MAX_BYTES)?;
    LicenseDocument::parse(&bytes).with_context(|| format!("{} is not a license", file.display()))
}

fn read_public_key(file: &Path) -> Result<PublicKey> {
    let no_key = || format!("{} is not a public key file", file.display());
    let bytes = read_bounded(file, KEY_FILE_MAX_BYTES)?;
    decode(&bytes).with_context(no_key)?.trim_end().parse().with_context(no_key)
}

fn read_signing_key(file: &Path) -> Result<SigningKey> {
    let bytes = read_bounded(file, KEY_FILE_MAX_BYTES)?;
    // The decoder's own error would quote a byte of the secret.
    let decoded = BASE64.decode(bytes.trim_ascii_end()).ok().map(Zeroizing::new);
    let seed = decoded.and_then(|d| <[u8; 32]>::try_from(d.as_slice()).ok());
    let seed = seed.with_context(|| format!("{} is not a vendor key file", file.display()))?;
    Ok(SigningKey::from_seed(seed))
}

/// Reads at most one byte more than `max_bytes`, so that the caller can detect and report an oversized file.
fn read_bounded(file: &Path, max_bytes: usize) -> Result<Zeroizing<Vec<u8>>> {
    let mut bytes = Zeroizing::new(Vec::new());
    let source: io::Result<Box<dyn Read>> = match file.as_os_str() == "-" {
        true => Ok(Box::new(io::stdin())),
        false => fs::File::open(file).map(|f| Box::new(f) as Box<dyn Read>),
    };
    source
        .and_then(|f| f.take(max_bytes as u64 + 1).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read {}", file.display()))?;
    Ok(bytes)
}

/// Escapes text from an unverified document, so that a terminal does not interpret its control characters.
fn shown(text: &str) -> String {
    text.escape_debug().to_string()
}

fn print(text: &str) -> Result<()> {
    io::stdout().lock().write_all(text.as_bytes()).context("cannot write to standard output")
}
