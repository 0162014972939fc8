//! The command line, with the commands of release 0.2.0.

use arctic_cli::cli::{self as own, args::*};
use arctic_cluster::license::TrustRoots;
use arctic_core::model::PublicKey;
use clap::{ArgMatches, Args, Error, FromArgMatches, Parser, Subcommand, builder::Resettable, error::ErrorKind};
use std::{ffi::OsString, path::PathBuf, process::ExitCode, time::Duration};

/// Arctic speeds up and encrypts traffic between sites, with no change to clients or servers.
#[derive(Parser)]
#[command(name = "arctic", version = arctic_core::model::VERSION)]
#[command(arg_required_else_help = true, subcommand_required = true, disable_help_subcommand = true)]
pub struct Cli {
    #[command(flatten)]
    pub globals: Globals,
    /// `Doctor` stands in for a command that has no variant here. [`run`] still runs the right one.
    #[command(subcommand)]
    pub command: Command,
}

pub enum Command {
    Up(UpArgs),
    Bootstrap(BootstrapArgs),
    Login(LoginArgs),
    Peers(PeersCommand),
    Services(ServicesCommand),
    Routes(RoutesCommand),
    Sites(SitesCommand),
    Policy(PolicyCommand),
    Uplinks(UplinksCommand),
    Compose(ComposeCommand),
    Credentials(CredentialsCommand),
    Cluster(ClusterCommand),
    License(LicenseCommand),
    RemoveSelf,
    Status,
    Dashboard { no_open: bool },
    Doctor,
    Ping(PingArgs),
    Perf(PerfArgs),
    Test(TestArgs),
    Flows(FlowsArgs),
    Top,
    Events(EventsArgs),
    Audit(AuditCommand),
    Logs(LogsArgs),
    Support(SupportCommand),
    Health { readyz: bool },
    Version,
    Config(ConfigCommand),
    Cache(CacheCommand),
    Explain { field: String },
    Api(ApiArgs),
    Completion { shell: Shell },
    Man { dir: Option<PathBuf> },
    Help { topic: Vec<String> },
    Complete(CompleteArgs),
    Agent(AgentCommand),
    Backup(BackupCommand),
}

pub enum AgentCommand {
    Run { replace: Option<u32> },
    Check,
    Install { env: Vec<String> },
    Upgrade { from: Option<PathBuf> },
    Uninstall { purge: bool },
    Reload,
    Prepare,
    Clear,
}

/// Parses the command line. After printing help or a usage error, it returns the exit code as the error.
pub fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Cli, ExitCode> {
    own::parse(args).map(Cli::of)
}

/// Runs a command with the license keys of this build.
#[inline]
pub fn run(cli: &Cli) -> ExitCode {
    own::run(&cli.own(), crate::license::TrustRoots::embedded().into())
}

impl Cli {
    /// Parses the arguments. An empty environment variable counts as not set.
    #[inline]
    pub fn try_parse_args(args: Vec<OsString>) -> Result<Cli, Error> {
        own::Cli::try_parse_args(args).map(Self::of)
    }

    #[inline]
    fn of(own::Cli { globals, command }: own::Cli) -> Self {
        let released = Command::of(command.clone()).ok();
        let globals = Globals::of(globals, released.is_none().then_some(Added(command)));
        Self { globals, command: released.unwrap_or(Command::Doctor) }
    }

    #[inline]
    fn own(&self) -> own::Cli {
        let command = self.globals.added.clone().map_or_else(|| self.command.own(), |added| added.0);
        own::Cli { globals: self.globals.clone().own(), command }
    }
}

/// Declares the global options and their conversions.
macro_rules! globals {
    ($($field:ident: $type:ty,)*) => {
        #[derive(Default, Clone)]
        pub struct Globals {
            $(pub $field: $type,)*
            /// The command to run instead of `Cli::command`.
            pub added: Option<Added>,
        }

        impl Globals {
            fn of(own: own::args::Globals, added: Option<Added>) -> Self {
                Self { $($field: own.$field,)* added }
            }
            fn own(self) -> own::args::Globals {
                own::args::Globals { $($field: self.$field,)* }
            }
        }
    };
}

#[derive(Clone)]
pub struct Added(own::Command);

globals! {
    trust_roots: TrustRoots, url: Option<String>, agent_key: Option<PublicKey>, allow_http: bool, is_pinning: bool,
    cluster: Option<String>, peer: Option<String>, config: Option<PathBuf>, token: Option<String>,
    token_file: Option<PathBuf>, recovery_token: Option<String>, recovery_token_file: Option<PathBuf>,
    output: Option<Format>, json: bool, columns: Vec<String>, no_headers: bool, sort_by: Option<String>,
    filter: Vec<(String, String)>, utc: bool, timeout: Option<Duration>, wait: bool, wait_timeout: Duration,
    dry_run: bool, yes: bool, no_input: bool, debug: bool, trace: bool, quiet: bool, verbose: bool, color: ColorWhen,
    no_color: bool, overridden: Vec<OsString>,
}

/// Converts an enum of commands, and gives it the product's parser. Variants that differ follow the semicolon, each with
/// one arm for each direction.
macro_rules! commands {
    (
        $name:ident: $($variant:ident $(($inner:ident))? $({ $field:ident })?),*;
        $($other:ident: $from_own:pat => $released:expr, $from_released:pat => $own:expr;)*
    ) => {
        impl $name {
            const VARIANTS: &[&str] = &[$(stringify!($variant),)* $(stringify!($other),)*];
            #[inline]
            fn of(own: own::$name) -> Result<Self, Error> {
                Ok(match own {
                    $(own::$name::$variant $(($inner))? $({ $field })? => Self::$variant $(($inner))? $({ $field })?,)*
                    $($from_own => $released,)*
                    _ => return Err(Error::raw(ErrorKind::InvalidSubcommand, "this command needs the arctic program")),
                })
            }
            #[inline]
            fn own(&self) -> own::$name {
                match self {
                    $(Self::$variant $(($inner))? $({ $field })? =>
                        own::$name::$variant $(($inner.clone()))? $({ $field: $field.clone() })?,)*
                    $($from_released => $own,)*
                }
            }
            /// Leaves out later commands, whose names the calling program may use for its own.
            #[inline]
            fn augment(parent: clap::Command, with: fn(clap::Command) -> clap::Command) -> clap::Command {
                let all = with(clap::Command::default().next_display_order(parent.get_subcommands().count()));
                let released = all.get_subcommands().filter(|command| Self::has_subcommand(command.get_name()));
                parent.subcommands(released.map(without_additions))
            }
        }

        impl FromArgMatches for $name {
            #[inline]
            fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
                Self::of(own::$name::from_arg_matches(matches)?)
            }
            #[inline]
            fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
                Self::of(updated(self.own(), matches)?).map(|new| *self = new)
            }
        }
    };
}

commands! {
    Command:
    Up(x), Bootstrap(x), Login(x), Peers(x), Services(x), Routes(x), Sites(x), Policy(x), Uplinks(x), Compose(x),
    Credentials(x), Cluster(x), License(x), RemoveSelf, Status, Dashboard { no_open }, Ping(x), Perf(x), Test(x),
    Flows(x), Top, Events(x), Audit(x), Logs(x), Support(x), Version, Config(x), Cache(x),
    Explain { field }, Api(x), Completion { shell }, Man { dir }, Help { topic }, Complete(x), Backup(x);
    Doctor: own::Command::Doctor { all: false } => Self::Doctor, Self::Doctor => own::Command::Doctor { all: false };
    Health: own::Command::Health { readyz, gateway: false } => Self::Health { readyz },
        Self::Health { readyz } => own::Command::Health { readyz: *readyz, gateway: false };
    Agent: own::Command::Agent(x) => Self::Agent(AgentCommand::of(x)?), Self::Agent(x) => own::Command::Agent(x.own());
}
commands! {
    AgentCommand:
    Run { replace }, Check, Install { env }, Upgrade { from }, Uninstall { purge }, Reload, Prepare, Clear;
}

macro_rules! subcommands {
    ($name:ident) => {
        #[inline]
        fn augment_subcommands(parent: clap::Command) -> clap::Command {
            Self::augment(parent, own::$name::augment_subcommands)
        }
        #[inline]
        fn augment_subcommands_for_update(parent: clap::Command) -> clap::Command {
            Self::augment(parent, own::$name::augment_subcommands_for_update)
        }
        #[inline]
        fn has_subcommand(name: &str) -> bool {
            let is_named = |variant: &&str| variant.eq_ignore_ascii_case(&name.replace(['-', '_'], ""));
            own::$name::has_subcommand(name) && Self::VARIANTS.iter().any(is_named)
        }
    };
}

impl Subcommand for Command {
    subcommands!(Command);
}

impl Subcommand for AgentCommand {
    subcommands!(AgentCommand);
}

fn updated<T: FromArgMatches>(mut own: T, matches: &ArgMatches) -> Result<T, Error> {
    own.update_from_arg_matches(matches).map(|()| own)
}

/// Leaves out the flags and subcommands that the released variant cannot hold.
fn without_additions(command: &clap::Command) -> clap::Command {
    let bare = match command.get_name() {
        "doctor" => clap::Command::new("doctor"),
        "health" => clap::Command::new("health").args(command.get_arguments().filter(|flag| flag.get_id() == "readyz")),
        "agent" => AgentCommand::augment_subcommands(clap::Command::new("agent")),
        _ => return command.clone(),
    };
    bare.about(Resettable::from(command.get_about().cloned()))
        .long_about(Resettable::from(command.get_long_about().cloned()))
        .display_order(command.get_display_order())
        .subcommand_required(command.is_subcommand_required_set())
        .arg_required_else_help(command.is_arg_required_else_help_set())
}

impl FromArgMatches for Globals {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        own::args::Globals::from_arg_matches(matches).map(|own| Self::of(own, None))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        updated(self.clone().own(), matches).map(|own| *self = Self::of(own, self.added.take()))
    }
}

impl Args for Globals {
    fn augment_args(parent: clap::Command) -> clap::Command {
        own::args::Globals::augment_args(parent)
    }

    fn augment_args_for_update(parent: clap::Command) -> clap::Command {
        own::args::Globals::augment_args_for_update(parent)
    }
}
