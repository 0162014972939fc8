//! The layout of the help: `arctic --help` groups the commands by task, and the global options have a topic of their own.

use clap::{Arg, Command};
use std::fmt::Write;

/// Every visible top-level command, under the heading of its task.
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    ("Get started", &["up", "down", "bootstrap", "login"]),
    (
        "Choose which traffic goes where",
        &["sites", "policy", "routes", "services", "peers", "uplinks", "capture", "compose"],
    ),
    (
        "Watch the cluster",
        &["status", "dashboard", "top", "flows", "usage", "events", "notifications", "audit", "logs", "health"],
    ),
    ("Find a problem", &["doctor", "test", "ping", "perf", "support"]),
    ("Maintain hosts and the cluster", &["agent", "backup", "credentials", "license", "cluster", "remove-self"]),
    ("Use the CLI", &["config", "completion", "cache", "api", "explain", "man", "version", "help"]),
];

const DESCRIPTION_AND_USAGE: &str = "{about-with-newline}\n{usage-heading} {usage}\n\n";

const MORE_HELP: &str = "\
More help:
  arctic COMMAND --help   The options of a command, with examples
  arctic help options     The options that every command accepts, such as --json and --peer
  arctic help exit-codes  The meaning of each exit code
  arctic help CODE        The meaning of an error code, and what to do about it";

const GLOBAL_OPTIONS_HINT: &str = "For global options such as --json and --peer, run `arctic help options`.";

/// Applies the layout of the `--help` output to the root command and all commands below it.
pub(super) fn with_layout(root: Command) -> Command {
    let width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or(0);
    let mut template = DESCRIPTION_AND_USAGE.to_owned();
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "{heading}:");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(template, "  {:width$}  {about}", command.get_name());
        }
        template.push('\n');
    }
    root.help_template(template + MORE_HELP).mut_args(|arg| arg.hide(true)).mut_subcommands(with_global_options_hint)
}

fn with_global_options_hint(command: Command) -> Command {
    let template = format!("{DESCRIPTION_AND_USAGE}{{all-args}}{{after-help}}\n\n{GLOBAL_OPTIONS_HINT}");
    command.help_template(template).mut_subcommands(with_global_options_hint)
}

/// Returns the text of `arctic help options`.
pub(crate) fn global_options_help(root: Command) -> String {
    let shown = |arg: Arg| arg.hide(false).hide_env_values(true);
    let template = "Every command accepts these options, before or after its name:\n\n{options}";
    root.disable_help_flag(true)
        .disable_version_flag(true)
        .mut_args(shown)
        .help_template(template)
        .render_help()
        .to_string()
}

#[cfg(test)]
mod tests {
    use super::{super::command, *};

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let root = command();
        let mut visible: Vec<&str> =
            root.get_subcommands().filter(|command| !command.is_hide_set()).map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn global_options_are_listed_in_their_topic_and_not_in_the_help_of_a_command() {
        let mut root = command();
        root.build();
        let help = root.find_subcommand_mut("ping").unwrap().render_long_help().to_string();
        assert!(help.contains("--count") && help.contains("\nExamples:\n") && help.contains(GLOBAL_OPTIONS_HINT));
        let topic = global_options_help(command());
        for option in root.get_arguments().filter(|arg| arg.is_global_set()).filter_map(Arg::get_help) {
            let start: String = option.to_string().chars().take(20).collect();
            assert!(topic.contains(&start) && !help.contains(&start), "{option}");
        }
    }
}
