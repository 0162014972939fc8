//! Turns a refused or failed request into an error that names its cause.

use super::{
    ApiRequest, Auth, Client, ResponseBody,
    exchange::{ExchangeError, HttpResponse},
};
use crate::cli::{
    errors::{CliError, Exit},
    values::agent_url,
};
use arctic_api_types::responses::Identity;
use arctic_core::model::{OLDEST_SUPPORTED, is_too_old};
use arctic_host::system::own_user;
use serde_json::Value;

impl Client {
    pub(crate) fn refusal(&self, response: &HttpResponse) -> CliError {
        let mut error = CliError::from_response(response.status, &response.body, response.header("x-request-id"));
        let Some(agent) = self.agent() else { return error };
        if is_foreign(response) {
            let text =
                format!("the server at {agent} is not an Arctic agent: it responded with HTTP {}", response.status);
            let hint = format!(
                "another program uses port {}; give the agent another one with the setting API_BIND",
                agent.port()
            );
            return error.with_text(&text).with_hint(hint);
        }
        if let (401, Auth::Nobody | Auth::Credential { .. }) = (response.status, &self.auth) {
            let login = format!("arctic login --url {} --recovery-token-file FILE", agent_url(agent));
            let is_local = agent.host() == "localhost" || agent.ip().is_some_and(|ip| ip.is_loopback());
            error = error.with_hint(match matches!(self.auth, Auth::Nobody) && is_local && own_user() != 0 {
                true => format!("run the command with sudo, or give this user a credential: {login}"),
                false => login,
            });
        }
        if let (true, 429, Some(seconds)) = (error.facts.is_empty(), response.status, response.header("retry-after")) {
            error = error.with_fact("retry after", format!("{seconds} s"));
        }
        error
    }

    /// Replaces the error of an agent that does not know a request, if the cause is that the agent is too old.
    pub(super) async fn explain_old_agent(&self, request: &ApiRequest, error: CliError) -> CliError {
        let is_unknown =
            ["no endpoint ", "unknown field ", "unknown parameter "].iter().any(|start| error.text.starts_with(start));
        if !is_unknown && error.code != "METHOD_NOT_ALLOWED" {
            return error;
        }

        let Ok(response) = self.send(&ApiRequest { at: request.at, ..ApiRequest::identity() }).await else {
            return error;
        };
        let identity = Identity::read(&serde_json::from_slice(&response.body).unwrap_or_default()).unwrap_or_default();
        if identity.version.is_empty() || !is_too_old(&identity.version) {
            return error;
        }

        let agent = match self.target_of(request) {
            Some(peer) => format!("of {peer}"),
            None => format!("at {}", self.agent().map(agent_url).unwrap_or_default()),
        };
        let text = format!("the agent {agent} runs {}, which is too old for this program", identity.version);
        CliError::new(Exit::General, "AGENT_TOO_OLD", text).with_hint(format!(
            "upgrade that agent to {OLDEST_SUPPORTED} first, with `arctic agent upgrade` of that release on its host"
        ))
    }
}

/// The error code for a server that responds at an agent's address, but is no agent.
pub(crate) const FOREIGN_SERVER: &str = "NOT_AN_AGENT";

/// Returns whether a response comes from another program than an agent, which always sends a request id. A proxy's report
/// about the agent behind it does not count.
pub(super) fn is_foreign(response: &HttpResponse) -> bool {
    let is_of_agent = |body: Value| ["code", "peer_id"].iter().any(|key| body.get(key).is_some());
    matches!(response.status, 200..400 | 404 | 405 | 501)
        && response.header("x-request-id").is_none()
        && !serde_json::from_slice(&response.body).is_ok_and(is_of_agent)
}

pub(super) fn unreachable(failures: &[ExchangeError]) -> CliError {
    let error = |text: String| CliError::new(Exit::Unreachable, "AGENT_UNREACHABLE", text);
    match failures {
        [] => error("no agent address is known for this cluster".to_owned()).with_hint("pass --url http://HOST:8080"),
        [ExchangeError { refusal: Some(refusal), .. }] => (**refusal).clone(),
        [one] => error(one.to_string()).with_hint(format!("curl {}/livez", agent_url(&one.agent))),
        many => {
            let mut all = error("none of the cluster's agents responds".to_owned());
            for e in many {
                all = all.with_fact("tried", e.refusal.as_ref().map_or_else(|| e.to_string(), |r| r.text.clone()));
            }
            all.with_hint("run `systemctl status arctic` on one of these hosts")
        }
    }
}
