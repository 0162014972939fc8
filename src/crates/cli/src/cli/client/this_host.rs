//! Finds the API address and the recovery token of the agent on the host where the CLI runs.

use super::{Client, exchange::is_of_this_host};
use crate::cli::{commands::agent::install::settings_in_force, errors::CliError, files};
use arctic_core::model::Endpoint;
use arctic_node::{
    Config,
    handover::{Other, agent_processes},
};
use std::{net::SocketAddr, path::PathBuf, time::Duration};
use tokio::time::timeout;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn agent() -> Result<Endpoint, CliError> {
    let (address, _) = settings().await;
    let host = if address.ip().is_unspecified() { "localhost".to_owned() } else { address.ip().to_string() };
    Endpoint::new(&host, address.port())
        .map_err(|e| CliError::usage(format!("cannot connect to the address API_BIND={host}: {e}")))
}

/// Reads the recovery token of the client's agent from its file, so that root does not have to name the file. Fails
/// with `error` if that agent runs on another host, or if the file cannot be read.
pub(crate) async fn recovery_token(client: &Client, error: CliError) -> Result<String, CliError> {
    match client.agent() {
        Some(agent) if is_of_this_host(agent).await => {}
        _ => return Err(error),
    }
    let (_, path) = settings().await;
    let token = files::read_input(&path).map_err(|e| {
        let error = error.with_fact(&path.display().to_string(), e.to_string());
        match e.kind() {
            std::io::ErrorKind::PermissionDenied => {
                error.with_hint("run the command with sudo, because only root may read that file")
            }
            _ => error,
        }
    })?;
    Ok(token.trim().to_owned())
}

/// Returns the local agent's API address and the path of its recovery token. If the agent runs as root or as the
/// current user, the CLI asks the agent, whose settings may exist only in its environment.
///
/// Otherwise the CLI reads the settings file. An agent of another user is not trusted, because it could name any file
/// as its token, and a CLI running as root would read and send that file.
async fn settings() -> (SocketAddr, PathBuf) {
    for pid in agent_processes() {
        if let Ok(mut agent) = Other::reach(pid)
            && agent.is_of_root_or_own_user()
            && let Ok(Ok(state)) = timeout(RESPONSE_TIMEOUT, agent.state()).await
            && let Some(running) = Some(state.running).filter(|running| !running.is_retired)
        {
            return (running.api_bind, running.recovery_token_path);
        }
    }
    let Config { api_bind, recovery_token_path, .. } = settings_in_force().unwrap_or_default();
    (api_bind, recovery_token_path)
}
