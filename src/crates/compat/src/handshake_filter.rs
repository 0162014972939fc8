//! Recognises a firewall that passes handshakes and drops the data after them. Every search would find such a path
//! again, so a transport has to avoid it for a while.

use arctic_core::model::Mono;
use std::time::Duration;

/// A UDP path that fails within this time of its handshake is short-lived.
const SHORT_LIFE: Duration = Duration::from_secs(5);
/// The number of consecutive short-lived paths that suggests such a firewall.
const SHORT_LIVED_MAX: u32 = 2;

#[derive(Default)]
pub(crate) struct HandshakeFilter {
    up_since: Option<Mono>,
    short_lived: u32,
}

impl HandshakeFilter {
    /// Records that a handshake has succeeded over UDP.
    pub fn on_udp_up(&mut self, now: Mono) {
        self.up_since.get_or_insert(now);
    }

    /// Records that the UDP path has failed, or has been left for a bridge.
    pub fn on_udp_down(&mut self, now: Mono) {
        if let Some(since) = self.up_since.take() {
            self.short_lived = if now - since <= SHORT_LIFE { self.short_lived.saturating_add(1) } else { 0 };
        }
    }

    pub fn is_suspected(&self) -> bool {
        self.short_lived >= SHORT_LIVED_MAX && self.up_since.is_none()
    }
}
