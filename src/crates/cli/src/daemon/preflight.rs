//! Checks that a new agent can start before the running agent drains, so that a failed reload closes no connections.
//! Nothing here changes the host.

pub(crate) use arctic_node::stored_membership;

use super::ports::Port;
use arctic_api::tls::{CertificateError, supplied_certificate};
use arctic_cluster::license::TrustRoots;
use arctic_node::{Config, OldMembers, StartError, check_data_dir, check_upgrade, handover::State};
use std::{
    io,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

/// The reason why a new agent could not take over.
#[derive(Debug, thiserror::Error)]
pub enum Obstacle {
    #[error("API_BIND={0} is not an address of this host; `ip -brief address` lists its addresses")]
    ForeignAddress(IpAddr),
    #[error(
        "cannot bind {} port {}; stop any program that uses the port, or change {}",
        .port.protocol(), .address.port(), .port.setting()
    )]
    Port { port: Port, address: SocketAddr, source: io::Error },
    #[error(
        "the running agent is a member of a cluster, but DATA_DIR={0} contains no cluster data; to move the \
             data, stop the agent, move the directory and start the agent"
    )]
    NoCluster(PathBuf),
    #[error(transparent)]
    OldMembers(#[from] OldMembers),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Certificate(#[from] CertificateError),
}

impl Obstacle {
    pub(crate) fn of_port(port: Port, address: SocketAddr, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::AddrNotAvailable => Self::ForeignAddress(address.ip()),
            _ => Self::Port { port, address, source },
        }
    }
}

/// Checks that an agent with `config` can replace the running agent, which reported `state`.
pub(crate) async fn check(config: &Config, state: &State, roots: &TrustRoots) -> Result<(), Obstacle> {
    // Check only a new directory, because a full or read-only disk does not stop an agent whose data already exists.
    if !config.data_dir.is_dir() {
        check_data_dir(&config.data_dir).map_err(StartError::from)?;
    }
    supplied_certificate(config)?;
    check_upgrade(&config.data_dir)?;
    let was_member = state.running.is_member;
    if stored_membership(&config.data_dir, roots)? == Some(false) && was_member {
        return Err(Obstacle::NoCluster(config.data_dir.clone()));
    }
    let before = Config { data_ports: state.running.data_ports, ..Config::default() };
    for port in Port::ALL {
        let address = port.address(config);
        // Check a data port only if it changes. An agent starts without its data ports and keeps retrying them, so a
        // port that was already taken does not prevent an upgrade.
        if port == Port::Api || port.address(&before) != address {
            port.examine(config, true).await.map_err(|e| Obstacle::of_port(port, address, e))?;
        }
    }
    Ok(())
}
