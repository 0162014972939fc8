//! The arguments of `arctic credentials` and `arctic login`.

use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Subcommand, Clone)]
pub enum CredentialsCommand {
    /// List the cluster's credentials, without their secrets
    #[command(visible_alias = "ls")]
    List,
    /// Create a credential; its secret is shown only once
    Create {
        /// Scopes of the new credential: any of admin, peers.read, peers.write, services.read, services.write,
        /// credentials.read and credentials.write [default: your own scopes]
        #[arg(long, value_name = "A,B", value_delimiter = ',')]
        scopes: Vec<String>,
        /// What the credential is used for
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
    },
    /// Revoke a credential and all of its access tokens immediately
    #[command(visible_aliases = ["rm", "delete", "remove"])]
    Revoke {
        /// Client id of the credential
        #[arg(value_name = "ID")]
        id: String,
    },
    /// Give the cluster's shared credential a new secret; the old secret stays valid for 24 hours
    Rotate {
        /// Store the shared credential with its new secret in the config file, in place of the credential stored there
        #[arg(long)]
        update_config: bool,
    },
    /// Replace the credential in your config file after a leak: save a new one, then revoke the old one and its tokens
    Replace,
}

#[derive(Args, Clone)]
pub struct LoginArgs {
    /// Client id of an existing credential; without it, a new credential is created with the recovery token
    #[arg(long, value_name = "ID", requires = "client_secret_file")]
    pub client_id: Option<String>,
    /// File to read the credential's secret from, or - for stdin
    #[arg(long, value_name = "FILE", requires = "client_id")]
    pub client_secret_file: Option<PathBuf>,
}
