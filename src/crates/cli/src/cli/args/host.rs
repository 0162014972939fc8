//! The arguments of the commands that act on the local host's agent.

use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Subcommand, Clone)]
pub enum AgentCommand {
    /// Run the agent in the foreground (needs root)
    Run {
        /// Take over from the running agent with this process id, without breaking its connections
        #[arg(long, value_name = "PID")]
        replace: Option<u32>,
    },
    /// Check whether this host can run the agent and suggest fixes, without changing anything
    Check,
    /// Install and start the agent as a systemd service, or change the installed agent's settings
    Install {
        /// Setting to write to /etc/arctic/agent.env, for example API_PORT=9090; may be repeated
        #[arg(long, value_name = "NAME=VALUE")]
        env: Vec<String>,
    },
    /// Replace the installed agent with a new version, and roll back if the new version fails to start
    Upgrade {
        /// New arctic binary to install, or - for stdin [default: the program you are running]
        #[arg(long, value_name = "FILE")]
        from: Option<PathBuf>,
    },
    /// Stop the agent, and remove its systemd service, its binary and its kernel configuration
    Uninstall {
        /// Also delete the agent's settings (all of /etc/arctic), identity, database and system user
        #[arg(long)]
        purge: bool,
    },
    /// Apply new settings or a new binary without breaking connections, on a host that runs `arctic agent supervise`
    Reload,
    /// Used by the systemd unit, as root: create the agent's user and make it the owner of the agent's files
    #[command(hide = true)]
    Prepare,
    /// Used by packages: remove a stopped agent's kernel configuration, and print the paths that a purge must delete
    #[command(hide = true)]
    Clear,
    /// Run the agent for an init system other than systemd, with the settings in /etc/arctic/agent.env
    Supervise {
        /// Send the log to syslog instead of stdout
        #[arg(long)]
        syslog: bool,
    },
    /// Drop the traffic of this host's fail-closed routes until the agent starts; the service runs this at boot
    Guard,
}

#[derive(Subcommand, Clone)]
pub enum BackupCommand {
    /// Back up this host's agent to a new file; the agent can keep running
    Save(BackupSaveArgs),
    /// Verify a backup, and show which host it was saved from and the state of its license
    Inspect {
        /// Backup file to read, or - for stdin
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Replace the identity and database of this host's agent with those in a backup; the systemd service is stopped
    /// meanwhile
    Restore(BackupRestoreArgs),
}

#[derive(Args, Clone)]
pub struct BackupSaveArgs {
    /// Backup file to create, or - for stdout [default: arctic-TIME.backup]
    #[arg(value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Data directory of the agent to back up [default: DATA_DIR of the installed agent]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
}

#[derive(Args, Clone)]
pub struct BackupRestoreArgs {
    /// Backup file to restore from, or - for stdin
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Let the restored agent accept changes before it has synced with another peer; this can overwrite edits made to a
    /// service since the backup
    #[arg(long)]
    pub allow_changes: bool,
    /// Data directory to restore the backup into [default: DATA_DIR of the installed agent]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
}
