//! `arctic agent guard` and `arctic agent prepare-downgrade` (operations.md §5): act on the guards while no agent runs.

use super::{install::Settings, running::refuse_other_targets, systemd::failed};
use crate::{
    cli::{
        args::Globals,
        errors::{CliError, Exit},
        session::{output_of, print_result},
    },
    daemon::{self, DaemonError, boot_service},
};
use arctic_agent::node::{Config, install_stored_guards, remove_routing_lock};
use arctic_core::model::with_causes;
use arctic_linux::{HostClaim, LinuxKernel};
use serde_json::json;

pub async fn guard(globals: &Globals) -> Result<(), CliError> {
    refuse_other_targets(globals)?;
    let (view, log) = output_of(globals)?;
    let settings = Settings::for_guard()?;
    settings.warn(log);
    let not_guarded = |e: &dyn std::error::Error| {
        let text = format!(
            "cannot install the guards, so fail-closed routes may be open until the agent runs: {}",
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
        0 => "No route of this host fails closed, so nothing was changed".to_owned(),
        1 => "The traffic of 1 fail-closed route is dropped until the agent runs".to_owned(),
        routes => format!("The traffic of {routes} fail-closed routes is dropped until the agent runs"),
    };
    print_result(&view, &text, json!({ "agent_running": false, "routes": installed.routes }))
}

pub async fn prepare_downgrade(globals: &Globals) -> Result<(), CliError> {
    refuse_other_targets(globals)?;
    let (view, _) = output_of(globals)?;
    let is_removed = unlock_routing(&Settings::in_force()?.config).await?;
    boot_service::remove().map_err(|e| failed("the boot service", &e))?;
    let text = match is_removed {
        true => "The routing lock and the boot service were removed",
        false => {
            "The boot service was removed. The running agent removes the routing lock when an older one takes over"
        }
    };
    print_result(&view, text, json!({ "agent_running": !is_removed }))
}

/// Removes the routing lock, and returns `false` if it was left to a running agent.
pub(super) async fn unlock_routing(config: &Config) -> Result<bool, CliError> {
    let removed = async {
        let Some((_claim, kernel)) = unclaimed_kernel(config)? else { return Ok(false) };
        remove_routing_lock(&kernel).await?;
        Ok::<_, DaemonError>(true)
    };
    removed.await.map_err(|e| CliError::internal(format!("cannot remove the routing lock: {}", with_causes(&e))))
}

/// Takes the lock on the host's kernel state. Returns `None` if an agent holds it.
fn unclaimed_kernel(config: &Config) -> Result<Option<(HostClaim, LinuxKernel)>, DaemonError> {
    match daemon::claim() {
        Err(DaemonError::SecondAgent) => Ok(None),
        claim => Ok(Some((claim?, daemon::open_kernel(config)?))),
    }
}
