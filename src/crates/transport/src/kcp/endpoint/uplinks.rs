//! The answers to the data plane's questions about uplinks. A session with a released peer has one path, and uses none.

use super::{Endpoint, Session};
use arctic_core::model::{Mono, UPLINKS_MAX, Uplink, UplinkPaths};

impl Endpoint {
    pub fn set_uplinks(&mut self, _: Mono, _: u16, _: Vec<Uplink>) {}

    pub fn uplinks(&self) -> &[Uplink] {
        &[]
    }

    pub fn measure_uplinks(&self, _: Mono) -> [UplinkPaths; UPLINKS_MAX] {
        Default::default()
    }

    pub fn probe_uplinks(&mut self) {}
}

impl Session {
    pub fn is_bonded(&self) -> bool {
        false
    }

    pub fn prefers_metered(&self) -> bool {
        false
    }
}
