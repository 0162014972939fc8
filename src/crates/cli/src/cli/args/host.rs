//! Commands about the agent of the host that they are typed on.

use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Subcommand)]
pub enum AgentCommand {
    /// Run the agent in the foreground (needs root)
    Run {
        /// Take over from the agent that runs as this process; connections that it carries over TCP go on
        #[arg(long, value_name = "PID")]
        replace: Option<u32>,
    },
    /// Look whether this host can run the agent, and say what to do where it cannot; changes nothing
    Check,
    /// Make the agent a service of this host that starts with it, or change its settings
    Install {
        /// A setting of the agent, for example API_PORT=9090; may be repeated
        #[arg(long, value_name = "NAME=VALUE")]
        env: Vec<String>,
    },
    /// Run another program as the agent of this host; where it does not start, the old one runs again
    Upgrade {
        /// The new program; - is stdin [default: the one that runs this command]
        #[arg(long, value_name = "FILE")]
        from: Option<PathBuf>,
    },
    /// Stop the agent of this host, and remove the service and all it set in the kernel
    Uninstall {
        /// Its settings, identity and database too
        #[arg(long)]
        purge: bool,
    },
    /// For the unit: another agent takes over from the one that runs; connections over TCP go on
    #[command(hide = true)]
    Reload,
    /// For the unit, as root: make the user of the agent, and give it the files of the agent
    #[command(hide = true)]
    Prepare,
    /// For packages: remove what a stopped agent left in the kernel, and print what else it made
    #[command(hide = true)]
    Clear,
}

#[derive(Subcommand)]
pub enum BackupCommand {
    /// Save the agent of this host, which may run, to a new file
    Save(BackupSaveArgs),
    /// Check a backup, and show its host and the state of its license
    Inspect {
        /// The backup; - is stdin
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Make this host the one of a backup
    Restore(BackupRestoreArgs),
}

#[derive(Args)]
pub struct BackupSaveArgs {
    /// The new file; - is stdout [default: arctic-TIME.backup]
    #[arg(value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// DATA_DIR of the agent [default: that of its service]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
}

#[derive(Args)]
pub struct BackupRestoreArgs {
    /// The backup; - is stdin
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Accept changes before a peer has been reached; they overwrite whatever changed in a service since the backup
    #[arg(long)]
    pub allow_changes: bool,
    /// DATA_DIR of the agent [default: that of its service]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
}
