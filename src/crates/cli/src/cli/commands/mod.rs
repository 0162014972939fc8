//! One module for each command or family of commands. Most have the name of their command.

mod access;
pub(crate) mod agent;
mod backup;
mod bootstrap;
mod cache;
mod capture;
mod cluster;
mod completion;
mod compose;
mod config;
mod connectivity;
mod credentials;
mod dashboard;
mod doctor;
mod events;
mod fields;
mod flows;
mod health;
mod help_topics;
mod hosts;
mod license;
mod logs;
mod manual;
mod notifications;
mod pause;
pub(crate) mod peers;
mod perf;
mod policy;
mod raw_api;
pub(crate) mod routes;
pub(crate) mod services;
mod sites;
mod status;
mod support;
mod top;
mod up;
mod uplinks;
mod usage;

use super::{
    Boxed,
    args::{AgentCommand, Command, Globals},
    errors::CliError,
    session,
};
use agent::{boot_guard, check, install, running};

pub(crate) async fn dispatch(globals: &Globals, command: &Command) -> Result<(), CliError> {
    let running: Boxed<'_, ()> = match command {
        Command::Up(args) => Box::pin(up::run(globals, args)),
        Command::Down => Box::pin(pause::down(globals)),
        Command::Bootstrap(args) => Box::pin(bootstrap::run(globals, args)),
        Command::Login(args) => Box::pin(access::login(globals, args)),
        Command::Peers(command) => Box::pin(peers::run(globals, command)),
        Command::RemoveSelf => Box::pin(peers::remove_self(globals)),
        Command::Services(command) => Box::pin(services::run(globals, command)),
        Command::Routes(command) => Box::pin(routes::run(globals, command)),
        Command::Sites(command) => Box::pin(sites::run(globals, command)),
        Command::Policy(command) => Box::pin(policy::run(globals, command)),
        Command::Uplinks(command) => Box::pin(uplinks::run(globals, command)),
        Command::Credentials(command) => Box::pin(credentials::run(globals, command)),
        Command::Config(command) => Box::pin(config::run(globals, command)),
        Command::Cache(command) => Box::pin(cache::run(globals, command)),
        Command::Status => Box::pin(status::run(globals)),
        Command::Dashboard { no_open } => Box::pin(dashboard::run(globals, *no_open)),
        Command::Doctor { all: false } => Box::pin(doctor::run(globals)),
        Command::Doctor { all: true } => Box::pin(doctor::run_for_all(globals)),
        Command::Notifications(command) => Box::pin(notifications::run(globals, command)),
        Command::Capture(command) => Box::pin(capture::run(globals, command)),
        Command::Ping(args) => Box::pin(connectivity::ping(globals, args)),
        Command::Perf(args) if args.call => Box::pin(perf::call::run(globals, args)),
        Command::Perf(args) => Box::pin(perf::run(globals, args)),
        Command::Test(args) => Box::pin(connectivity::test(globals, args)),
        Command::Events(args) => Box::pin(events::events(globals, args)),
        Command::Logs(args) => Box::pin(logs::run(globals, args)),
        Command::Usage(args) => Box::pin(usage::run(globals, args)),
        Command::Flows(args) => Box::pin(flows::run(globals, args)),
        Command::Top => Box::pin(top::run(globals)),
        Command::Audit(command) => Box::pin(events::audit(globals, command)),
        Command::Explain { field } => return fields::run(globals, field),
        Command::Api(args) => Box::pin(raw_api::run(globals, args)),
        Command::Completion { shell } => return session::print_text(globals, completion::script(*shell)),
        Command::Complete(args) => {
            completion::complete(args);
            return Ok(());
        }
        Command::Man { dir } => return manual::run(globals, dir.as_deref()),
        Command::Help { topic } => return session::print_text(globals, &help_topics::help(topic)?),
        Command::Compose(command) => Box::pin(compose::run(globals, command)),
        Command::Cluster(command) => Box::pin(cluster::run(globals, command)),
        Command::License(command) => Box::pin(license::run(globals, command)),
        Command::Health { readyz, gateway } => Box::pin(health::health(globals, *readyz || *gateway, *gateway)),
        Command::Version => Box::pin(health::version(globals)),
        Command::Support(command) => Box::pin(support::run(globals, command)),
        Command::Backup(command) => return backup::run(globals, command),
        Command::Agent(AgentCommand::Check) => Box::pin(check::run(globals)),
        Command::Agent(AgentCommand::Install { env }) => return install::install(globals, env),
        Command::Agent(AgentCommand::Upgrade { from }) => Box::pin(install::upgrade(globals, from.as_deref())),
        Command::Agent(AgentCommand::Uninstall { purge }) => Box::pin(install::uninstall(globals, *purge)),
        Command::Agent(AgentCommand::Reload) => Box::pin(running::reload(globals)),
        Command::Agent(AgentCommand::Supervise { syslog }) => Box::pin(running::supervise(globals, *syslog)),
        Command::Agent(AgentCommand::Prepare) => return install::prepare(globals),
        Command::Agent(AgentCommand::Clear) => Box::pin(install::clear(globals)),
        Command::Agent(AgentCommand::Guard) => Box::pin(boot_guard::guard(globals)),
        Command::Agent(AgentCommand::Run { .. }) => {
            return Err(CliError::usage("only the arctic program itself can start `agent run`"));
        }
    };
    running.await
}
