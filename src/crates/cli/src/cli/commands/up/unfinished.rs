//! Lets `up --join` replace an unfinished join that was for another role or cluster.

use crate::cli::{client::ApiRequest, errors::CliError, session::CliSession};
use arctic_api_types::responses::CheckList;
use arctic_core::model::Invitation;
use arctic_node::{JOIN_ABANDONED, JOIN_KEPT};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const RESTART_WITHIN: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Presents the invitation to an agent whose join is unfinished, and returns whether the agent has given that join up. If the
/// invitation continues that join, a failure is left to the handshake, which may need no invitation.
pub(super) async fn abandon(session: &CliSession, invitation: &Invitation) -> Result<bool, CliError> {
    let examined = session.send::<CheckList>(ApiRequest::get("/v1/doctor")).await;
    let is_unfinished =
        examined.is_ok_and(|list| list.checks.iter().any(|c| c.id == "agent.member" && c.status == "warn"));
    if !is_unfinished {
        return Ok(false);
    }

    match super::present(session, invitation).await {
        Err(e) if e.text.contains(JOIN_KEPT) => Err(e),
        presented => Ok(presented.is_err_and(|e| e.text.contains(JOIN_ABANDONED))),
    }
}

/// Waits until that agent has started again. `session` must not expect its discarded identity.
pub(super) async fn wait_for_restart(session: &CliSession) -> Result<(), CliError> {
    session.log.hint("An earlier join for another role or cluster was unfinished, so the agent starts again.");
    let request = ApiRequest::get("/readyz").public().no_failover();
    let is_new = |body: &str| body.contains("not bootstrapped") && !body.contains(JOIN_ABANDONED);
    let restarted = async {
        while !session
            .client
            .send(&request)
            .await
            .is_ok_and(|response| is_new(&String::from_utf8_lossy(&response.body)))
        {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(RESTART_WITHIN, restarted).await.map_err(|_| {
        CliError::conflict("the agent has given up its unfinished join, but has not started again")
            .with_hint("start the agent, and repeat the command")
    })
}
