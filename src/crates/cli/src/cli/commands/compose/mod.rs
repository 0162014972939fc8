//! `arctic compose …` (compose.md): compares a compose file with running agents and applies it.
//!
//! | module | job |
//! |---|---|
//! | `load` | Reads the file, substitutes variables and prints diagnostics. |
//! | `offline` | `init`, `fmt`, `validate`, `schema` and `graph`. Only `init` contacts an agent. |
//! | `survey` | Finds the agents at the listed endpoints and reads the cluster state. |
//! | `show` | Renders a plan as text or JSON. |
//! | `apply` | `diff` and `apply`: plans, confirms, locks, saves a backup and reports. |
//! | `applied` | Records the routes of the last apply. |
//! | `run` | Executes the steps until they are done or interrupted. |
//! | `lease` | Holds the cluster lock, and releases the lock of a killed run. |
//! | `backup`, `rollback` | `export`, `history` and `rollback`. |

mod applied;
mod apply;
mod backup;
mod interrupts;
mod lease;
mod load;
mod offline;
mod rollback;
mod run;
mod survey;
mod uplinks;

use crate::cli::{
    args::{ComposeCommand, Globals},
    client::{ApiRequest, Received},
    errors::CliError,
    session::{CliSession, given},
};
use arctic_api_types::responses::Confirmed;

const PENDING_CONFIRM: &str = "/v1/cluster/pending-confirm";

pub(crate) async fn run(globals: &Globals, command: &ComposeCommand) -> Result<(), CliError> {
    match command {
        ComposeCommand::Init { file, force } => offline::init(globals, file, *force).await,
        ComposeCommand::Export { file } => backup::export(globals, file.as_deref()).await,
        ComposeCommand::Fmt { file, write, check } => offline::fmt(globals, &file.path, *write, *check),
        ComposeCommand::Validate { file, strict, env } => offline::validate(globals, &file.path, *strict, env),
        ComposeCommand::Schema => offline::schema(),
        ComposeCommand::Graph { file, env } => offline::graph(globals, &file.path, env),
        ComposeCommand::Diff(args) => apply::diff(globals, args).await,
        ComposeCommand::Apply(args) => apply::apply(globals, args).await,
        ComposeCommand::History => backup::history(globals),
        ComposeCommand::Rollback { backup } => rollback::rollback(globals, backup.as_deref()).await,
        ComposeCommand::Confirm => confirm(globals).await,
    }
}

/// Rejects `--peer`, because compose contacts every listed peer itself.
fn refuse_peer_flag(globals: &Globals) -> Result<(), CliError> {
    if given(&globals.peer).is_none() {
        return Ok(());
    }
    let error = CliError::usage("compose does not support --peer: it acts on every peer in the file");
    Err(error.with_hint("remove --peer, or unset ARCTIC_PEER if it is set in the environment"))
}

async fn confirm(globals: &Globals) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let response: Received<Confirmed> = session.write(ApiRequest::delete(PENDING_CONFIRM)).await?;
    for peer in &response.unreached {
        session.log.warn(&format!(
            "peer {peer} could not be reached, so it will revert its changes if it has unconfirmed ones"
        ));
    }
    let text = match response.confirmed.len() {
        0 => {
            session.log.hint("A change whose time has run out has been reverted. To check, run: arctic compose diff");
            "No changes are waiting for confirmation".to_owned()
        }
        1 => "Confirmed the changes on 1 peer".to_owned(),
        n => format!("Confirmed the changes on {n} peers"),
    };
    let unreached = response.unreached.len();
    session.print_result(&text, response.json)?;
    if unreached > 0 {
        let text = format!(
            "{unreached} peers could not be reached and will revert their changes if they have unconfirmed ones"
        );
        return Err(CliError::partial_failure(text)
            .with_hint("run `arctic compose confirm` again as soon as these peers are reachable"));
    }
    Ok(())
}

/// Parses an object id, such as a peer id, from a string field of an API response.
fn id_of<I: std::str::FromStr<Err = arctic_core::model::IdError>>(text: &str) -> Result<I, CliError> {
    let wrong = |e: arctic_core::model::IdError| CliError::internal(e.to_string());
    text.parse::<I>().map_err(wrong)
}
