use arctic_core::model::{ServiceBody, Transport};
use serde::Serialize;
use std::collections::BTreeSet;

/// The license features that this version of Arctic knows (licensing.md §1). A license may list other names, which are
/// ignored.
pub const KNOWN_FEATURES: [&str; 5] = [KCP, IP_TUNNEL, "transparent_mode", "macvlan", "qos"];
/// The license feature for the `kcp` transport. Without it, `auto` always uses `tcp`.
pub const KCP: &str = "kcp";
/// The license feature for the IP tunnel, which carries all traffic except TCP.
pub const IP_TUNNEL: &str = "ip_tunnel";
const EVERY_FEATURE: &str = "*";

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`*` means every feature, so it cannot be combined with other feature names")]
pub struct FeaturesError;

/// The features that a license enables: a list of names, or `["*"]` for all features including those of later versions.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
#[serde(transparent)]
pub struct Features(BTreeSet<String>);

impl Features {
    pub fn from_names<S: Into<String>>(names: impl IntoIterator<Item = S>) -> Result<Self, FeaturesError> {
        let names: BTreeSet<String> = names.into_iter().map(Into::into).collect();
        if names.contains(EVERY_FEATURE) && names.len() > 1 { Err(FeaturesError) } else { Ok(Self(names)) }
    }
    pub fn every() -> Self {
        Self(BTreeSet::from([EVERY_FEATURE.to_owned()]))
    }
    pub fn allows(&self, feature: &str) -> bool {
        self.0.contains(EVERY_FEATURE) || self.0.contains(feature)
    }
    /// Returns the first feature that the service needs and the license lacks.
    pub fn missing_for(&self, service: &ServiceBody) -> Option<&'static str> {
        features_of(service).find(|feature| !self.allows(feature))
    }
    /// Returns the feature names in the license, sorted. `*` is not expanded.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }
}

/// Returns the license features that a service's settings require (licensing.md §5). `ip_tunnel` is never included,
/// because it limits which traffic a service carries, not whether the service may exist.
pub fn features_of(service: &ServiceBody) -> impl Iterator<Item = &'static str> {
    let asked = [
        (service.transport_type == Transport::Kcp, KCP),
        (service.requires_interface, "macvlan"),
        (service.fully_transparent, "transparent_mode"),
        (service.bandwidth_limit_mbps > 0, "qos"),
    ];
    asked.into_iter().filter_map(|(asked, feature)| asked.then_some(feature))
}
