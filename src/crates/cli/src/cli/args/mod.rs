//! The definition of the command line (cli.md §1 and §3). Doc comments on commands and arguments are their help texts.

mod admission;
mod capture;
mod class;
mod completion;
mod compose;
mod config;
mod credentials;
mod diagnostics;
mod examples;
mod globals;
mod help;
mod host;
mod invitations;
mod monitoring;
mod raw_api;
#[cfg(test)]
mod reference;
mod routes;
mod sites;
mod spelling;
mod switches;
mod up;
mod uplinks;
mod usage;

pub(crate) use admission::{AdmissionArgs, WaitingHostArgument};
pub(crate) use capture::CaptureCommand;
pub(crate) use class::ClassArg;
pub(crate) use completion::CompleteArgs;
pub use completion::Shell;
pub(crate) use compose::{ApplyArgs, ComposeCommand, DiffArgs, EnvArg, ReachArgs};
pub(crate) use config::{CacheCommand, ConfigCommand};
pub(crate) use credentials::{CredentialsCommand, LoginArgs};
pub(crate) use diagnostics::{PerfArgs, PingArgs, SupportCommand, TestArgs};
pub(crate) use globals::{ColorWhen, Format, Globals};
pub(crate) use help::global_options_help;
pub use host::AgentCommand;
pub(crate) use host::{BackupCommand, BackupRestoreArgs, BackupSaveArgs};
pub(crate) use invitations::{InvitationsCommand, InviteArgs};
pub(crate) use monitoring::{AuditCommand, EventsArgs, FlowsArgs, LogsArgs, NotificationsCommand};
pub(crate) use raw_api::ApiArgs;
pub(crate) use routes::{RoutesAddArgs, RoutesCommand, RoutesDeleteArgs, RoutesExplainArgs, RoutesUpdateArgs};
pub(crate) use sites::{PolicyCommand, RuleArgs, SitesCommand};
pub use switches::*;
pub(crate) use up::UpArgs;
pub(crate) use uplinks::{UplinkArgs, UplinksCommand};
pub(crate) use usage::{UsageArgs, parse_day};

use super::values::{parse_rate_mbps, parse_transport};
use arctic_core::model::{PeerStatus, PublicKey, Transport};
use clap::{
    Arg, Args, CommandFactory, FromArgMatches, Parser, Subcommand, builder::PossibleValuesParser, parser::ValueSource,
};
use std::{ffi::OsString, path::PathBuf};

/// Arctic speeds up and encrypts traffic between sites, with no change to clients or servers.
#[derive(Parser)]
#[command(name = "arctic", version = arctic_core::model::VERSION)]
#[command(arg_required_else_help = true, subcommand_required = true, disable_help_subcommand = true)]
pub struct Cli {
    #[command(flatten)]
    pub globals: Globals,
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Parses the arguments. An empty environment variable counts as not set.
    pub(crate) fn try_parse_args(args: Vec<OsString>) -> Result<Cli, clap::Error> {
        let without_empty_variable = |arg: Arg| {
            let is_empty = arg.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
            if is_empty { arg.env(None::<&str>) } else { arg }
        };
        let mut command = spelling::with_any_spelling(command()).mut_args(without_empty_variable);
        let matches = command.try_get_matches_from_mut(&args).or_else(|error| {
            let respelled = sites::as_cluster_wide(&args).filter(|_| error.use_stderr());
            command.try_get_matches_from_mut(respelled.ok_or(error)?)
        })?;
        let mut cli = Cli::from_arg_matches(&matches)?;
        let is_typed = |arg: &&Arg| matches.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine);
        let variables = command.get_arguments().filter(is_typed).filter_map(Arg::get_env);
        cli.globals.overridden = variables.map(Into::into).collect();
        Ok(cli)
    }
}

/// Returns the command tree with its examples and the layout of its help.
pub fn command() -> clap::Command {
    help::with_layout(examples::with_examples(Cli::command()))
}

#[derive(Subcommand, Clone)]
pub enum Command {
    /// Create a cluster on this host, join one, or end a pause
    ///
    /// You can repeat this command to correct its flags. With --peer, it only ends the pause of that host.
    Up(UpArgs),
    /// Pause this host's routes until `arctic up`
    ///
    /// The pause outlasts a reboot. New flows take plain routing where that can deliver them, and proxied connections run to
    /// their end. All traffic of fail-closed services is dropped. The host stays a member, can be managed, and still delivers the traffic of its peers.
    Down,
    /// Give a new agent its license, and save the credential that it returns
    Bootstrap(BootstrapArgs),
    /// Save a credential for an existing cluster in the config file
    Login(LoginArgs),
    /// List, add and remove the peers of the cluster
    #[command(subcommand, visible_alias = "peer")]
    Peers(PeersCommand),
    /// Manage services, which carry traffic from one peer to another
    #[command(subcommand, visible_aliases = ["service", "svc"])]
    Services(ServicesCommand),
    /// Manage routes, which choose the traffic that a service carries
    #[command(subcommand, visible_alias = "route")]
    Routes(RoutesCommand),
    /// Offer this host's networks to the cluster, and accept those of other hosts
    #[command(subcommand, visible_alias = "site")]
    Sites(SitesCommand),
    /// Limit what this host delivers for other peers
    #[command(subcommand)]
    Policy(PolicyCommand),
    /// Name the links that a host bonds, or keeps in reserve
    #[command(subcommand, visible_alias = "uplink")]
    Uplinks(UplinksCommand),
    /// Manage a cluster's peers, services and routes from one YAML file
    #[command(subcommand)]
    Compose(ComposeCommand),
    /// Manage API credentials and their scopes
    #[command(subcommand, visible_alias = "credential")]
    Credentials(CredentialsCommand),
    /// Inspect and manage the cluster as a whole
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Show, create or replace the license
    #[command(subcommand)]
    License(LicenseCommand),
    /// Permanently remove the connected agent from its cluster
    ///
    /// The agent deletes its database and shuts down. This is the same as `arctic peers remove-self`.
    RemoveSelf,
    /// Show a summary of the agent and its cluster
    ///
    /// The exit code is 4 if the agent is unreachable, and 6 if the agent or its cluster is degraded.
    Status,
    /// Open the web dashboard, already signed in
    ///
    /// The link that this command prints contains an access token, which is valid for one hour.
    Dashboard {
        /// Only print the dashboard's sign-in link, without starting a browser
        #[arg(long)]
        no_open: bool,
    },
    /// Diagnose problems and suggest a fix for each
    ///
    /// If no agent is running, the checks of the host still run and the exit code is 4. The exit code is 6 if a check
    /// fails.
    Doctor {
        /// Also show the problems and the uplinks that the other hosts have reported
        #[arg(long)]
        all: bool,
    },
    /// Ping a peer over the API, tcp, kcp and the IP tunnel
    ///
    /// The exit code is 4 if the peer responds over none of them, and 6 if it responds over only some of those that are
    /// available.
    Ping(PingArgs),
    /// Measure the throughput from or to a peer, or the quality of a call
    Perf(PerfArgs),
    /// Open a test connection as a client would, and show where it fails
    ///
    /// A probe passes the firewalls of this host and of the target peer as the client's packets would. If one of them drops it,
    /// the result names the host, the hook and the chain. With --udp, the exit code is also 0 if the datagram passes every
    /// gateway and the server does not respond.
    Test(TestArgs),
    /// List open, ended and refused flows with their traffic
    Flows(FlowsArgs),
    /// Show who used the links in the last 35 days
    ///
    /// Without options, this lists today's largest clients. KIND is traffic, other (too small to be listed), overhead (added by
    /// Arctic) or bypass (what an uplink carried outside Arctic). SENT and RECEIVED are as the client sees them.
    Usage(UsageArgs),
    /// Show services and their busiest flows, refreshed every second
    ///
    /// Press q to quit, s to change the sort order and p to pause.
    Top,
    /// Show past events of peers, services and the cluster
    Events(EventsArgs),
    /// Show the audit log of who changed what
    #[command(subcommand)]
    Audit(AuditCommand),
    /// Show the agent's log
    Logs(LogsArgs),
    /// Collect diagnostic information for a support request
    #[command(subcommand)]
    Support(SupportCommand),
    /// Check whether the agent is alive or ready
    ///
    /// The exit code is 4 if the agent is unreachable, and 6 if it is not ready.
    Health {
        /// Run all readiness checks instead of only the liveness check
        #[arg(long)]
        readyz: bool,
        /// Also check that this gateway can carry traffic: it is ready, is not paused, and reaches another site
        #[arg(long)]
        gateway: bool,
    },
    /// Show the versions of the CLI, the agent and its peers
    ///
    /// With -v, it also lists the vendor keys with which this build verifies licenses.
    Version,
    /// View and edit the CLI's config file
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Manage the cache of names for shell completion
    #[command(subcommand)]
    Cache(CacheCommand),
    /// Describe a field of the API, the compose file or the config file
    Explain {
        /// Field or object to describe, for example bandwidth_limit_mbps, service.state or peer
        #[arg(value_name = "FIELD")]
        field: String,
    },
    /// Send any request to the API with your saved credential
    Api(ApiArgs),
    /// Print the completion script for a shell
    Completion {
        /// Shell to print the completion script for
        #[arg(value_enum, value_name = "SHELL")]
        shell: Shell,
    },
    /// Print the manual page
    Man {
        /// Write one manual page per command into this directory, instead of printing the main page
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
    /// Show help for a command, a topic or an error code
    Help {
        /// A command, an error code, or one of options, exit-codes, environment, files, output and names
        #[arg(value_name = "TOPIC")]
        topic: Vec<String>,
    },
    #[command(name = "__complete", hide = true)]
    Complete(CompleteArgs),
    /// Install, run, upgrade or remove the agent on this host
    #[command(subcommand)]
    Agent(AgentCommand),
    /// Back up or restore the identity and database of this host's agent
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Post the cluster's problems to a chat service or another webhook
    #[command(subcommand, visible_alias = "notification")]
    Notifications(NotificationsCommand),
    /// Choose which chain of a host's firewall judges the TCP that it captures and delivers
    #[command(subcommand)]
    Capture(CaptureCommand),
}

#[derive(Args, Clone)]
pub struct BootstrapArgs {
    /// File to read the license from, or - for stdin
    #[arg(long, value_name = "FILE")]
    pub license_file: Option<PathBuf>,
    /// Name to give the agent
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Make the new cluster the current one in the config file
    #[arg(long)]
    pub set_current: bool,
}

#[derive(Subcommand, Clone)]
pub enum PeersCommand {
    /// List the peers
    ///
    /// STATUS is discovered, handshaking, healthy, unhealthy or unreachable. RTT is the round-trip time of heartbeats.
    #[command(visible_alias = "ls")]
    List(PeersListArgs),
    /// Show the details of one peer
    #[command(visible_alias = "show")]
    Get(PeerArgument),
    /// Add a bootstrapped agent to the cluster
    Add(PeersAddArgs),
    /// Create an invitation, and print the command that joins with it
    Invite(InviteArgs),
    /// List or revoke invitations
    #[command(subcommand)]
    Invitations(InvitationsCommand),
    /// List the hosts that contacted this agent and are waiting for approval
    Pending,
    /// Approve a host that is waiting to join, and add it to the cluster
    Approve(WaitingHostArgument),
    /// Reject a host that is waiting for approval to join the cluster
    Reject(WaitingHostArgument),
    /// Show which peers know the endpoints of the connected agent
    ///
    /// Exits with 0 if every peer has stored all of them, so that the host may move to any, and otherwise with 7.
    Endpoints,
    /// Change a peer's name or QoS setting on the connected agent
    Update(PeersUpdateArgs),
    /// Remove a peer with its services, routes and the credentials that it issued, and set the admission mode to
    /// approval
    #[command(visible_aliases = ["rm", "remove"])]
    Delete(PeerArgument),
    /// Permanently remove the connected agent from its cluster; the agent deletes its database and shuts down
    RemoveSelf,
}

#[derive(Args, Clone)]
pub struct PeerArgument {
    /// Name, id or id prefix of the peer
    #[arg(id = "peer_argument", value_name = "PEER")]
    pub peer: String,
}

#[derive(Args, Clone)]
pub struct PeersListArgs {
    /// Omit the agent you are connected to from the list
    #[arg(long, conflicts_with = "local")]
    pub remote: bool,
    /// List only the agent you are connected to
    #[arg(long)]
    pub local: bool,
    /// List only peers with this status
    #[arg(long, value_name = "STATUS", value_parser = PossibleValuesParser::new(PeerStatus::ALL.iter().map(|s| s.text())))]
    pub status: Option<String>,
}

#[derive(Args, Clone)]
pub struct PeersAddArgs {
    /// Addresses of the new agent, tried in this order; the default port is 8080
    #[arg(required = true, value_name = "HOST[:PORT]")]
    pub endpoints: Vec<String>,
    /// Name under which the agent you are connected to lists the new peer
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Add the new agent only if it has this public key
    #[arg(long, value_name = "BASE64")]
    pub public_key: Option<PublicKey>,
}

#[derive(Args, Clone)]
pub struct PeersUpdateArgs {
    #[command(flatten)]
    pub argument: PeerArgument,
    /// New name under which the agent you are connected to lists the peer
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    #[command(flatten)]
    pub qos: Qos,
}

#[derive(Subcommand, Clone)]
pub enum ServicesCommand {
    /// List the services
    ///
    /// In the FLAGS column, I means that the service has its own interface, T that it is fully transparent, Q that it
    /// has a bandwidth limit, C that it fails closed, O that it fails open, P that it carries TCP as packets, and A that
    /// it is automatic.
    #[command(visible_alias = "ls")]
    List(ServicesListArgs),
    /// Show the details and routes of one service
    #[command(visible_alias = "show")]
    Get {
        /// Name, id or id prefix of the service
        service: String,
    },
    /// Create a service; it carries no traffic until it has a route or an interface
    Create(ServicesCreateArgs),
    /// Change a service; settings that you omit keep their values
    Update(ServicesUpdateArgs),
    /// Pause the routes of one service; a fail-closed service then drops its traffic
    Pause {
        /// Name, id or id prefix of the service
        service: String,
    },
    /// End the pause of one service
    Resume {
        /// Name, id or id prefix of the service
        service: String,
    },
    /// Delete services and their routes
    #[command(visible_aliases = ["rm", "remove"])]
    Delete(ServicesDeleteArgs),
}

#[derive(Args, Clone)]
pub struct ServicesListArgs {
    /// List only services with this source peer
    #[arg(long, value_name = "PEER")]
    pub source_peer: Option<String>,
    /// List only services with this primary target peer; fallback targets do not count
    #[arg(long, value_name = "PEER")]
    pub target_peer: Option<String>,
    #[command(flatten)]
    pub requires_interface: RequiresInterface,
}

#[derive(Args, Clone)]
pub struct ServicesCreateArgs {
    /// Peer that delivers the service's traffic to its destination
    #[arg(long, value_name = "PEER")]
    pub target_peer: Option<String>,
    /// Peer that captures the clients' traffic for the service [default: the agent you are connected to]
    #[arg(long, value_name = "PEER")]
    pub source_peer: Option<String>,
    #[command(flatten)]
    pub fields: ServiceFields,
}

#[derive(Args, Clone)]
pub struct ServicesUpdateArgs {
    /// Name, id or id prefix of the service
    #[arg(value_name = "SERVICE")]
    pub service: String,
    #[command(flatten)]
    pub fields: ServiceFields,
}

/// The settings that `services create` and `services update` share.
#[derive(Args, Clone)]
pub struct ServiceFields {
    /// Unique name of the service [default for a new service: SOURCE-to-TARGET]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Fallback target peer, used while all earlier target peers are unreachable; may be repeated. An update replaces
    /// all fallbacks, and "" removes them
    #[arg(long = "or", value_name = "PEER")]
    pub fallbacks: Vec<String>,
    /// Transport for the service's TCP traffic: tcp, kcp, or auto to choose the better one for the path [default for a
    /// new service: tcp]
    #[arg(long, value_name = "TRANSPORT", value_parser = parse_transport)]
    pub transport: Option<Transport>,
    #[command(flatten)]
    pub requires_interface: RequiresInterface,
    #[command(flatten)]
    pub fully_transparent: FullyTransparent,
    #[command(flatten)]
    pub fail_closed: FailClosed,
    #[command(flatten)]
    pub avoid_metered: AvoidMetered,
    /// IPv4 address of the service's interface, for example 192.168.100.10/24
    #[arg(long, value_name = "CIDR")]
    pub desired_ipv4: Option<String>,
    /// IPv6 address of the service's interface
    #[arg(long, value_name = "CIDR")]
    pub desired_ipv6: Option<String>,
    /// Bandwidth limit of the service in Mbit/s, or with a unit such as 500Mbit or 1.5G; 0 means unlimited
    #[arg(long, value_name = "RATE", value_parser = parse_rate_mbps)]
    pub bandwidth_limit: Option<u32>,
    #[command(flatten)]
    pub class: ClassArg,
    #[command(flatten)]
    pub fail_open: switches::FailOpen,
    #[command(flatten)]
    pub tcp_as_packets: switches::TcpAsPackets,
    #[command(flatten)]
    pub answer_early: switches::AnswerEarly,
}

#[derive(Args, Clone)]
pub struct ServicesDeleteArgs {
    /// Names, ids or id prefixes of the services
    #[arg(value_name = "SERVICE", required_unless_present = "all", conflicts_with = "all")]
    pub services: Vec<String>,
    /// Delete every service whose primary target is --target-peer, except automatic ones
    #[arg(long, requires = "target_peer")]
    pub all: bool,
    /// With --all, the target peer whose services are deleted
    #[arg(long, value_name = "PEER", requires = "all")]
    pub target_peer: Option<String>,
}

#[derive(Subcommand, Clone)]
pub enum ClusterCommand {
    /// Show the agent's peer, cluster and license ids, public key and version; this needs no credential
    Identity,
    /// Show the peers and whether their copies of the cluster state are in sync
    Status,
    /// Sync the cluster state with every peer now, and make the agent apply its services to its host again
    Sync,
    /// Show or set whether a host that has the license can join without approval
    Admission(AdmissionArgs),
    /// Start a new cluster that contains only the connected agent
    Init {
        /// Proceed even if the agent is in a cluster: it gets a new cluster id, and deletes its copy of the services,
        /// the other peers and the credentials that they issued
        #[arg(long)]
        force: bool,
    },
    /// Inspect or clear the lock that blocks other changes during a compose apply
    #[command(subcommand)]
    Lock(LockCommand),
}

#[derive(Subcommand, Clone)]
pub enum LockCommand {
    /// Show who holds the cluster lock, why, and until when
    #[command(visible_alias = "show")]
    Status,
    /// Release the cluster lock if you hold it
    Clear {
        /// Release the cluster lock even if someone else holds it (needs the admin scope or the recovery token)
        #[arg(long)]
        force: bool,
    },
}

#[derive(Subcommand, Clone)]
pub enum LicenseCommand {
    /// Show the license's state, expiry date, limits and usage
    Status,
    /// Show the license document
    Show,
    /// Replace the license of the connected agent, with immediate effect
    Update(LicenseUpdateArgs),
    /// Create a self-signed license for your own hosts
    ///
    /// The command writes the license and, unless you pass --renew, a new secret key that signs it. Builds that contain
    /// a vendor's keys do not accept such a license.
    Create(LicenseCreateArgs),
}

/// The default validity of a self-signed license in days. It is a hundred years, so that nobody has to renew it.
pub(crate) const LICENSE_DAYS: u32 = 36500;

#[derive(Args, Clone)]
pub struct LicenseCreateArgs {
    /// Name of the licensee, such as your organization
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Sign a new license with the existing key, keeping the previous license's name and limits by default; `arctic
    /// license update` then installs it
    #[arg(long)]
    pub renew: bool,
    /// Days until the self-signed license expires; agents then warn but keep working
    #[arg(long, value_name = "N", default_value_t = LICENSE_DAYS, value_parser = clap::value_parser!(u32).range(1..=36500))]
    pub days: u32,
    /// Maximum number of peers that the license allows in the cluster
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub max_nodes: Option<u32>,
    /// Maximum number of services that the license allows in the cluster
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub max_services: Option<u32>,
    /// File to write the license to, or - for stdout
    #[arg(long, value_name = "FILE", default_value = "license.json")]
    pub out: PathBuf,
    /// File to write the new secret signing key to, or with --renew to read the existing key from; - means stdout or
    /// stdin [default: ~/.config/arctic/license.key]
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
}

#[derive(Args, Clone)]
pub struct LicenseUpdateArgs {
    /// File to read the new license from, or - for stdin
    #[arg(long, value_name = "FILE")]
    pub license_file: Option<PathBuf>,
    /// Replace the license on every peer of the cluster
    #[arg(long)]
    pub all: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_argument_has_help() {
        fn check(command: &clap::Command) {
            for argument in command.get_arguments().filter(|argument| !argument.is_hide_set()) {
                assert!(argument.get_help().is_some(), "{} {}", command.get_name(), argument.get_id());
            }
            command.get_subcommands().for_each(check);
        }
        check(&Cli::command());
    }

    #[test]
    fn the_command_tree_is_consistent() {
        command().debug_assert();
    }

    #[test]
    fn no_argument_shares_its_id_with_a_global_option() {
        fn check(command: &clap::Command, globals: &[String]) {
            for argument in command.get_arguments().filter(|a| !a.is_global_set()) {
                let id = argument.get_id().as_str();
                assert!(!globals.iter().any(|g| g == id), "{} {id}", command.get_name());
            }
            command.get_subcommands().for_each(|c| check(c, globals));
        }
        let command = command();
        let globals = command.get_arguments().filter(|a| a.is_global_set()).map(|a| a.get_id().to_string());
        let globals: Vec<String> = globals.collect();
        assert!(globals.iter().any(|g| g == "peer"));
        check(&command, &globals);
    }

    fn create(extra: &[&str]) -> ServicesCreateArgs {
        let args = ["arctic", "services", "create", "--target-peer", "tokyo"].iter().chain(extra);
        match Cli::try_parse_from(args).unwrap_or_else(|e| panic!("{e}")).command {
            Command::Services(ServicesCommand::Create(args)) => args,
            _ => unreachable!("services create was parsed"),
        }
    }

    #[test]
    fn booleans_take_the_bare_the_valued_and_the_negated_form() {
        let given = |extra: &[&str]| create(extra).fields.requires_interface.given();
        assert_eq!(given(&[]), None);
        assert_eq!(given(&["--requires-interface"]), Some(true));
        assert_eq!(given(&["--requires-interface=false"]), Some(false));
        assert_eq!(given(&["--no-requires-interface"]), Some(false));
        assert_eq!(given(&["--no-requires-interface", "--requires-interface"]), Some(true));
        assert_eq!(create(&["--fully-transparent"]).fields.fully_transparent.given(), Some(true));
    }

    #[test]
    fn remove_and_rm_are_accepted_wherever_delete_is() {
        fn check(command: &clap::Command) {
            let names = Vec::from_iter(command.get_all_aliases().chain([command.get_name()]));
            for object in names.iter().filter_map(|name| name.strip_prefix("delete")) {
                for verb in ["remove", "rm"] {
                    assert!(names.contains(&&*format!("{verb}{object}")), "{verb} is missing from {names:?}");
                }
            }
            command.get_subcommands().for_each(check);
        }
        check(&Cli::command());
    }

    #[test]
    fn singular_and_short_forms_are_aliases() {
        for line in ["peer ls", "service list", "svc ls", "route ls", "peers rm p", "services show s", "peer show p"] {
            assert!(Cli::try_parse_from(["arctic"].into_iter().chain(line.split(' '))).is_ok(), "{line}");
        }
    }
}
