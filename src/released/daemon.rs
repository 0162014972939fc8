//! The daemon's functions and errors, which name the released [`Config`] directly or through [`Port`].

use super::config::Config;
use arctic_agent::{
    api::tls::CertificateError,
    node::{ConfigError, DataDirError, RunError, StartError, handover::State},
};
use arctic_cli::daemon::{self as own, ports, preflight};
use arctic_cluster::license::TrustRoots;
use arctic_host::kernel::KernelError;
use arctic_linux::HostClaim;
use std::{
    error::Error,
    fmt, io,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

/// Runs the agent with the license keys of this build. It takes over from the process `replaces`, if one is given.
#[inline]
pub async fn run(replaces: Option<u32>) -> Result<(), DaemonError> {
    own::run(replaces, crate::license::TrustRoots::embedded().into()).await.map_err(DaemonError::of)
}

#[inline]
pub fn claim() -> Result<HostClaim, DaemonError> {
    own::claim().map_err(DaemonError::of)
}

#[inline]
pub async fn clear_kernel(data_dir: &Path) -> Result<(), DaemonError> {
    clear_kernel_of(&Config { data_dir: data_dir.to_owned(), ..Config::default() }).await
}

#[inline]
pub async fn clear_kernel_of(config: &Config) -> Result<(), DaemonError> {
    own::clear_kernel_of(&config.own()).await.map_err(DaemonError::of)
}

#[inline]
pub async fn check(config: &Config, state: &State, roots: &TrustRoots) -> Result<(), Obstacle> {
    preflight::check(&config.own(), state, roots).await.map_err(Obstacle::of)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Port {
    Api,
    Tproxy,
    Kcp,
    Iptun,
}

impl Port {
    pub const ALL: [Self; 4] = [Self::Api, Self::Tproxy, Self::Kcp, Self::Iptun];

    #[inline]
    fn of(own: ports::Port) -> Self {
        Self::ALL[own as usize]
    }
    #[inline]
    fn own(self) -> ports::Port {
        ports::Port::ALL[self as usize]
    }
    #[inline]
    pub fn setting(self) -> &'static str {
        self.own().setting()
    }
    #[inline]
    pub fn protocol(self) -> &'static str {
        self.own().protocol()
    }
    #[inline]
    pub fn address(self, config: &Config) -> SocketAddr {
        self.own().address(&config.own())
    }
    #[inline]
    pub async fn try_bind(self, address: SocketAddr) -> io::Result<()> {
        self.own().try_bind(address).await
    }
    #[inline]
    pub async fn examine(self, config: &Config, agent_runs: bool) -> io::Result<ports::Available> {
        self.own().examine(&config.own(), agent_runs).await
    }
}

#[derive(Debug)]
pub enum Obstacle {
    ForeignAddress(IpAddr),
    Port { port: Port, address: SocketAddr, source: io::Error },
    NoCluster(PathBuf),
    Start(StartError),
    Certificate(CertificateError),
}

impl Obstacle {
    #[inline]
    fn of(own: preflight::Obstacle) -> Self {
        use preflight::Obstacle::*;
        match own {
            ForeignAddress(ip) => Self::ForeignAddress(ip),
            Port { port, address, source } => Self::Port { port: self::Port::of(port), address, source },
            NoCluster(path) => Self::NoCluster(path),
            Start(e) => Self::Start(e),
            Certificate(e) => Self::Certificate(e),
        }
    }
    #[inline]
    pub fn of_port(port: Port, address: SocketAddr, source: io::Error) -> Self {
        Self::of(preflight::Obstacle::of_port(port.own(), address, source))
    }
}

impl fmt::Display for Obstacle {
    #[inline]
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use preflight::Obstacle::*;
        match self {
            Self::ForeignAddress(ip) => ForeignAddress(*ip).fmt(f),
            Self::Port { port, address, source } => {
                Port { port: port.own(), address: *address, source: source.kind().into() }.fmt(f)
            }
            Self::NoCluster(path) => NoCluster(path.clone()).fmt(f),
            Self::Start(e) => e.fmt(f),
            Self::Certificate(e) => e.fmt(f),
        }
    }
}

impl Error for Obstacle {
    #[inline]
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            Self::ForeignAddress(_) | Self::NoCluster(_) => None,
            Self::Port { source, .. } => Some(source),
            Self::Start(e) => e.source(),
            Self::Certificate(e) => e.source(),
        }
    }
}

#[derive(Debug)]
pub enum DaemonError {
    Config(ConfigError),
    Certificate(CertificateError),
    Randomness(getrandom::Error),
    SecondAgent,
    Claim(io::Error),
    Kernel(KernelError),
    Predecessor { pid: u32, source: io::Error },
    Preflight(Obstacle),
    NoSuccessor(io::Error),
    DataDir(DataDirError),
    Start(StartError),
    Run(RunError),
    Signals(io::Error),
}

impl DaemonError {
    #[inline]
    fn of(own: own::DaemonError) -> Self {
        macro_rules! convert {
            ($($same:ident)*) => {
                match own {
                    $(own::DaemonError::$same(e) => Self::$same(e),)*
                    own::DaemonError::SecondAgent => Self::SecondAgent,
                    own::DaemonError::Predecessor { pid, source } => Self::Predecessor { pid, source },
                    own::DaemonError::Preflight(obstacle) => Self::Preflight(Obstacle::of(obstacle)),
                }
            };
        }
        convert!(Config Certificate Randomness Claim Kernel NoSuccessor DataDir Start Run Signals)
    }
}

impl fmt::Display for DaemonError {
    #[inline]
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use own::DaemonError::*;
        // A message does not include its source, so a placeholder stands in for a source that cannot be cloned.
        let source = io::ErrorKind::Other.into();
        match self {
            Self::Config(e) => e.fmt(f),
            Self::Certificate(e) => e.fmt(f),
            Self::DataDir(e) => e.fmt(f),
            Self::Start(e) => e.fmt(f),
            Self::Run(e) => e.fmt(f),
            Self::Randomness(e) => Randomness(*e).fmt(f),
            Self::SecondAgent => SecondAgent.fmt(f),
            Self::Claim(_) => Claim(source).fmt(f),
            Self::Kernel(e) => Kernel(e.clone()).fmt(f),
            Self::Predecessor { pid, .. } => Predecessor { pid: *pid, source }.fmt(f),
            Self::Preflight(_) => Preflight(preflight::Obstacle::NoCluster(PathBuf::new())).fmt(f),
            Self::NoSuccessor(_) => NoSuccessor(source).fmt(f),
            Self::Signals(_) => Signals(source).fmt(f),
        }
    }
}

impl Error for DaemonError {
    #[inline]
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            Self::Config(_) | Self::Randomness(_) | Self::SecondAgent => None,
            Self::Claim(e) | Self::NoSuccessor(e) | Self::Signals(e) | Self::Predecessor { source: e, .. } => Some(e),
            Self::Kernel(e) => Some(e),
            Self::Preflight(e) => Some(e),
            Self::Certificate(e) => e.source(),
            Self::DataDir(e) => e.source(),
            Self::Start(e) => e.source(),
            Self::Run(e) => e.source(),
        }
    }
}

macro_rules! from_sources {
    ($($error:ident { $($variant:ident($source:ty))* })*) => {$($(
        impl From<$source> for $error {
            #[inline]
            fn from(source: $source) -> Self {
                Self::$variant(source)
            }
        }
    )*)*};
}

from_sources! {
    Obstacle { Start(StartError) Certificate(CertificateError) }
    DaemonError { Config(ConfigError) Certificate(CertificateError) Kernel(KernelError) Preflight(Obstacle)
        DataDir(DataDirError) Start(StartError) Run(RunError) }
}
