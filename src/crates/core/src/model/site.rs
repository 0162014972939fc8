//! The options of a host's site (sites.md §1).

use super::{ServiceBody, ServiceOptions, TrafficClass, Transport};
use serde::{Deserialize, Serialize};

/// The options that a host gives to all of its automatic services.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteOptions {
    pub fail_closed: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub fail_open: bool,
    pub transport_type: Transport,
    pub bandwidth_limit_mbps: u32,
    pub class: Option<TrafficClass>,
    pub avoid_metered: bool,
}

impl Default for SiteOptions {
    fn default() -> Self {
        Self {
            fail_closed: false,
            fail_open: false,
            transport_type: Transport::Auto,
            bandwidth_limit_mbps: 0,
            class: None,
            avoid_metered: false,
        }
    }
}

impl SiteOptions {
    pub fn applied_to(self, body: ServiceBody) -> ServiceBody {
        let Self { fail_closed, transport_type, bandwidth_limit_mbps, avoid_metered, .. } = self;
        ServiceBody { fail_closed, transport_type, bandwidth_limit_mbps, avoid_metered, ..body }
    }

    pub fn for_services(self) -> ServiceOptions {
        ServiceOptions { class: self.class, fail_open: self.fail_open, ..ServiceOptions::default() }
    }
}
