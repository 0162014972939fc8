//! The arguments of the commands for events, logs, flows, the audit log and notifications.

use crate::cli::values::parse_since;
use arctic_core::model::{FlowState, UnixTime};
use clap::{Args, Subcommand, builder::PossibleValuesParser};

#[derive(Args, Clone)]
pub struct EventsArgs {
    /// Keep printing new events
    #[arg(short, long)]
    pub follow: bool,
    /// Show only events since this time, such as 30m, 1d, 2026-01-31 (UTC) or 2026-01-31T08:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    pub since: Option<UnixTime>,
    /// Show only events of this type, for example peer.unhealthy or peer.*
    #[arg(long = "type", value_name = "TYPE")]
    pub kind: Option<String>,
}

#[derive(Args, Clone)]
pub struct LogsArgs {
    /// Keep printing new log lines
    #[arg(short, long)]
    pub follow: bool,
    /// Show only lines since this time, such as 30m, 1d, 2026-01-31 (UTC) or 2026-01-31T08:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    pub since: Option<UnixTime>,
    /// Lowest log level to show; with -f, this may be more detailed than the agent's own log level
    #[arg(long, value_name = "LEVEL", value_parser = ["error", "warn", "info", "debug", "trace"])]
    pub level: Option<String>,
}

#[derive(Args, Clone)]
pub struct FlowsArgs {
    /// List only the flows of this service
    #[arg(value_name = "SERVICE")]
    pub service: Option<String>,
    /// Keep printing flows as they open, end or are refused
    #[arg(short, long)]
    pub follow: bool,
    /// Explain what one flow waits for, and what would help; name its client as ADDRESS:PORT, ADDRESS or PORT
    #[arg(long, value_name = "CLIENT", conflicts_with = "follow")]
    pub explain: Option<String>,
    /// List only flows in this state
    #[arg(long, value_name = "STATE", value_parser = PossibleValuesParser::new(FlowState::ALL.iter().map(|s| s.text())))]
    pub state: Option<String>,
    /// Maximum number of flows to list; if there are more, the newest are shown
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub limit: u32,
}

#[derive(Subcommand, Clone)]
pub enum AuditCommand {
    /// List the API write requests that the agent has received, with their time, author and result
    #[command(visible_alias = "ls")]
    List {
        /// Maximum number of audit log entries to list; if there are more, the newest are shown
        #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
        limit: u32,
    },
}

#[derive(Subcommand, Clone)]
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
    #[command(visible_aliases = ["rm", "remove"])]
    Delete {
        /// Id of the webhook
        id: String,
    },
}
