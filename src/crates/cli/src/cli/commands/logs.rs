//! `arctic logs` (cli.md §3): fetches the agent's recent log lines through its API.

use crate::cli::{
    args::{Globals, LogsArgs},
    client::subscription::Subscription,
    errors::CliError,
    output::{self, Column, Noun, View, cell_plain},
    session::CliSession,
};
use serde_json::Value;

const LINE: Noun = Noun {
    keys: &["ts", "level", "msg"],
    columns: &[
        Column::new("TIME", "ts", cell_plain),
        Column::new("LEVEL", "level", |line, key, _| output::plain(&line[key]).to_uppercase()),
        Column::new("MESSAGE", "msg", cell_message),
    ],
};

/// Formats the log message, followed by any fields that the message does not already contain.
fn cell_message(line: &Value, key: &'static str, _: &View) -> String {
    let mut message = output::plain(&line[key]);
    for (name, value) in line.as_object().into_iter().flatten() {
        let field = format!("{name}={}", output::plain(value));
        if !["ts", "level", "msg"].contains(&name.as_str()) && !message.contains(&field) {
            message = format!("{message} {field}");
        }
    }
    message.trim_start().to_owned()
}

pub(crate) async fn run(globals: &Globals, args: &LogsArgs) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let level = args.level.iter().map(|level| ("level", level.clone())).collect();
    let lines =
        Subscription { path: "/v1/logs", query: level, what: "log lines", noun: &LINE, at: "ts", since: args.since };
    if args.follow {
        return lines.follow(&session).await;
    }
    let kept = lines.kept(&session).await?;
    session.print_list(&LINE, kept, "No stored log lines match.")?;
    if !session.view.is_structured() {
        session.log.hint(
            "The agent keeps only recent log lines from its current run. For older lines, run this on its \
                 host: journalctl -u arctic, or logread on a router",
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn prints_each_field_of_a_log_line_once() {
        let line = json!({"ts": "2026-01-31T00:00:00Z", "level": "info", "component": "fwmgr", "rules": 3,
            "msg": "component=fwmgr reconciler=firewall applied"});
        let view = View {
            format: crate::cli::args::Format::Table,
            columns: vec![],
            headers: false,
            sort_by: None,
            filter: vec![],
            ages_from_ms: None,
            width: None,
        };
        let text = output::render_list(&LINE, vec![line], &view).unwrap();
        assert_eq!(text, "2026-01-31T00:00:00Z  INFO  component=fwmgr reconciler=firewall applied rules=3\n");
    }
}
