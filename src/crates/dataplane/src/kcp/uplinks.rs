//! Answers the questions about uplinks. A session with a released peer has one path, and measures none.

use super::sessions::Kcp;
use arctic_core::model::{UPLINKS_MAX, Uplink, UplinkPaths};
use arctic_transport::noise::StaticKey;

impl Kcp {
    pub fn set_uplinks(&self, uplinks: Vec<Uplink>) -> bool {
        uplinks.iter().any(|uplink| uplink.is_preferred)
    }

    pub fn uplink_paths(&self) -> [UplinkPaths; UPLINKS_MAX] {
        Default::default()
    }

    pub fn prefers_metered(&self, _: &StaticKey) -> bool {
        false
    }

    pub fn probe_uplinks(&self) {}
}
