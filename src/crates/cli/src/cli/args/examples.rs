//! The examples in each command's help. Words in capitals are placeholders.

use crate::daemon::settings_file::all_settings;
use clap::Command;

/// Each command with the arguments of its examples. An unlisted command has one example, without arguments. An entry
/// that contains the command itself is used as the whole line.
const EXAMPLES: &[(&str, &[&str])] = &[
    (
        "up",
        &[
            "--name london",
            "--name london --inline",
            "--name london --license-file license.json",
            "--name tokyo --join INVITATION",
            "--join INVITATION --advertise 10.71.2.0/24 --accept-routes",
        ],
    ),
    ("down", &["", "--peer tokyo"]),
    (
        "bootstrap",
        &[
            "--url http://lima:8080 --license-file license.json --name lima",
            "--url http://lima:8080 --license-file - --set-current < license.json",
        ],
    ),
    (
        "login",
        &[
            "--url http://tokyo:8080 --recovery-token-file recovery.token",
            "--url http://tokyo:8080 --client-id CLIENT_ID --client-secret-file secret.txt",
        ],
    ),
    ("peers list", &["", "--remote --status healthy", "-o wide"]),
    ("peers get", &["tokyo", "tokyo -j | jq -r .public_key"]),
    ("peers add", &["lima:8080 --name lima", "lima:8080 --debug"]),
    ("peers endpoints", &[""]),
    ("peers pending", &["", "--peer tokyo"]),
    ("peers approve", &["lima"]),
    ("peers reject", &["lima"]),
    ("peers invitations revoke", &["3f9c01ab7e"]),
    (
        "peers invite",
        &["", "--restricted", "--restricted --networks 10.71.3.0/24", "--restricted --uses 50 --valid-for 30d"],
    ),
    ("sites advertise", &["10.71.2.0/24", "10.71.2.0/24 --peer tokyo"]),
    ("sites update", &["--fail-closed", "--fail-closed=false"]),
    ("sites grant", &["lima 10.71.3.0/24,10.71.13.0/24", "lima --clear"]),
    ("sites get", &["", "tokyo"]),
    ("sites forget", &["10.71.2.0/24"]),
    ("sites withdraw", &["10.71.2.0/24"]),
    ("sites accept-routes", &["", "false"]),
    ("policy allow", &["--to 10.71.1.0/24", "--from tokyo,lima --to 10.71.1.0/24 --ports tcp/443,udp/53"]),
    ("policy deny", &["--from lima --to 10.71.1.5"]),
    ("policy delete", &["2"]),
    ("policy set", &["policy.txt", "policy.txt --dry-run"]),
    ("cluster admission", &["", "approval", "license"]),
    ("peers update", &["tokyo --name tokyo-2", "tokyo --qos=false"]),
    ("peers delete", &["tokyo --dry-run", "tokyo --yes"]),
    ("peers remove-self", &["--yes"]),
    ("services list", &["", "--target-peer tokyo -j | jq -r '.[].id'"]),
    ("services get", &["lon-tyo", "lon-tyo -o yaml"]),
    (
        "services create",
        &[
            "--target-peer tokyo",
            "--target-peer tokyo --or oslo",
            "--source-peer oslo --target-peer tokyo --bandwidth-limit 500Mbit",
        ],
    ),
    ("services update", &["lon-tyo --bandwidth-limit 1G --wait", "lon-tyo --name lt"]),
    ("services pause", &["lon-tyo"]),
    ("services resume", &["lon-tyo"]),
    ("services delete", &["lon-tyo --yes", "--all --target-peer tokyo --yes"]),
    ("routes list", &["", "--service lon-tyo"]),
    (
        "routes add",
        &[
            "10.92.0.0/16 --via tokyo",
            "--service lon-tyo --dest-cidr 192.168.100.0/24",
            "--service lon-tyo --source-cidr 10.0.0.0/8 --dest-cidr 0.0.0.0/0 --priority 9",
        ],
    ),
    (
        "routes update",
        &["--service lon-tyo --route 1 --priority 200", "--service lon-tyo --route 1 --dest-cidr 192.168.101.0/24"],
    ),
    (
        "routes explain",
        &["--src 10.71.1.2 --dst 10.71.2.2 --dport 443", "--src 10.71.1.2 --dst 10.71.2.2 --proto udp --dport 53"],
    ),
    ("routes delete", &["10.71.2.0/24", "--service lon-tyo --route 1 --yes"]),
    ("uplinks list", &["", "--peer tokyo -o wide"]),
    ("uplinks add", &["wan0", "wwan0 --role backup --allowance 20GB --renewal-day 15"]),
    ("uplinks update", &["wwan0 --role overflow", "wwan0 --allowance 0"]),
    ("uplinks delete", &["wwan0"]),
    ("compose init", &["--file new.yaml", "--file -"]),
    ("compose export", &["--file live.yaml", "| head"]),
    ("compose fmt", &["cluster.yaml", "--check"]),
    ("compose validate", &["", "cluster.yaml --strict"]),
    ("compose diff", &["", "--prune --exit-code --out plan.json"]),
    ("compose apply", &["", "cluster.yaml --dry-run", "cluster.yaml --prune --yes --wait --confirm-within 2m"]),
    ("compose schema", &["> cluster.schema.json"]),
    ("compose graph", &["", "cluster.yaml -o dot"]),
    ("compose rollback", &["--yes", "1 --dry-run"]),
    ("credentials create", &["--scopes peers.read,services.read --description monitoring"]),
    ("credentials revoke", &["CLIENT_ID --yes"]),
    ("credentials rotate", &["--update-config"]),
    ("credentials replace", &["--yes"]),
    ("cluster identity", &["--url http://tokyo:8080"]),
    ("cluster status", &["", "-j | jq .converged"]),
    ("cluster init", &["", "--force --yes"]),
    ("cluster lock clear", &["", "--force --yes"]),
    ("license status", &["", "--url http://tokyo:8080"]),
    ("license create", &["--name Nordwind", "--renew"]),
    ("license update", &["--license-file license.json", "--license-file license.json --all"]),
    ("remove-self", &["--yes", "--url http://lima:8080 --yes"]),
    ("capture get", &["", "--peer tokyo"]),
    ("capture set", &["forward --dry-run", "forward --peer tokyo", "--delivery forward --wait"]),
    ("notifications list", &[""]),
    ("notifications add", &["https://chat.example.com/hooks/SECRET", "- < webhook.txt"]),
    ("notifications test", &["", "--peer tokyo"]),
    ("notifications delete", &["5f0c1a2b"]),
    ("doctor", &["", "--all", "-j | jq -r '.[] | select(.status == \"fail\").fix'"]),
    ("ping", &["tokyo", "tokyo --count 50"]),
    ("perf", &["tokyo", "tokyo --compare", "tokyo --compare --reverse", "tokyo --call"]),
    ("test", &["10.71.2.10:443", "10.71.2.10:443 --src 10.71.1.10", "10.71.2.10:53 --src 10.71.1.10 --udp"]),
    ("usage", &["", "--uplink lte0 --day tuesday", "--since 30d --by day,uplink --peer tokyo"]),
    ("flows", &["", "lon-tyo --state refused", "-f"]),
    ("dashboard", &["", "--no-open --url http://tokyo:8080"]),
    ("top", &["", "--peer tokyo"]),
    ("events", &["--since 1h --type 'peer.*'", "-f"]),
    ("audit list", &["--limit 20"]),
    ("logs", &["--since 10m", "--peer tokyo --level warn", "-f --level debug"]),
    ("support bundle", &["", "tokyo.tar.gz --peer tokyo"]),
    ("health", &["", "--readyz"]),
    ("version", &["", "-v"]),
    ("config view", &["", "--show-origin"]),
    ("config use-cluster", &["CLUSTER_ID"]),
    ("config rename-cluster", &["CLUSTER_ID prod"]),
    ("config delete-cluster", &["CLUSTER_ID --yes"]),
    ("config add-peer", &["http://oslo:8080 --name oslo"]),
    ("config delete-peer", &["tokyo"]),
    ("config set", &["default_peer tokyo", "output_format json"]),
    ("explain", &["bandwidth_limit_mbps", "service.state"]),
    ("api", &["GET /v1/peers", "PUT /v1/peers/PEER --data '{\"qos_enabled\": false}'"]),
    ("completion", &["source <(arctic completion bash)"]),
    ("man", &["--dir man1", "> arctic.1"]),
    ("help", &["services create", "exit-codes", "CLUSTER_LOCKED"]),
    ("backup save", &["", "/srv/backups/london.backup"]),
    ("backup inspect", &["london.backup"]),
    ("backup restore", &["london.backup --dry-run", "london.backup --yes"]),
    ("agent supervise", &["", "--syslog"]),
    ("agent guard", &[""]),
    ("agent reload", &[""]),
    ("agent check", &["", "-j"]),
    ("agent install", &["", "--env API_PORT=9090"]),
    ("agent upgrade", &["--from ./arctic"]),
    ("agent uninstall", &["", "--purge --yes"]),
];

/// Adds the examples to every command in the tree.
pub(super) fn with_examples(command: Command) -> Command {
    at(command, "")
}

fn at(command: Command, path: &str) -> Command {
    let names: Vec<String> = command.get_subcommands().map(|c| c.get_name().to_owned()).collect();
    let command = names.iter().fold(command, |command, name| {
        let below = if path.is_empty() { name.clone() } else { format!("{path} {name}") };
        command.mut_subcommand(name, |inner| at(inner, &below))
    });
    let command = if path == "agent run" { command.long_about(about_settings()) } else { command };
    match command.has_subcommands() || command.is_hide_set() {
        true => command,
        false => command.after_help(format!("Examples:\n  {}", examples(path).join("\n  "))),
    }
}

fn examples(path: &str) -> Vec<String> {
    let command = format!("arctic {path}");
    let listed = EXAMPLES.iter().find(|(words, _)| *words == path).map_or(&[""][..], |(_, rests)| *rests);
    let line = |rest: &&str| match rest.contains(&command) {
        true => (*rest).to_owned(),
        false => format!("{command} {rest}").trim_end().to_owned(),
    };
    listed.iter().map(line).collect()
}

fn about_settings() -> String {
    let width = all_settings().map(|(variable, ..)| variable.len()).max().unwrap_or(0);
    let line = |(variable, default, what): (&str, &str, &str)| format!("  {variable:width$}  {what} [{default}]\n");
    let lines: String = all_settings().map(line).collect();
    format!(
        "Run the agent in the foreground (needs root)\n\nThe agent reads these settings from the environment, and from /etc/arctic/agent.env once it is installed:\n\n{lines}"
    )
}

#[cfg(test)]
mod tests {
    use super::super::{Cli, command};
    use super::*;

    /// Clap wraps longer lines, and a wrapped example cannot be copied.
    const MAX_LINE_CHARS: usize = 96;

    #[test]
    fn every_command_has_examples_that_parse() {
        fn walk(command: &Command, path: &str, found: &mut Vec<String>) {
            for inner in command.get_subcommands().filter(|c| !c.is_hide_set()) {
                let path = format!("{path} {}", inner.get_name());
                if inner.has_subcommands() {
                    walk(inner, &path, found);
                } else {
                    assert!(inner.get_after_help().is_some(), "{path}");
                    found.push(path.trim_start().to_owned());
                }
            }
        }
        let mut commands = Vec::new();
        walk(&command(), "", &mut commands);
        for (words, _) in EXAMPLES {
            assert!(commands.iter().any(|command| command == words), "{words}");
        }
        for words in &commands {
            for line in examples(words) {
                let own = line.split([' ']).take_while(|w| !["|", ">", "<"].contains(w)).collect::<Vec<_>>();
                assert!(line.contains(&format!("arctic {words}")), "{words}: {line}");
                assert!(line.len() <= MAX_LINE_CHARS, "{line}");
                if !line.contains(['\'', '(']) {
                    assert!(Cli::try_parse_args(own.iter().map(|&w| w.into()).collect()).is_ok(), "{line}");
                }
            }
        }
    }
}
