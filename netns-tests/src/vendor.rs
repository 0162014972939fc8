//! Issues temporary licenses for tests. They are signed with the vendor key that `scripts/setup` creates outside
//! version control.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use arctic_core::model::UnixTime;

use crate::agent::license_binary;

/// The terms of a test license: its customer, limits, features and validity.
#[derive(Debug, Clone)]
pub struct Grant {
    /// The customer id in the test license. With `None`, a new id is generated.
    pub customer_id: Option<String>,
    pub max_nodes: u32,
    pub max_services: u32,
    pub features: String,
    /// The license's validity in days from its issue date. It is ignored if `expires_at` is set.
    pub days: u32,
    /// The license's issue date. With `None`, it is the current time.
    pub issued_at: Option<UnixTime>,
    pub expires_at: Option<UnixTime>,
}

impl Default for Grant {
    fn default() -> Grant {
        Grant {
            customer_id: None,
            max_nodes: 5,
            max_services: 20,
            features: "*".to_owned(),
            days: 60,
            issued_at: None,
            expires_at: None,
        }
    }
}

/// Signs licenses with the temporary vendor key.
pub struct Vendor {
    key: PathBuf,
}

impl Vendor {
    /// Finds the vendor key in `ARCTIC_VENDOR_DIR`, or else in the `.vendor/` of the working directory or one of its
    /// ancestors.
    pub fn find() -> Result<Vendor> {
        if let Some(directory) = std::env::var_os("ARCTIC_VENDOR_DIR") {
            return Vendor::in_directory(Path::new(&directory));
        }
        let working = std::env::current_dir()?;
        let found = working.ancestors().map(|above| above.join(".vendor")).find(|vendor| vendor.is_dir());
        Vendor::in_directory(
            &found.context(
                "cannot find .vendor in the working directory or its ancestors; run VENDOR_KEY=1 scripts/setup",
            )?,
        )
    }

    fn in_directory(directory: &Path) -> Result<Vendor> {
        let key = directory.join("vendor.key");
        let key = key
            .canonicalize()
            .with_context(|| format!("cannot find {}; run VENDOR_KEY=1 scripts/setup", key.display()))?;
        Ok(Vendor { key })
    }

    /// Returns the path of the file that holds the license vendor's public key with the given key id.
    pub fn public_key(&self, key_id: &str) -> PathBuf {
        self.key.with_file_name(format!("{key_id}.pub"))
    }

    /// Writes a signed license to `out`.
    pub fn issue(&self, grant: &Grant, out: &Path) -> Result<()> {
        let mut command = Command::new(license_binary()?);
        command.arg("issue").arg("--key").arg(&self.key).arg("--out").arg(out);
        command.args(["--max-nodes", &grant.max_nodes.to_string(), "--max-services", &grant.max_services.to_string()]);
        command.args(["--features", &grant.features]);
        match grant.expires_at {
            Some(expires_at) => command.args(["--expires-at", &expires_at.to_string()]),
            None => command.args(["--days", &grant.days.to_string()]),
        };
        if let Some(issued_at) = grant.issued_at {
            command.args(["--issued-at", &issued_at.to_string()]);
        }
        if let Some(customer_id) = &grant.customer_id {
            command.args(["--customer-id", customer_id]);
        }
        let output = command.output().context("running arctic-license")?;
        ensure!(output.status.success(), "arctic-license issue: {}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(())
    }
}

/// Writes a license with the default terms to `license.json` in a directory, and returns its path.
pub fn default_license(directory: &Path) -> PathBuf {
    let path = directory.join("license.json");
    Vendor::find().unwrap().issue(&Grant::default(), &path).unwrap();
    path
}
