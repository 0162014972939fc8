//! The arguments of `arctic peers invite` and `arctic peers invitations`.

use crate::cli::values::parse_duration;
use arctic_cluster::handshake::{INVITATION_LIFETIME_MAX, INVITATION_USES_MAX};
use clap::{Args, Subcommand, value_parser};

#[derive(Args, Clone)]
pub struct InviteArgs {
    /// Admit the host as a restricted member, which manages only itself and its own services; this also sets the
    /// admission mode to approval
    #[arg(long)]
    pub restricted: bool,
    /// Networks that the restricted member may offer, separated by commas [default: private networks that are not in
    /// use elsewhere]
    #[arg(long, value_name = "NETWORK", requires = "restricted", value_delimiter = ',', value_parser = super::sites::parse_network)]
    pub networks: Vec<ipnet::IpNet>,
    /// Number of hosts that may join with the invitation [default: 1]
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..=INVITATION_USES_MAX as u64))]
    pub uses: Option<u64>,
    /// How long the invitation is valid, such as 30d [default: 1h]
    #[arg(long, value_name = "TIME", value_parser = parse_lifetime_s)]
    pub valid_for: Option<u64>,
}

fn parse_lifetime_s(text: &str) -> Result<u64, &'static str> {
    let seconds = parse_duration(text).ok().filter(|_| text.ends_with(char::is_alphabetic)).map(|time| time.as_secs());
    let seconds = seconds.filter(|seconds| (1..=INVITATION_LIFETIME_MAX.as_secs()).contains(seconds));
    seconds.ok_or("expected a duration with its unit, from 1s to 366d, such as 12h or 30d")
}

#[derive(Subcommand, Clone)]
pub enum InvitationsCommand {
    /// List the invitations that the connected agent has created
    #[command(visible_alias = "ls")]
    List,
    /// Revoke an invitation; the hosts that have joined with it stay members
    #[command(visible_aliases = ["delete", "rm", "remove"])]
    Revoke {
        /// Id of the invitation, as `arctic peers invitations list` shows it
        #[arg(value_name = "ID")]
        id: String,
    },
}
