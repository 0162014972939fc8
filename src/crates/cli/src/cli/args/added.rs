//! The commands that were added after [`Command`] was released. A new variant there would break an exhaustive `match`.

use super::{Cli, Command, Globals};
use arctic_core::model::TcpCapture;
use clap::{Arg, ArgAction, ArgMatches, FromArgMatches, Subcommand, builder::PossibleValuesParser};

#[derive(Subcommand, Clone)]
#[non_exhaustive]
pub enum AddedCommand {
    /// Post the cluster's problems to a chat service or another webhook
    #[command(subcommand, visible_alias = "notification")]
    Notifications(NotificationsCommand),
    #[command(skip)]
    DoctorAll,
    #[command(skip)]
    Supervise { syslog: bool },
    /// Choose which chain of a host's firewall judges captured TCP
    #[command(subcommand)]
    Capture(CaptureCommand),
}

#[derive(Subcommand, Clone)]
#[non_exhaustive]
pub enum CaptureCommand {
    /// Show the host's capture mode, and the rules that its firewall lacks
    Get,
    /// Set the host's capture mode
    ///
    /// With forward, the host's forward rules decide which clients may connect, as they do for UDP. With input, those
    /// rules do not apply to TCP, and the input chain must accept it. Use --dry-run first to see the missing rules.
    Set {
        /// Hook at which the firewall judges a client's new connection
        #[arg(value_name = "MODE", value_parser = PossibleValuesParser::new(TcpCapture::ALL.map(TcpCapture::text)))]
        mode: String,
    },
}

#[derive(Subcommand, Clone)]
#[non_exhaustive]
pub enum NotificationsCommand {
    /// List the webhooks, without the secret part of their URLs
    #[command(visible_alias = "ls")]
    List,
    /// Post to a URL whenever a problem begins or ends on any host
    ///
    /// One administrator posts for the whole cluster. The body is JSON with the field `text`.
    Add {
        /// URL of the webhook, or - to read it from stdin
        #[arg(value_name = "URL")]
        webhook_url: String,
    },
    /// Post a test message from the connected agent
    ///
    /// The exit code is 6 if a webhook does not accept it.
    Test {
        /// Id of the webhook [default: all]
        id: Option<String>,
    },
    /// Stop posting to a webhook
    #[command(visible_alias = "rm")]
    Delete {
        /// Id of the webhook
        id: String,
    },
}

pub(super) fn augment(root: clap::Command) -> clap::Command {
    let help = "Also show the problems and the uplinks that the other hosts have reported";
    let all = Arg::new("all").long("all").action(ArgAction::SetTrue).help(help);
    let help = "Send the log to syslog instead of stdout";
    let supervise = clap::Command::new("supervise")
        .about("Run the agent for an init system other than systemd, with the settings in /etc/arctic/agent.env")
        .arg(Arg::new("syslog").long("syslog").action(ArgAction::SetTrue).help(help));
    AddedCommand::augment_subcommands(root).mut_subcommands(|command| match command.get_name() {
        "doctor" => command.arg(&all),
        "agent" => command.subcommand(&supervise),
        _ => command,
    })
}

/// Reads any command. An added one goes into [`Globals::added`], and `doctor` stands in for it.
pub(super) fn read(matches: &ArgMatches) -> Result<Cli, clap::Error> {
    let added = match matches.subcommand() {
        Some(("doctor", doctor)) if doctor.get_flag("all") => AddedCommand::DoctorAll,
        Some(("agent", agent)) if let Some(flags) = agent.subcommand_matches("supervise") => {
            AddedCommand::Supervise { syslog: flags.get_flag("syslog") }
        }
        Some((name, _)) if AddedCommand::has_subcommand(name) => AddedCommand::from_arg_matches(matches)?,
        _ => return Cli::from_arg_matches(matches),
    };
    Ok(Cli { globals: Globals { added: Some(added), ..Globals::from_arg_matches(matches)? }, command: Command::Doctor })
}
