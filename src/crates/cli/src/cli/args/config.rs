//! The arguments of `arctic config` and `arctic cache`, which manage the files of the CLI.

use clap::Subcommand;

#[derive(Subcommand, Clone)]
pub enum ConfigCommand {
    /// Show the CLI's config file, with secrets masked
    View {
        /// Show whether each CLI setting comes from a flag, the environment, the config file or a default
        #[arg(long)]
        show_origin: bool,
    },
    /// Print the path of the config file
    Path,
    /// List the clusters in the config file
    #[command(visible_alias = "ls")]
    List,
    /// Make a cluster from the config file the current one, which commands act on by default
    UseCluster {
        /// Name or id of the cluster
        #[arg(id = "cluster_argument", value_name = "CLUSTER")]
        cluster: String,
    },
    /// Rename a cluster in the config file
    RenameCluster {
        /// Name or id of the cluster
        #[arg(id = "cluster_argument", value_name = "CLUSTER")]
        cluster: String,
        /// New name of the cluster
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Remove a cluster and its credential from the config file
    #[command(visible_aliases = ["rm-cluster", "remove-cluster"])]
    DeleteCluster {
        /// Name or id of the cluster
        #[arg(id = "cluster_argument", value_name = "CLUSTER")]
        cluster: String,
    },
    /// Add the addresses of one of the current cluster's peers to the config file
    AddPeer {
        /// Addresses of the agent, tried in this order
        #[arg(required = true, value_name = "URL")]
        endpoints: Vec<String>,
        /// Name of the peer in the config file
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
    },
    /// Remove a peer from the config file; it stays in the cluster
    #[command(visible_aliases = ["rm-peer", "remove-peer"])]
    DeletePeer(super::PeerArgument),
    /// Set the current cluster, the default peer or a preference in the config file
    Set {
        /// Setting to change: current_cluster, default_peer, output_format, timeout, cache_ttl, backup_retention or
        /// color
        #[arg(value_name = "KEY")]
        key: String,
        /// New value of the setting
        #[arg(value_name = "VALUE")]
        value: String,
    },
}

#[derive(Subcommand, Clone)]
pub enum CacheCommand {
    /// Fetch the peer and service names of every cluster in the config file, for shell completion
    Refresh,
    /// Show the location and age of the shell completion cache
    Status,
    /// Delete the completion cache and the cached access tokens
    Clear,
}
