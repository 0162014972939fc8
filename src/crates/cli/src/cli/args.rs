//! The command line itself (cli.md §1 and §3). Every command that is listed here works.

mod admission;
mod compose;
mod examples;
mod globals;
mod host;
mod more;

pub use admission::{AdmissionArgs, WaitingHostArgument};
pub use compose::{ApplyArgs, ComposeCommand, DiffArgs, EnvArg, ReachArgs};
pub use globals::{ColorWhen, Format, Globals};
pub use host::{AgentCommand, BackupCommand, BackupRestoreArgs, BackupSaveArgs};
pub use more::{
    ApiArgs, AuditCommand, CacheCommand, CompleteArgs, ConfigCommand, CredentialsCommand, EventsArgs, FlowsArgs,
    LoginArgs, LogsArgs, PerfArgs, PingArgs, RoutesDeleteArgs, RoutesExplainArgs, Shell, SupportCommand, TestArgs,
    UpArgs,
};

use super::values::{parse_priority, parse_rate_mbps};
use arctic_core::model::{PeerStatus, PublicKey, Transport, default_priority};
use clap::{
    Arg, Args, CommandFactory, FromArgMatches, Parser, Subcommand, builder::PossibleValuesParser, parser::ValueSource,
};
use std::{ffi::OsString, path::PathBuf};

/// Arctic carries chosen traffic between sites over encrypted, tuned tunnels.
#[derive(Parser)]
#[command(name = "arctic", version = arctic_core::model::VERSION)]
#[command(arg_required_else_help = true, subcommand_required = true, disable_help_subcommand = true)]
#[command(after_help = "Exit codes: 0 done, 1 general, 2 usage, 3 config, 4 agent not reachable, 5 not allowed, \
    6 degraded or partial, 7 not applied in time, 8 refused by license or limit. More: arctic help exit-codes")]
pub struct Cli {
    #[command(flatten)]
    pub globals: Globals,
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Parses; `-h` leaves out the global options, which `--help` lists. An empty variable counts as not set.
    pub fn try_parse_args(args: Vec<OsString>) -> Result<Cli, clap::Error> {
        let brief = |arg: Arg| {
            let is_empty = arg.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
            let arg = if is_empty { arg.env(None::<&str>) } else { arg };
            if arg.is_global_set() { arg.hide_short_help(true).hide_env_values(true) } else { arg }
        };
        let mut command = command().mut_args(brief);
        let matches = command.try_get_matches_from_mut(args)?;
        let mut cli = Cli::from_arg_matches(&matches)?;
        let is_typed = |arg: &&Arg| matches.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine);
        let variables = command.get_arguments().filter(is_typed).filter_map(Arg::get_env);
        cli.globals.overridden = variables.map(Into::into).collect();
        Ok(cli)
    }
}

/// The whole command line, with examples.
pub fn command() -> clap::Command {
    examples::with_examples(Cli::command())
}

#[derive(Subcommand)]
pub enum Command {
    /// Make the agent of this host a member: the first of a new cluster, or with --join one more
    Up(UpArgs),
    /// Give a new agent its license and save its credential
    Bootstrap(BootstrapArgs),
    /// Save a credential for a cluster that runs already
    Login(LoginArgs),
    /// Peers of the cluster
    #[command(subcommand, visible_alias = "peer")]
    Peers(PeersCommand),
    /// Services: directed carriers between two peers
    #[command(subcommand, visible_aliases = ["service", "svc"])]
    Services(ServicesCommand),
    /// Routes: which traffic a service carries
    #[command(subcommand, visible_alias = "route")]
    Routes(RoutesCommand),
    /// Peers and services of a cluster in one file
    #[command(subcommand)]
    Compose(ComposeCommand),
    /// Clients of the API and what they may do
    #[command(subcommand, visible_alias = "credential")]
    Credentials(CredentialsCommand),
    /// The cluster as a whole
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// License of the agent
    #[command(subcommand)]
    License(LicenseCommand),
    /// Take the called agent out of its cluster for good; same as peers remove-self
    RemoveSelf,
    /// The agent and its cluster on one screen (exit 4 when unreachable, 6 when degraded)
    Status,
    /// What is wrong, with a command that mends each; works without an agent too (exit 4 without one, 6 when a check fails)
    Doctor,
    /// Ask a peer by every way that leads to it: API, TCP, kcp, IP tunnel (exit 4 when none answers, 6 when some do)
    Ping(PingArgs),
    /// How fast the path to a peer is, and with --compare whether Arctic gains anything on it
    Perf(PerfArgs),
    /// Open a connection as a client would, and say who refused it
    Test(TestArgs),
    /// Who uses which service, how much, and who was refused
    Flows(FlowsArgs),
    /// Services and their busiest flows on one screen, each second anew: q quits, s sorts, p pauses
    Top,
    /// What happened to peers, services and the cluster
    Events(EventsArgs),
    /// Who changed what
    #[command(subcommand)]
    Audit(AuditCommand),
    /// What the agent logs
    Logs(LogsArgs),
    /// What others need to see who are to help
    #[command(subcommand)]
    Support(SupportCommand),
    /// Whether the agent works (exit 4 when unreachable, 6 when not ready)
    Health {
        /// Every check of the agent, not only that it lives
        #[arg(long)]
        readyz: bool,
    },
    /// Versions of CLI and agent; with -v the license keys that this build embeds
    Version,
    /// The config file of this command
    #[command(subcommand)]
    Config(ConfigCommand),
    /// What completions know
    #[command(subcommand)]
    Cache(CacheCommand),
    /// What a field means: of the API, the cluster file or the config file
    Explain {
        /// For example bandwidth_limit_mbps, service.state or peer
        #[arg(value_name = "FIELD")]
        field: String,
    },
    /// Any request to the API, with the credential of the config file
    Api(ApiArgs),
    /// Print the completions of a shell
    Completion {
        #[arg(value_enum, value_name = "SHELL")]
        shell: Shell,
    },
    /// Print the manual page
    Man {
        /// Write one page for each command into this directory, instead of the page of arctic to stdout
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
    /// Help about a command, a topic or an error code
    Help {
        /// A command, exit-codes, environment, files, output, names, or an error code
        #[arg(value_name = "TOPIC")]
        topic: Vec<String>,
    },
    #[command(name = "__complete", hide = true)]
    Complete(CompleteArgs),
    /// The agent itself
    #[command(subcommand)]
    Agent(AgentCommand),
    /// The agent of this host in one file: its identity and all it knows
    #[command(subcommand)]
    Backup(BackupCommand),
}

#[derive(Args)]
pub struct BootstrapArgs {
    /// License document; - is stdin
    #[arg(long, value_name = "FILE")]
    pub license_file: Option<PathBuf>,
    /// Name of the agent
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Make the new cluster the current one
    #[arg(long)]
    pub set_current: bool,
}

#[derive(Subcommand)]
pub enum PeersCommand {
    /// All peers. STATUS: discovered, handshaking, healthy, unhealthy, unreachable; RTT: round trip of heartbeats
    #[command(visible_alias = "ls")]
    List(PeersListArgs),
    /// Everything about one peer
    #[command(visible_alias = "show")]
    Get(PeerArgument),
    /// Add a bootstrapped agent to the cluster
    Add(PeersAddArgs),
    /// Print the line by which one more host joins; it is good for an hour
    Invite,
    /// List the hosts that called this agent and are waiting for approval
    Pending,
    /// Let a waiting host join the cluster
    Approve(WaitingHostArgument),
    /// Refuse a waiting host
    Reject(WaitingHostArgument),
    /// Change the name or QoS that the called agent gives a peer
    Update(PeersUpdateArgs),
    /// Remove a peer with its services and routes, and set the admission mode to approval
    #[command(visible_alias = "rm")]
    Delete(PeerArgument),
    /// Take the called agent out of its cluster for good
    RemoveSelf,
}

#[derive(Args)]
pub struct PeerArgument {
    /// Id, id prefix or name; not the global `--peer`
    #[arg(id = "peer_argument", value_name = "PEER")]
    pub peer: String,
}

#[derive(Args)]
pub struct PeersListArgs {
    /// Without the peer of the called agent
    #[arg(long, conflicts_with = "local")]
    pub remote: bool,
    /// Only the peer of the called agent
    #[arg(long)]
    pub local: bool,
    /// Only peers in this status
    #[arg(long, value_name = "STATUS", value_parser = PossibleValuesParser::new(PeerStatus::ALL.iter().map(|s| s.text())))]
    pub status: Option<String>,
}

#[derive(Args)]
pub struct PeersAddArgs {
    /// Address of the new agent; several are its ordered endpoints (port 8080 unless given)
    #[arg(required = true, value_name = "HOST[:PORT]")]
    pub endpoints: Vec<String>,
    /// Name of the peer here
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Public key the agent must have, base64
    #[arg(long, value_name = "BASE64")]
    pub public_key: Option<PublicKey>,
}

#[derive(Args)]
pub struct PeersUpdateArgs {
    #[command(flatten)]
    pub argument: PeerArgument,
    /// Name of the peer here
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    #[command(flatten)]
    pub qos: Qos,
}

#[derive(Subcommand)]
pub enum ServicesCommand {
    /// All services. FLAGS: I own interface, T fully transparent, Q bandwidth limit
    #[command(visible_alias = "ls")]
    List(ServicesListArgs),
    /// Everything about one service, with its routes
    #[command(visible_alias = "show")]
    Get { service: String },
    /// Create a service; it carries nothing until routes are added
    Create(ServicesCreateArgs),
    /// Change a service; what is not given stays
    Update(ServicesUpdateArgs),
    /// Delete services with their routes
    #[command(visible_alias = "rm")]
    Delete(ServicesDeleteArgs),
}

#[derive(Args)]
pub struct ServicesListArgs {
    /// Only services from this peer
    #[arg(long, value_name = "PEER")]
    pub source_peer: Option<String>,
    /// Only services to this peer
    #[arg(long, value_name = "PEER")]
    pub target_peer: Option<String>,
    #[command(flatten)]
    pub requires_interface: RequiresInterface,
}

#[derive(Args)]
pub struct ServicesCreateArgs {
    /// Peer where the traffic leaves the tunnel
    #[arg(long, value_name = "PEER")]
    pub target_peer: Option<String>,
    /// Peer where the traffic enters [default: the called agent's]
    #[arg(long, value_name = "PEER")]
    pub source_peer: Option<String>,
    #[command(flatten)]
    pub fields: ServiceFields,
}

#[derive(Args)]
pub struct ServicesUpdateArgs {
    #[arg(value_name = "SERVICE")]
    pub service: String,
    #[command(flatten)]
    pub fields: ServiceFields,
}

/// What `services create` sets and `services update` changes.
#[derive(Args)]
pub struct ServiceFields {
    /// Unique name [default at creation: SOURCE-to-TARGET]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Another target, while those before it do not answer; may be repeated
    #[arg(long = "or", value_name = "PEER")]
    pub fallbacks: Vec<String>,
    /// tcp, kcp, or auto for what serves the path best [default: tcp]
    #[arg(long, value_name = "TRANSPORT")]
    pub transport: Option<Transport>,
    #[command(flatten)]
    pub requires_interface: RequiresInterface,
    #[command(flatten)]
    pub fully_transparent: FullyTransparent,
    #[command(flatten)]
    pub fail_closed: FailClosed,
    /// Address of the interface, for example 192.168.100.10/24
    #[arg(long, value_name = "CIDR")]
    pub desired_ipv4: Option<String>,
    /// IPv6 address of the interface
    #[arg(long, value_name = "CIDR")]
    pub desired_ipv6: Option<String>,
    /// Mbit/s, or 500Mbit, 1.5G; 0 is unlimited
    #[arg(long, value_name = "RATE", value_parser = parse_rate_mbps)]
    pub bandwidth_limit: Option<u32>,
}

/// `--flag`, `--flag=false` and `--no-flag` (cli.md §1); the last one given wins.
macro_rules! switch {
    ($name:ident, $field:ident, $no:ident, $help:literal) => {
        #[derive(Args)]
        pub struct $name {
            #[doc = $help]
            #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
            #[arg(default_missing_value = "true", overrides_with = stringify!($no))]
            $field: Option<bool>,
            #[arg(long, hide = true, overrides_with = stringify!($field))]
            $no: bool,
        }

        impl $name {
            pub fn given(&self) -> Option<bool> {
                if self.$no { Some(false) } else { self.$field }
            }
        }
    };
}

switch!(Qos, qos, no_qos, "Whether traffic to this peer is shaped; --no-qos for not");
switch!(
    RequiresInterface,
    requires_interface,
    no_requires_interface,
    "With an interface of its own (MACVLAN); --no-requires-interface for without"
);
switch!(
    FullyTransparent,
    fully_transparent,
    no_fully_transparent,
    "Keep the client's address at the destination (TCP only, needs an interface)"
);
switch!(FailClosed, fail_closed, no_fail_closed, "Drop traffic that cannot be carried, instead of using plain routing");

#[derive(Args)]
pub struct ServicesDeleteArgs {
    #[arg(value_name = "SERVICE", required_unless_present = "all", conflicts_with = "all")]
    pub services: Vec<String>,
    /// Every service to the peer of --target-peer
    #[arg(long, requires = "target_peer")]
    pub all: bool,
    /// With --all: the peer whose services go
    #[arg(long, value_name = "PEER", requires = "all")]
    pub target_peer: Option<String>,
}

#[derive(Subcommand)]
pub enum RoutesCommand {
    /// Routes in evaluation order, of one service or of all
    #[command(visible_alias = "ls")]
    List {
        /// Only routes of this service
        #[arg(long, value_name = "SERVICE")]
        service: Option<String>,
    },
    /// Add a route to a service
    Add(RoutesAddArgs),
    /// Change a route; "" clears a network
    Update(RoutesUpdateArgs),
    /// Which service takes a packet, and why
    Explain(RoutesExplainArgs),
    /// Delete a route, named by its network or by its id
    #[command(visible_alias = "rm")]
    Delete(RoutesDeleteArgs),
}

#[derive(Args)]
pub struct RoutesAddArgs {
    /// Traffic to this network; the same as --dest-cidr
    #[arg(value_name = "NETWORK", conflicts_with = "dest_cidr")]
    pub network: Option<String>,
    #[arg(long, value_name = "SERVICE")]
    pub service: Option<String>,
    /// Instead of a service: by way of this peer, with a service that is made if there is none
    #[arg(long, value_name = "PEER", conflicts_with = "service")]
    pub via: Option<String>,
    /// Traffic from this network; without it any source matches
    #[arg(long, value_name = "CIDR")]
    pub source_cidr: Option<String>,
    /// Traffic to this network; without it any destination matches
    #[arg(long, value_name = "CIDR")]
    pub dest_cidr: Option<String>,
    /// Among equally specific routes the higher value wins
    #[arg(long, value_name = "0-65535", value_parser = parse_priority, default_value_t = default_priority())]
    pub priority: u16,
}

#[derive(Args)]
pub struct RoutesUpdateArgs {
    #[arg(long, value_name = "SERVICE")]
    pub service: Option<String>,
    /// Id of the route in its service
    #[arg(long, value_name = "ID")]
    pub route: Option<u32>,
    /// Traffic from this network; "" for any source
    #[arg(long, value_name = "CIDR")]
    pub source_cidr: Option<String>,
    /// Traffic to this network; "" for any destination
    #[arg(long, value_name = "CIDR")]
    pub dest_cidr: Option<String>,
    /// Among equally specific routes the higher value wins
    #[arg(long, value_name = "0-65535", value_parser = parse_priority)]
    pub priority: Option<u16>,
}

#[derive(Subcommand)]
pub enum ClusterCommand {
    /// Ids, key and version of the agent; needs no credential
    Identity,
    /// Members and whether their registries agree
    Status,
    /// Run a gossip round with every peer now and wake all reconcilers
    Sync,
    /// Show or set whether a host that has the license can join without approval
    Admission(AdmissionArgs),
    /// Make the agent a cluster of its own
    Init {
        /// Although it belongs to one: a new cluster id, and everything of other peers goes
        #[arg(long)]
        force: bool,
    },
    /// The cluster lock, which keeps single writes out while somebody changes many things
    #[command(subcommand)]
    Lock(LockCommand),
}

#[derive(Subcommand)]
pub enum LockCommand {
    /// Who holds the lock, what for, and until when
    #[command(visible_alias = "show")]
    Status,
    /// Release your own lock
    Clear {
        /// End the lock of anyone (needs admin scope or the recovery token)
        #[arg(long)]
        force: bool,
    },
}

#[derive(Subcommand)]
pub enum LicenseCommand {
    /// State, expiry, use and limits
    Status,
    /// The license document
    Show,
    /// Replace the license of the called agent; it takes effect at once
    Update(LicenseUpdateArgs),
    /// Make a license for your own hosts, signed by a key that you keep; for builds without a vendor's keys
    Create(LicenseCreateArgs),
}

/// A hundred years, because older agents stop their services after the end date of a self-made license.
pub const LICENSE_DAYS: u32 = 36500;

#[derive(Args)]
pub struct LicenseCreateArgs {
    /// Whose hosts they are
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Sign with the key that exists; name and limits of the license that is replaced stay
    #[arg(long)]
    pub renew: bool,
    /// Days until its end date, from which agents warn but keep working
    #[arg(long, value_name = "N", default_value_t = LICENSE_DAYS, value_parser = clap::value_parser!(u32).range(1..=36500))]
    pub days: u32,
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub max_nodes: Option<u32>,
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub max_services: Option<u32>,
    /// The license to write; - is stdout
    #[arg(long, value_name = "FILE", default_value = "license.json")]
    pub out: PathBuf,
    /// The secret key that signs; - is stdout, or stdin with --renew [default: ~/.config/arctic/license.key]
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
}

#[derive(Args)]
pub struct LicenseUpdateArgs {
    /// License document; - is stdin
    #[arg(long, value_name = "FILE")]
    pub license_file: Option<PathBuf>,
    /// On every peer of the cluster, through the called agent
    #[arg(long)]
    pub all: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of the command and all below it, without what every command has.
    fn helps(command: &mut clap::Command) -> String {
        let text = command.render_long_help().to_string();
        let own = text.split("\nGlobal options:").next().unwrap_or_default().trim_end();
        let path = command.get_bin_name().unwrap_or("arctic").to_owned();
        let below: String =
            command.get_subcommands_mut().filter(|below| below.get_name() != "help").map(helps).collect();
        format!("===== {path}\n{own}\n\n{below}")
    }

    #[test]
    fn the_help_of_every_command() {
        let mut command = command().term_width(100);
        command.build();
        insta::assert_snapshot!(helps(&mut command));
    }

    #[test]
    fn the_command_tree_is_consistent() {
        command().debug_assert();
    }

    #[test]
    fn no_argument_of_a_command_is_taken_for_a_global_one() {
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
    fn singular_and_short_forms_are_aliases() {
        for line in ["peer ls", "service list", "svc ls", "route ls", "peers rm p", "services show s", "peer show p"] {
            assert!(Cli::try_parse_from(["arctic"].into_iter().chain(line.split(' '))).is_ok(), "{line}");
        }
    }
}
