//! The data types that describe a cluster. Nothing here does I/O, reads a clock or has its own source of randomness.

mod accounts;
mod allowance;
mod amounts;
mod build;
mod call;
mod capture;
mod check;
mod cidr;
mod class;
mod code;
mod credential;
mod encoding;
mod endpoint;
mod family;
mod finding;
mod flow;
mod id;
mod inline;
mod invitation;
mod key;
mod name;
mod options;
mod path;
mod peer;
mod policy;
mod ports;
mod random;
mod service;
mod service_format;
mod service_settings;
mod site;
mod sorting;
mod text;
mod time;
mod token_bucket;
mod typed;
mod uplink;
mod usage;
mod version;
mod way;

pub use accounts::{Account, AccountPurpose, Accounts};
pub use allowance::{Tally, period_start};
pub use amounts::{bytes_text, rate_text};
pub use build::{build, set_build};
pub use call::{Call, CallQuality};
pub use capture::{DeliveryMode, TcpCapture};
pub use check::{Check, OF_AGENT, OF_HOST, Verdict, examined};
pub use cidr::{
    CidrError, OFFERS_MAX, never_captured, parse_host_cidr, parse_offer, parse_route_cidr, special_networks,
};
pub use class::TrafficClass;
pub use code::{Code, Refused, with_causes};
pub use credential::{Scope, ScopeSet, Secret, UnknownScope};
pub use encoding::{EncodingError, decode, decode_lossy};
pub use endpoint::{DEFAULT_API_PORT, ENDPOINTS_MAX, Endpoint, EndpointError};
pub use family::{Family, alias_network, onward_network};
pub use finding::{Finding, Findings};
pub use flow::{ExchangeId, FlowCarrier, FlowState, Treatment};
pub use id::{ClientId, ClusterId, CustomerId, IdError, LicenseId, PeerId, RequestId, ServiceId, looks_like_id};
pub use inline::{Doubt, INLINE_ADDRESSES_MAX, InlineAddress, InlineSettings, InlineState, OnWire, is_inline_service};
pub use invitation::{Invitation, InvitationError};
pub(crate) use key::base64_bytes;
#[cfg(debug_assertions)]
pub use key::stub;
pub(crate) use key::{KeyError, fixed_base64};
pub use key::{PublicKey, SIGNATURE_BYTES, Signature, SigningKey, X25519Public};
pub use name::{NAME_MAX_CHARS, NameError, check_peer_name, check_service_name, name_key, same_name};
pub use options::{OptionsByService, RouteKind, ServiceRecord};
pub use path::{
    Congestion, CongestionMode, Degradation, GivingWay, HostUplinks, InterfaceId, LocalPort, Path, PathChange,
    PathHealth, PathReport, SessionReport,
};
pub use peer::{ApiAccess, DataPorts, PeerSettings, PeerStatus, SiteSettings};
pub use policy::{
    Denial, POLICY_RULES_MAX, Policy, PolicyError, PolicyPeer, PolicyRule, Sender, is_source_network, relations,
};
pub use ports::{Destination, Port, Ports, PortsError};
pub use random::{Rng, rng_with_secrets_from};
pub use service::{
    BANDWIDTH_MAX_MBPS, Contradiction, ROUTES_PER_SERVICE_MAX, Route, RouteError, RouteId, Service, ServiceBody,
    ServiceState, TARGETS_PER_SERVICE_MAX, Transport, UnknownTransport, check_ends, check_route, default_priority,
    interface_name,
};
pub use service_settings::{RouteSettings, ServiceOptions, ServiceSettings};
pub use site::SiteOptions;
pub use sorting::{CollectMap, OrderBy};
pub(crate) use text::json_as_text;
pub use text::{as_text, json_words, words};
pub use text::{clip, hex, nearest, parse_whole, shell_word, whole_number, without_quotes};
pub use time::{Mono, UnixTime};
pub use token_bucket::TokenBucket;
pub use typed::{parse_bool, parse_rate_mbps, plain_word};
pub use uplink::{NamedUplink, UPLINKS_MAX, Uplink, UplinkPaths, UplinkRole, allowance_text, parse_allowance};
pub use usage::{LossTotals, Usage, UsageByPeer, ip_header_bytes};
pub use version::{OLDEST_SUPPORTED, UPGRADE_HINT, VERSION, is_older, is_too_old};
pub use way::Way;

/// Locks a mutex and ignores poisoning. No holder of these locks leaves its data half updated, so the data is still
/// valid after a panic.
pub fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
