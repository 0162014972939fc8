//! The agent's settings of release 0.2.0. The later ones are not read, and have their defaults.

use super::conversions;
use arctic_agent::{
    api::tls::{self, CertificateError},
    node::{self as own, ConfigError, LogFormat, OnStop, Sources},
};
use arctic_core::model::{ApiAccess, DataPorts, Endpoint};
use arctic_host::kernel::MarkMask;
use rustls::sign::CertifiedKey;
use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};
use tracing::Level;

pub const SETTINGS: [(&str, &str, &str); 20] = *own::SETTINGS.first_chunk().unwrap();

#[derive(Debug, Clone)]
pub struct Config {
    pub api_bind: SocketAddr,
    pub advertise_endpoints: Vec<Endpoint>,
    pub data_dir: PathBuf,
    pub log_format: Option<LogFormat>,
    pub log_level: Level,
    pub data_ports: DataPorts,
    pub recovery_token_path: PathBuf,
    pub parent_interface: Option<String>,
    pub api_access: ApiAccess,
    pub bootstrap_from: Option<Sources>,
    pub metrics_from: Option<Sources>,
    pub plain_http_from: Sources,
    pub api_tls_cert: Option<PathBuf>,
    pub api_tls_key: Option<PathBuf>,
    pub api_certificate: Option<Arc<CertifiedKey>>,
    pub fwmark_mask: MarkMask,
    pub on_stop: OnStop,
    pub parity: bool,
    pub default_name: String,
}

conversions! {
    Config [api_bind advertise_endpoints data_dir log_format log_level data_ports recovery_token_path parent_interface
        api_access bootstrap_from metrics_from plain_http_from api_tls_cert api_tls_key api_certificate fwmark_mask
        on_stop parity default_name]
}

impl Default for Config {
    #[inline]
    fn default() -> Self {
        Self::from_own(&own::Config::default())
    }
}

impl Config {
    #[inline]
    pub(super) fn own(&self) -> own::Config {
        self.joined_with(own::Config::default())
    }
    pub fn read(get: impl Fn(&str) -> Option<String>) -> Result<Self, ConfigError> {
        own::Config::read(only_released(get)).map(|config| Self::from_own(&config))
    }
    pub fn read_valid(get: impl Fn(&str) -> Option<String>) -> (Self, Vec<ConfigError>) {
        let (config, errors) = own::Config::read_valid(only_released(get));
        (Self::from_own(&config), errors)
    }
    #[inline]
    pub fn may_bootstrap(&self, client: IpAddr) -> bool {
        self.own().may_bootstrap(client)
    }
    #[inline]
    pub fn may_read_metrics(&self, client: IpAddr) -> bool {
        self.own().may_read_metrics(client)
    }
    #[inline]
    pub fn may_use_plain_http(&self, client: IpAddr) -> bool {
        self.own().may_use_plain_http(client)
    }
}

fn only_released(get: impl Fn(&str) -> Option<String>) -> impl Fn(&str) -> Option<String> {
    move |variable| SETTINGS.iter().find(|(name, ..)| *name == variable).and_then(|_| get(variable))
}

pub fn api_certificate(
    config: &Config,
    addresses: impl IntoIterator<Item = IpAddr>,
) -> Result<Arc<CertifiedKey>, CertificateError> {
    tls::api_certificate(&config.own(), addresses)
}

#[inline]
pub fn supplied_certificate(config: &Config) -> Result<Option<Arc<CertifiedKey>>, CertificateError> {
    tls::supplied_certificate(&config.own())
}
