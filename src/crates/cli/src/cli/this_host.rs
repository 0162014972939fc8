//! The agent of the host on which the CLI runs: where its API listens, and its recovery token.

use super::{errors::CliError, files, install::settings_in_force};
use arctic_agent::node::{
    Config,
    handover::{Other, agent_processes},
};
use arctic_core::model::Endpoint;
use std::{net::SocketAddr, path::PathBuf, time::Duration};
use tokio::time::timeout;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn agent() -> Result<Endpoint, CliError> {
    let (address, _) = settings().await;
    let host = if address.ip().is_unspecified() { "localhost".to_owned() } else { address.ip().to_string() };
    Endpoint::new(&host, address.port())
        .map_err(|e| CliError::usage(format!("cannot connect to the address API_BIND={host}: {e}")))
}

/// Fails with the path of the file and the reason why it cannot be read.
pub async fn recovery_token() -> Result<String, (String, String)> {
    let (_, path) = settings().await;
    let token = files::read_input(&path).map_err(|e| (path.display().to_string(), e.to_string()))?;
    Ok(token.trim().to_owned())
}

/// An agent that was started by hand has its settings only in its own environment, so it is asked for them. The service runs
/// as another user, who must not choose the file that root reads and sends; its settings are in the settings file.
async fn settings() -> (SocketAddr, PathBuf) {
    for pid in agent_processes() {
        if let Ok(mut agent) = Other::reach(pid)
            && agent.is_of_root_or_own_user()
            && let Ok(Ok(state)) = timeout(ANSWER_TIMEOUT, agent.state()).await
            && let Some(running) = state.running.filter(|running| !running.is_retired)
        {
            return (running.api_bind, running.recovery_token_path);
        }
    }
    let Config { api_bind, recovery_token_path, .. } = settings_in_force().unwrap_or_default();
    (api_bind, recovery_token_path)
}
