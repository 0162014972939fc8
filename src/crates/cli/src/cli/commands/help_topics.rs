//! `arctic help TOPIC`: help for commands, general topics and every error code.

use crate::cli::{
    args::{command, global_options_help},
    errors::CliError,
};
use arctic_core::model::Code;

const EXIT_CODES: &str = "\
0    Success, or there was nothing to do
1    General error, such as an object that was not found, a conflict or a failed handshake
2    Usage error, such as an unknown flag, a missing argument or a confirmation without a terminal
3    The config file is missing or invalid
4    The agent or a required peer is unreachable
5    Authentication failed, or the credential lacks the permission
6    The command partly failed, or the agent is degraded
7    --wait timed out before the change was applied
8    The license or a limit does not allow the request
10   compose diff --exit-code found pending changes
130  Interrupted by SIGINT
143  Terminated by SIGTERM
";

const ENVIRONMENT: &str = "\
A flag overrides its environment variable, and a variable overrides the config file.

ARCTIC_URL, ARCTIC_CLUSTER, ARCTIC_PEER           Same as --url, --cluster and --peer
ARCTIC_CONFIG, ARCTIC_AGENT_KEY                   Same as --config and --agent-key
ARCTIC_TOKEN, ARCTIC_RECOVERY_TOKEN               Same as --token and --recovery-token
ARCTIC_OUTPUT, ARCTIC_TIMEOUT                     Same as --output and --timeout
NO_COLOR                                          Disables colored output
XDG_CONFIG_HOME, XDG_CACHE_HOME, XDG_STATE_HOME   Where the CLI stores its files; see `arctic help files`
";

const FILES: &str = "\
~/.config/arctic/config.yaml      Clusters, credentials, peers, pinned keys and preferences (mode 0600)
~/.cache/arctic/tokens.json       Access tokens, cached until a minute before they expire (mode 0600)
~/.cache/arctic/completion.json   Peers and services for shell completion; `arctic cache refresh` updates it
~/.cache/arctic/dashboard.html    The page through which `arctic dashboard` signs the browser in (mode 0600)
~/.local/state/arctic/backups/    The cluster state before each compose apply; `arctic compose history` lists it
";

const OUTPUT: &str = "\
Commands print data to stdout, and progress, hints, warnings and errors to stderr.

-o table|wide    A table whose columns are at least two spaces apart; wide shows more columns
-o json, -j      One JSON document; a list is a bare array, and a missing value is null
-o jsonl         One JSON object per line
-o yaml|csv      The same objects as YAML or CSV
-o name          One name per line, for shell loops

--columns, --sort-by and --filter accept a column heading or a JSON key.
";

const NAMES: &str = "\
You can refer to an object by its id, by its id without the prefix (such as peer_), by an unambiguous beginning of
its id, or by its name. Names are case-insensitive and must not look like ids.
";

/// The `arctic help` topic for the global options, whose text is generated from the command-line definition.
const OPTIONS_TOPIC: &str = "options";

const TOPICS: [(&str, &str); 5] =
    [("exit-codes", EXIT_CODES), ("environment", ENVIRONMENT), ("files", FILES), ("output", OUTPUT), ("names", NAMES)];

/// One line per error code with its meaning and what to do. The API's codes come first, followed by the CLI's own.
const CODES: &str = include_str!("codes.txt");

fn codes() -> impl Iterator<Item = (&'static str, &'static str)> {
    CODES.lines().filter_map(|line| line.split_once("  "))
}

pub(crate) fn names() -> Vec<String> {
    let topics = TOPICS.into_iter().chain(codes()).map(|(name, _)| name.to_owned());
    topics.chain([OPTIONS_TOPIC.to_owned()]).chain(super::completion::subcommands(&command())).collect()
}

pub(crate) fn help(topic: &[String]) -> Result<String, CliError> {
    let mut root = command();
    root.build();
    if let [one] = topic
        && let Some(text) = text_of(one)
    {
        return Ok(text);
    }
    let mut command = &mut root;
    for word in topic {
        command = command.find_subcommand_mut(word).ok_or_else(|| unknown(word))?;
    }
    let help = command.render_long_help().to_string();
    let topics = TOPICS.map(|(name, _)| name).join(", ");
    Ok(if topic.is_empty() { format!("{help}\nTopics: {OPTIONS_TOPIC}, {topics}\n") } else { help })
}

fn text_of(topic: &str) -> Option<String> {
    if topic.eq_ignore_ascii_case(OPTIONS_TOPIC) {
        return Some(global_options_help(command()));
    }
    if let Some((_, text)) = TOPICS.iter().find(|(name, _)| name.eq_ignore_ascii_case(topic)) {
        return Some((*text).to_owned());
    }
    let (code, text) = codes().find(|(code, _)| code.eq_ignore_ascii_case(topic))?;
    let status = Code::from_text(code).map(|code| format!(" (HTTP {})", code.http_status())).unwrap_or_default();
    Some(format!("{code}{status}\n\n{text}\n"))
}

fn unknown(topic: &str) -> CliError {
    let error = CliError::usage(format!("unknown help topic `{topic}`")).with_hint("arctic help");
    error.with_near(topic, names().iter().map(String::as_str))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_code_and_topic_has_a_help_text() {
        for name in names() {
            assert!(help(std::slice::from_ref(&name)).is_ok(), "{name}");
        }
        for code in Code::ALL {
            assert!(text_of(code.text()).unwrap().len() > 40, "{code}");
        }
        let unknown = help(&["exit-code".to_owned()]).unwrap_err();
        assert_eq!(unknown.hint.as_deref(), Some("did you mean exit-codes?"));
    }
}
