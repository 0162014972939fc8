//! The settings of a service and of its routes, as the API, the CLI and compose exchange them.

use super::{Contradiction, PeerId, Ports, RouteId, RouteKind, ServiceBody, TrafficClass, Transport, text::settings};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Defines [`ServiceSettings`] and [`ServiceOptions`] from one list of settings. Those under `body` are fields of
/// [`ServiceBody`], whose format is frozen, so a new setting goes under `options`.
macro_rules! service_settings {
    (
        body { $($(#[$about:meta])* $field:ident: $type:ty,)* }
        options { $($(#[$option_about:meta])* $option:ident: $option_type:ty,)* }
    ) => {
        settings! {
            /// The settings of a service other than its source peer, its primary target peer and its routes. An absent
            /// field gets its default in a new service, and stays unchanged in an update.
            pub struct ServiceSettings {
                $($(#[$about])* $field: $type,)*
                $($(#[$option_about])* $option: $option_type,)*
            }
        }

        /// The keys of a service's record besides those of [`ServiceBody`].
        #[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(default)]
        pub struct ServiceOptions {
            $($(#[$option_about])* #[serde(skip_serializing_if = "is_default")] pub $option: $option_type,)*
            #[serde(rename = "route_classes", skip_serializing_if = "BTreeMap::is_empty")]
            pub routes: BTreeMap<RouteId, TrafficClass>,
            #[serde(rename = "route_kinds", skip_serializing_if = "BTreeMap::is_empty")]
            pub kinds: BTreeMap<RouteId, RouteKind>,
            /// Whether TCP is carried as packets only because the source peer's kernel cannot run the proxy. The agent sets this.
            #[serde(skip_serializing_if = "is_default")]
            pub lacks_proxy: bool,
        }

        impl ServiceOptions {
            /// The keys that are settings of the whole service. A record, the API and a compose file spell them alike.
            pub const KEYS: &[&str] = &[$(stringify!($option)),*];
        }

        impl ServiceSettings {
            pub fn of(body: &ServiceBody, options: &ServiceOptions) -> Self {
                Self { $($field: Some(body.$field.clone()),)* $($option: Some(options.$option.clone()),)* }
            }

            pub fn apply(&self, body: &mut ServiceBody, options: &mut ServiceOptions) {
                $(self.$field.iter().for_each(|value| body.$field.clone_from(value));)*
                $(self.$option.iter().for_each(|value| options.$option.clone_from(value));)*
            }
        }
    };
}

service_settings! {
    body {
        name: String,
        fallback_peer_ids: Vec<PeerId>,
        transport_type: Transport,
        requires_interface: bool,
        /// The IPv4 address and prefix length of the service's interface. In an update, `Some(None)` clears the address
        /// and `None` leaves it unchanged.
        desired_ipv4_cidr: Option<IpNet>,
        desired_ipv6_cidr: Option<IpNet>,
        bandwidth_limit_mbps: u32,
        fully_transparent: bool,
        fail_closed: bool,
        avoid_metered: bool,
    }
    options {
        class: Option<TrafficClass>,
        /// Whether the service's private destinations take plain routing while nothing carries them, and its routes for
        /// everything leave new flows to plain routing while no target responds.
        fail_open: bool,
        /// Whether the service's TCP crosses the IP tunnel as packets, instead of passing the proxy.
        tcp_as_packets: bool,
        /// Whether a client's connection may open before the server has accepted it.
        answer_early: bool,
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl ServiceSettings {
    /// Returns the invalid combinations in these service settings, assuming that absent fields have their defaults.
    pub fn contradictions(&self) -> impl Iterator<Item = Contradiction> + use<> {
        let has_interface = self.requires_interface.unwrap_or_default();
        let is_transparent = self.fully_transparent.unwrap_or_default();
        let has_address = self.desired_ipv4_cidr.flatten().or(self.desired_ipv6_cidr.flatten()).is_some();
        let all = [
            (is_transparent && !has_interface, Contradiction::TransparentWithoutInterface),
            (is_transparent && self.transport_type == Some(Transport::Kcp), Contradiction::TransparentOverUdp),
            (has_address && !has_interface, Contradiction::AddressWithoutInterface),
            (
                self.avoid_metered == Some(true) && self.transport_type != Some(Transport::Kcp),
                Contradiction::MeteredOverTcp,
            ),
        ];
        all.into_iter().filter(|(holds, _)| *holds).map(|(_, contradiction)| contradiction)
    }
}

settings! {
    pub struct RouteSettings {
        source_cidr: Option<IpNet>,
        dest_cidr: Option<IpNet>,
        ports: Ports,
        priority: u16,
        class: Option<TrafficClass>,
        direct: bool,
        /// Whether a route for everything yields to the host's own routing. A new one does.
        yields: bool,
    }
}
