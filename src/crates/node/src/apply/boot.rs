//! Installs the stored fail-closed rules (guards) while no agent runs, so that they apply from boot (operations.md §5).

use crate::process::{config::Config, identity};
use arctic_core::model::{Findings, with_causes};
use arctic_host::kernel::{Intercept, Kernel, KernelError};
use arctic_reconcile::{Status, install_guards, stored_ruleset};
use arctic_store::{Exclusions, GuardFile, Guards, Store};
use std::path::Path;
use tokio::sync::watch;

/// What [`install_stored_guards`] has done.
pub struct InstalledGuards {
    /// The number of routes and held networks whose traffic is now dropped.
    pub routes: usize,
    /// The stored files that could not be read, each with the consequence.
    pub warnings: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    #[error("{file}, and the database cannot replace it: {database}")]
    Unreadable { file: std::io::Error, database: String },
    #[error("cannot read the database, and guards.json does not exist: {0}")]
    Database(String),
    #[error(transparent)]
    Kernel(#[from] KernelError),
}

/// Installs the firewall rules and the routing lock for the stored guards. The caller must have locked the kernel state.
pub async fn install_stored_guards(kernel: &dyn Kernel, config: &Config) -> Result<InstalledGuards, GuardError> {
    let (file, mut warnings) = (GuardFile::new(&config.data_dir, Findings::default()), vec![]);
    let guards = match file.load() {
        Ok(Some(guards)) => Some(guards),
        Ok(None) => guards_in_database(&config.data_dir).map_err(GuardError::Database)?,
        Err(file) => match guards_in_database(&config.data_dir) {
            Ok(Some(guards)) => {
                warnings.push(format!("{file}; the guards were taken from the database instead"));
                Some(guards)
            }
            Ok(None) => return Err(GuardError::Unreadable { file, database: "it holds no cluster".to_owned() }),
            Err(database) => return Err(GuardError::Unreadable { file, database }),
        },
    };
    let Some(guards) = guards else { return Ok(InstalledGuards { routes: 0, warnings }) };
    let exclusions = file.load_exclusions().unwrap_or_else(|e| {
        warnings.push(format!("{e}; until the agent runs, the guards also cover this host's networks and its peers"));
        None
    });
    let exclusions = exclusions.unwrap_or_default();
    let neighbours = kernel.read_neighbours().await.unwrap_or_else(|e| {
        warnings.push(format!("{e}; the policy rules of other programs may come before the routing lock"));
        Default::default()
    });
    let Some(ruleset) = stored_ruleset(&guards, &exclusions, config.fwmark_mask, &neighbours) else {
        return Ok(InstalledGuards { routes: 0, warnings });
    };
    install_guards(kernel, &ruleset, &exclusions.server_ports | &[config.api_bind.port()].into()).await?;
    Ok(InstalledGuards { routes: ruleset.guards.len() + ruleset.holds.len(), warnings })
}

/// Reads the guards from the database without changing it. Returns `None` if the host is in no cluster.
fn guards_in_database(data_dir: &Path) -> Result<Option<Guards>, String> {
    let database = data_dir.join("arctic.db");
    let Some(own) = identity::load(data_dir).map_err(|e| with_causes(&e))?.filter(|_| database.exists()) else {
        return Ok(None);
    };
    Store::peek(&database, |v| v.guards(own.peer_id)).map_err(|e| with_causes(&e))
}

/// Saves the exclusions (the traffic that the guards let pass) whenever they change, for use at the next boot. Never returns.
pub(super) async fn keep_exclusions(kernel: &dyn Kernel, file: &GuardFile, mut status: watch::Receiver<Status>) {
    let mut saved = None;
    let stored = file.load_exclusions().ok().flatten().unwrap_or_default();
    let (mut has_holds, mut server_ports) = (!stored.holds().is_empty(), stored.server_ports);
    loop {
        let ruleset = status.borrow_and_update().ruleset.clone();
        // The status has no guards before the first pass, and a host without guards needs no exclusions.
        let has_rules = ruleset.intercept != Intercept::default();
        if ruleset.has_lock() || has_holds && has_rules {
            // After an error, the last known ports stay. The reconciler reads the same ports and reports the error.
            server_ports = kernel.read_server_ports().await.unwrap_or(server_ports);
            let exclusions = Exclusions::of(&ruleset, server_ports.clone());
            if saved.as_ref() != Some(&exclusions) && file.save_exclusions(&exclusions) {
                saved = Some(exclusions);
                has_holds = !ruleset.holds.is_empty();
            }
        }
        if status.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}
