//! `arctic agent guard` (operations.md §5): installs the guards while no agent runs.

use super::{install::Settings, running::refuse_other_targets};
use crate::{
    cli::{
        args::Globals,
        errors::{CliError, Exit},
        session::{output_of, print_result},
    },
    daemon::{self, DaemonError},
};
use arctic_core::model::with_causes;
use arctic_linux::{HostClaim, LinuxKernel};
use arctic_node::{Config, install_stored_guards};
use serde_json::json;

pub(crate) async fn guard(globals: &Globals) -> Result<(), CliError> {
    refuse_other_targets(globals)?;
    let (view, log) = output_of(globals)?;
    let settings = Settings::for_guard()?;
    settings.warn(log);
    let not_guarded = |e: &dyn std::error::Error| {
        let text = format!(
            "cannot install the guards, so fail-closed and held routes may be open until the agent runs: {}",
            with_causes(e)
        );
        CliError::new(Exit::General, "HOST_UNFIT", text).with_hint("arctic agent check")
    };
    let Some((_claim, kernel)) = unclaimed_kernel(&settings.config).map_err(|e| not_guarded(&e))? else {
        let text = "The agent is running and maintains the guards, so nothing was changed";
        return print_result(&view, text, json!({ "agent_running": true, "routes": null }));
    };
    let installed = install_stored_guards(&kernel, &settings.config).await.map_err(|e| not_guarded(&e))?;
    log.warn_all(&installed.warnings);
    let text = match installed.routes {
        0 => "No route of this host fails closed or is held, so nothing was changed".to_owned(),
        1 => "The traffic of 1 route is dropped until the agent runs".to_owned(),
        routes => format!("The traffic of {routes} routes is dropped until the agent runs"),
    };
    print_result(&view, &text, json!({ "agent_running": false, "routes": installed.routes }))
}

/// Takes the lock on the host's kernel state. Returns `None` if an agent holds it.
fn unclaimed_kernel(config: &Config) -> Result<Option<(HostClaim, LinuxKernel)>, DaemonError> {
    match daemon::claim() {
        Err(DaemonError::SecondAgent) => Ok(None),
        claim => Ok(Some((claim?, daemon::open_kernel(config)?))),
    }
}
