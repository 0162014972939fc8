//! What the installed rules capture, for readers such as `routes explain` that do not know how TCP enters.

use arctic_host::kernel::{Ruleset, TcpEntry};
use std::ops::Deref;

/// It differs from the installed [`Ruleset`], so it serves only for reading.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Effect(Ruleset);

impl Effect {
    pub fn of(installed: &Ruleset) -> Self {
        let mut effect = installed.clone();
        if installed.tcp_device().is_some() {
            effect.bridged.clear();
        }
        effect.tunnel.take_if(|_| installed.entry == TcpEntry::ForwardOnlyTcp);
        Self(effect)
    }

    /// Returns the effect on TCP that travels as packets. Only the proxy is hindered by br_netfilter and by missing expressions.
    pub fn without_proxy(&self) -> Self {
        Self(Ruleset { bridged: Default::default(), lacks: Default::default(), ..self.0.clone() })
    }
}

impl Deref for Effect {
    type Target = Ruleset;

    fn deref(&self) -> &Ruleset {
        &self.0
    }
}
