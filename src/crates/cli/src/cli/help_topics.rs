//! `arctic help TOPIC`: commands, a few subjects, and every error code.

use super::{args::command, errors::CliError};
use arctic_core::model::Code;

const EXIT_CODES: &str = "\
0    done, or nothing to do
1    general: not found, conflict, handshake failed
2    usage: unknown flag, missing argument, confirmation needed without a terminal
3    config missing or invalid
4    agent not reachable
5    not authenticated or not allowed
6    partial failure or degraded
7    --wait not met in time
8    refused by license or limit
10   compose diff --exit-code: changes are pending
130  ended by SIGINT
143  ended by SIGTERM
";

const ENVIRONMENT: &str = "\
A flag wins over its variable, a variable over the config file.

ARCTIC_URL, ARCTIC_CLUSTER, ARCTIC_PEER   as --url, --cluster, --peer
ARCTIC_CONFIG                             as --config
ARCTIC_TOKEN, ARCTIC_RECOVERY_TOKEN       as --token, --recovery-token
ARCTIC_OUTPUT, ARCTIC_TIMEOUT             as --output, --timeout
NO_COLOR                                  no colour
XDG_CONFIG_HOME, XDG_CACHE_HOME, XDG_STATE_HOME   where files are kept
";

const FILES: &str = "\
~/.config/arctic/config.yaml          clusters, credentials, peers, preferences (0600)
~/.cache/arctic/tokens.json           access tokens until a minute before they end (0600)
~/.cache/arctic/completion.json       what completions know: arctic cache refresh
~/.local/state/arctic/backups/        the state before each compose apply: arctic compose history
";

const OUTPUT: &str = "\
Data goes to stdout, everything else to stderr.

-o table|wide    columns, two or more spaces apart; wide has more of them
-o json, -j      one JSON document: a list is a bare array, an absent value is null
-o jsonl         one JSON object a line
-o yaml|csv      the same objects
-o name          names only, for loops in a shell

--columns, --sort-by and --filter take a heading or a key of the API.
";

const NAMES: &str = "\
An argument that names an object takes its id, the id without its prefix, the beginning of the id if no other begins
so, or its name in any case. Names may not look like ids.
";

const TOPICS: [(&str, &str); 5] =
    [("exit-codes", EXIT_CODES), ("environment", ENVIRONMENT), ("files", FILES), ("output", OUTPUT), ("names", NAMES)];

/// What each error code means and what to do, one a line: those of the API, then those of failures on this side.
const CODES: &str = include_str!("codes.txt");

fn codes() -> impl Iterator<Item = (&'static str, &'static str)> {
    CODES.lines().filter_map(|line| line.split_once("  "))
}

pub fn names() -> Vec<String> {
    let commands: Vec<String> =
        command().get_subcommands().filter(|c| !c.is_hide_set()).map(|c| c.get_name().to_owned()).collect();
    TOPICS.into_iter().chain(codes()).map(|(name, _)| name.to_owned()).chain(commands).collect()
}

pub fn help(topic: &[String]) -> Result<String, CliError> {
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
    Ok(if topic.is_empty() { format!("{help}\nTopics: {topics}\n") } else { help })
}

fn text_of(topic: &str) -> Option<String> {
    if let Some((_, text)) = TOPICS.iter().find(|(name, _)| name.eq_ignore_ascii_case(topic)) {
        return Some((*text).to_owned());
    }
    let (code, text) = codes().find(|(code, _)| code.eq_ignore_ascii_case(topic))?;
    let status = Code::from_text(code).map(|code| format!(" (HTTP {})", code.http_status())).unwrap_or_default();
    Some(format!("{code}{status}\n\n{text}\n"))
}

fn unknown(topic: &str) -> CliError {
    let error = CliError::usage(format!("no help about `{topic}`")).with_hint("arctic help");
    error.with_near(topic, names().iter().map(String::as_str))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_and_topic_has_its_text() {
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
