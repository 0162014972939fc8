//! The agent's settings, which are environment variables with defaults (operations.md §1).

mod sources;

pub(crate) use sources::Sources;
pub use sources::is_public_address;

use arctic_core::model::{ApiAccess, DEFAULT_API_PORT, DataPorts, Endpoint, EndpointError, without_quotes};
use arctic_host::kernel::MarkMask;
use rustls::sign::CertifiedKey;
use std::{
    net::{IpAddr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};

#[derive(Debug, thiserror::Error)]
#[error("setting {variable}={value}: {reason}")]
pub struct ConfigError {
    pub variable: &'static str,
    pub value: String,
    pub reason: String,
}

/// The variable name, the default and the description of every setting of [`Config`].
pub const SETTINGS: &[(&str, &str, &str)] = &[
    ("API_PORT", "8080", "TCP port of the API"),
    ("API_BIND", "any", "IP address on which the API listens"),
    ("ADVERTISE_ENDPOINTS", "detected", "host:port,… at which other hosts reach this host"),
    ("DATA_DIR", "/opt/tillered", "directory for the database and the identity"),
    ("LOG_FORMAT", "json; text on a terminal", "log format: json or text"),
    ("LOG_LEVEL", "info", "log level: error, warn, info, debug or trace"),
    ("TPROXY_PORT", "61000", "TCP port for the tcp transport; need not be reachable"),
    ("KCP_PORT", "unused", "has no effect; kcp uses IPTUN_PORT"),
    ("IPTUN_PORT", "51840", "UDP port for the kcp transport and the IP tunnel"),
    ("RECOVERY_TOKEN_PATH", "/etc/arctic/recovery.token", "file to which the agent writes its recovery token"),
    ("PARENT_INTERFACE", "default route's interface", "parent of the MACVLAN interfaces of services"),
    ("API_ACCESS", "public", "public, or internal to reject remote operators"),
    (
        "BOOTSTRAP_FROM",
        "root, and private in a vendor's build",
        "networks that may bootstrap without the recovery token",
    ),
    ("METRICS_FROM", "PLAIN_HTTP_FROM; none if internal", "networks that may read /metrics without a token"),
    ("PLAIN_HTTP_FROM", "private", "networks that may use plain HTTP"),
    ("API_TLS_CERT", "self-signed", "PEM file with the certificate chain for HTTPS"),
    ("API_TLS_KEY", "self-signed", "PEM file with the private key for HTTPS"),
    ("FWMARK_MASK", "0xfff00000", "fwmark bits that only Arctic uses on this host"),
    ("ON_STOP", "clear", "clear or keep the kernel state when the agent stops"),
    ("PARITY", "on", "on, or off to save traffic on a metered link"),
    ("OUTER_DSCP", "copy", "copy the DSCP of datagrams to the uplink, or hide it"),
    ("USAGE_CLIENTS", "on", "off keeps clients and destinations out of the usage record"),
    ("UDP_SEGMENTATION", "on", "off if the kernel or a card corrupts segmented UDP"),
];

/// What happens to the kernel state when the agent shuts down cleanly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OnStop {
    #[default]
    Clear,
    Keep,
}

#[derive(Debug, Clone)]
pub struct Config {
    pub api_bind: SocketAddr,
    pub advertise_endpoints: Vec<Endpoint>,
    pub data_dir: PathBuf,
    /// The log format. `None` selects text if the log goes to a terminal, and JSON otherwise.
    pub log_format: Option<LogFormat>,
    pub log_level: tracing::Level,
    pub data_ports: DataPorts,
    pub recovery_token_path: PathBuf,
    pub parent_interface: Option<String>,
    pub api_access: ApiAccess,
    /// The client addresses that may bootstrap this agent without the recovery token. The API decides who
    /// may if this is unset (api.md §3).
    pub bootstrap_from: Option<Sources>,
    /// The client addresses that may read `/metrics` without an access token. If this is unset, those that may use
    /// plain HTTP may do so, or none if `API_ACCESS` is `internal` ([`Config::may_read_metrics`]).
    pub metrics_from: Option<Sources>,
    /// The client addresses, besides loopback, from which operators may use plain HTTP.
    pub plain_http_from: Sources,
    /// The file of the certificate chain that the operator supplies for HTTPS.
    pub api_tls_cert: Option<PathBuf>,
    pub api_tls_key: Option<PathBuf>,
    /// The certificate for HTTPS, which the daemon loads or creates before it starts the agent. Without one, only the
    /// CLI can use TLS.
    pub api_certificate: Option<Arc<CertifiedKey>>,
    pub fwmark_mask: MarkMask,
    pub on_stop: OnStop,
    /// Whether kcp and the IP tunnel use forward error correction between this host and its peers.
    pub parity: bool,
    /// Whether the DSCP of a tunnelled packet is copied to its outer header.
    pub shows_dscp: bool,
    /// Whether the usage record holds the addresses of clients and destinations.
    pub records_clients: bool,
    /// Whether several datagrams may be passed to the kernel as one (UDP segmentation offload).
    pub segments_udp: bool,
    /// The name that this peer uses if the operator gives none, which is the host name.
    pub default_name: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    Json,
    Text,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            api_bind: SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), DEFAULT_API_PORT),
            advertise_endpoints: Vec::new(),
            data_dir: "/opt/tillered".into(),
            log_format: None,
            log_level: tracing::Level::INFO,
            data_ports: DataPorts::default(),
            recovery_token_path: "/etc/arctic/recovery.token".into(),
            parent_interface: None,
            api_access: ApiAccess::default(),
            bootstrap_from: None,
            metrics_from: None,
            plain_http_from: Sources::PRIVATE,
            api_tls_cert: None,
            api_tls_key: None,
            api_certificate: None,
            fwmark_mask: MarkMask::default(),
            on_stop: OnStop::default(),
            parity: true,
            shows_dscp: true,
            records_clients: true,
            segments_udp: true,
            default_name: String::new(),
        }
    }
}

impl Config {
    /// Reads the agent's settings with the lookup function `get`, which reads environment variables in production. An
    /// empty value counts as unset. Surrounding quotes are removed, because some readers of environment files leave
    /// them in.
    pub fn read(get: impl Fn(&str) -> Option<String>) -> Result<Self, ConfigError> {
        let mut config = Self::default();
        for s in SETTINGS.iter().filter_map(|&(variable, ..)| Setting::read(variable, &get)) {
            match s.variable {
                "API_PORT" => config.api_bind.set_port(s.port()?),
                "API_BIND" => config.api_bind.set_ip(s.address()?),
                "ADVERTISE_ENDPOINTS" => config.advertise_endpoints = s.endpoints()?,
                "DATA_DIR" => config.data_dir = s.value.into(),
                "LOG_FORMAT" => {
                    config.log_format = Some(s.choose(&[("json", LogFormat::Json), ("text", LogFormat::Text)])?);
                }
                "LOG_LEVEL" => {
                    use tracing::Level;
                    config.log_level = s.choose(&[
                        ("error", Level::ERROR),
                        ("warn", Level::WARN),
                        ("info", Level::INFO),
                        ("debug", Level::DEBUG),
                        ("trace", Level::TRACE),
                    ])?;
                }
                "TPROXY_PORT" => config.data_ports.tproxy = s.port()?,
                "KCP_PORT" => {}
                "IPTUN_PORT" => config.data_ports.iptun = s.port()?,
                "RECOVERY_TOKEN_PATH" => config.recovery_token_path = s.value.into(),
                "PARENT_INTERFACE" => config.parent_interface = Some(s.value),
                "API_ACCESS" => {
                    config.api_access = s.choose(&[("public", ApiAccess::Public), ("internal", ApiAccess::Internal)])?
                }
                "BOOTSTRAP_FROM" => config.bootstrap_from = Some(s.sources()?),
                "METRICS_FROM" => config.metrics_from = Some(s.sources()?),
                "PLAIN_HTTP_FROM" => config.plain_http_from = s.sources()?,
                "API_TLS_CERT" => config.api_tls_cert = Some(s.value.into()),
                "API_TLS_KEY" => config.api_tls_key = Some(s.value.into()),
                "FWMARK_MASK" => config.fwmark_mask = s.mask()?,
                "ON_STOP" => config.on_stop = s.choose(&[("clear", OnStop::Clear), ("keep", OnStop::Keep)])?,
                "PARITY" => config.parity = s.choose(&[("on", true), ("off", false)])?,
                "OUTER_DSCP" => config.shows_dscp = s.choose(&[("copy", true), ("hide", false)])?,
                "USAGE_CLIENTS" => config.records_clients = s.choose(&[("on", true), ("off", false)])?,
                "UDP_SEGMENTATION" => config.segments_udp = s.choose(&[("on", true), ("off", false)])?,
                other => unreachable!("the setting {other} is listed but has no parser"),
            }
        }
        Ok(config)
    }

    /// Reads the valid settings, uses the default for each invalid setting, and also returns the errors. A backup or a
    /// purge must not fail because of a setting that it does not need.
    pub fn read_valid(get: impl Fn(&str) -> Option<String>) -> (Self, Vec<ConfigError>) {
        let mut errors: Vec<ConfigError> = Vec::new();
        loop {
            match Self::read(|name| get(name).filter(|_| errors.iter().all(|e| e.variable != name))) {
                Ok(config) => return (config, errors),
                Err(e) => errors.push(e),
            }
        }
    }

    /// Returns whether a client at this address may read `/metrics` without a token.
    pub fn may_read_metrics(&self, client: IpAddr) -> bool {
        match &self.metrics_from {
            Some(listed) => listed.contains(client),
            None => self.api_access == ApiAccess::Public && self.may_use_plain_http(client),
        }
    }

    /// Returns whether an operator at this address may use plain HTTP. Loopback traffic never leaves the host.
    pub fn may_use_plain_http(&self, client: IpAddr) -> bool {
        client.to_canonical().is_loopback() || self.plain_http_from.contains_nearby(client)
    }
}

struct Setting {
    variable: &'static str,
    value: String,
}

impl Setting {
    fn read(variable: &'static str, get: impl Fn(&str) -> Option<String>) -> Option<Self> {
        let value = get(variable).map(|v| without_quotes(&v).to_owned()).filter(|v| !v.is_empty())?;
        Some(Self { variable, value })
    }
    fn error(&self, reason: impl Into<String>) -> ConfigError {
        ConfigError { variable: self.variable, value: self.value.clone(), reason: reason.into() }
    }
    fn port(&self) -> Result<u16, ConfigError> {
        self.value.parse::<u16>().ok().filter(|port| *port != 0).ok_or_else(|| self.error("not a port from 1 to 65535"))
    }
    fn address(&self) -> Result<IpAddr, ConfigError> {
        let address = self.value.strip_prefix('[').and_then(|v| v.strip_suffix(']')).unwrap_or(&self.value);
        address.parse().map_err(|_| self.error("not an IP address"))
    }
    fn endpoints(&self) -> Result<Vec<Endpoint>, ConfigError> {
        let parts = self.value.split(',').map(str::trim).filter(|p| !p.is_empty());
        // An IPv6 address without brackets is read as an address without a port, so that an agent that started with
        // this value before still starts.
        let endpoint = |p: &str| p.parse().or_else(|e| Endpoint::new(p, DEFAULT_API_PORT).map_err(|_| e));
        parts.map(endpoint).collect::<Result<_, EndpointError>>().map_err(|e| self.error(e.to_string()))
    }
    fn choose<T: Copy>(&self, choices: &[(&str, T)]) -> Result<T, ConfigError> {
        let names: Vec<&str> = choices.iter().map(|c| c.0).collect();
        choices
            .iter()
            .find(|c| c.0.eq_ignore_ascii_case(&self.value))
            .map(|c| c.1)
            .ok_or_else(|| self.error(format!("expected one of {}", names.join(", "))))
    }
    fn sources(&self) -> Result<Sources, ConfigError> {
        self.value.parse().map_err(|reason: String| self.error(reason))
    }
    fn mask(&self) -> Result<MarkMask, ConfigError> {
        let digits = self.value.trim_start_matches("0x");
        let mask = u32::from_str_radix(digits, 16).map_err(|_| self.error("not a 32-bit hexadecimal number"))?;
        MarkMask::new(mask).ok_or_else(|| self.error("the mask must be one contiguous run of at least 8 set bits"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variable: &str, value: &str) -> Result<Config, String> {
        Config::read(|v| (v == variable).then(|| value.to_owned())).map_err(|e| e.to_string())
    }

    #[test]
    fn the_list_of_settings_matches_the_parser_and_the_specification() {
        let asked = std::cell::RefCell::new(std::collections::BTreeSet::new());
        let get = |variable: &str| {
            asked.borrow_mut().insert(variable.to_owned());
            None
        };
        Config::read(get).unwrap();
        for (variable, ..) in SETTINGS {
            // This panics if the setting has no parser.
            let _ = read(variable, "x");
        }
        let listed = SETTINGS.iter().map(|(variable, ..)| (*variable).to_owned()).collect();
        assert_eq!(*asked.borrow(), listed);
        let spec = include_str!("../../../../../../docs/spec/operations.md");
        let table = spec.split("## 2.").next().unwrap();
        let cells = table.lines().filter_map(|row| row.strip_prefix("| `")?.split(" | ").next());
        let written = cells.flat_map(|cell| cell.split(['`', ' ', '/']).filter(|w| !w.is_empty()).map(str::to_owned));
        assert_eq!(written.collect::<std::collections::BTreeSet<_>>(), listed);
    }

    // accepts: 001-10
    #[test]
    fn a_setting_changes_its_field_and_an_error_names_the_variable_and_value() {
        assert_eq!(read("API_PORT", "9090").unwrap().api_bind.port(), 9090);
        assert_eq!(read("X", "").unwrap().api_bind, "[::]:8080".parse().unwrap());
        assert_eq!(read("API_PORT", "\"9090\"").unwrap().api_bind.port(), 9090);
        assert_eq!(read("API_BIND", "[::1]").unwrap().api_bind, "[::1]:8080".parse().unwrap());
        assert_eq!(read("LOG_LEVEL", "DEBUG").unwrap().log_level, tracing::Level::DEBUG);
        assert_eq!(read("API_PORT", "0").unwrap_err(), "setting API_PORT=0: not a port from 1 to 65535");
        assert_eq!(read("ON_STOP", "stop").unwrap_err(), "setting ON_STOP=stop: expected one of clear, keep");
        assert!(read("X", "").unwrap().parity && !read("PARITY", "off").unwrap().parity);
        assert_eq!(read("PARITY", "0").unwrap_err(), "setting PARITY=0: expected one of on, off");
        assert!(!read("OUTER_DSCP", "hide").unwrap().shows_dscp && read("OUTER_DSCP", "off").is_err());
        assert!(!read("USAGE_CLIENTS", "off").unwrap().records_clients && read("USAGE_CLIENTS", "no").is_err());
        assert!(read("ADVERTISE_ENDPOINTS", "a:1, b:2").unwrap().advertise_endpoints.len() == 2);
        let bare = read("ADVERTISE_ENDPOINTS", "fd90::1:1234").unwrap().advertise_endpoints;
        assert_eq!(bare, ["[fd90::1:1234]:8080".parse().unwrap()]);
        for (client, is_admitted) in [("10.0.0.1", true), ("100.64.0.1", true), ("203.0.113.1", false)] {
            let (config, client) = (Config::default(), client.parse().unwrap());
            assert_eq!(
                [config.may_use_plain_http(client), config.may_read_metrics(client)],
                [is_admitted; 2],
                "{client}"
            );
        }
        let closed = read("PLAIN_HTTP_FROM", "none").unwrap();
        let allowed = ["::ffff:127.0.0.1", "10.0.0.1"].map(|client| closed.may_use_plain_http(client.parse().unwrap()));
        assert_eq!(allowed, [true, false]);
        assert_eq!(read("FWMARK_MASK", "0x0000ff00").unwrap().fwmark_mask.bits(), 0xff00);
        for bad in ["0x7f", "0xf0f0", "zz", "0x0", "0x1ffffffff", "-1"] {
            assert!(read("FWMARK_MASK", bad).is_err(), "{bad}");
        }
    }
}
