//! Defines the fields of a compose file (compose.md §1) once for the reader, the formatter and the schema.

use arctic_core::model::ServiceOptions;

/// The type of a field's value in a compose file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Version,
    Text,
    Name,
    /// The type of a compose file field that accepts either one peer name or a list of them.
    Names,
    Endpoints,
    Flag,
    Access,
    Transport,
    Cidr4,
    Cidr,
    Rate,
    Priority,
    /// A list of strings, which may be empty.
    Texts,
    Role,
    Day,
    One(Table),
    Many(Table),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Table {
    Root,
    Peer,
    Uplink,
    Service,
    Interface,
    Qos,
    Route,
}

pub struct Field {
    pub name: &'static str,
    pub kind: Kind,
    pub required: bool,
    /// The description of a compose file field, which editors and `arctic explain` show.
    pub about: &'static str,
}

const fn required(name: &'static str, kind: Kind, about: &'static str) -> Field {
    Field { name, kind, required: true, about }
}

const fn optional(name: &'static str, kind: Kind, about: &'static str) -> Field {
    Field { name, kind, required: false, about }
}

const ROOT: &[Field] = &[
    required("version", Kind::Version, "The version of the file format, which must be v1"),
    optional(
        "license",
        Kind::Text,
        "The license file used to bootstrap new peers. A relative path starts at the compose file's directory",
    ),
    optional(
        "policy",
        Kind::Texts,
        "The rules that every peer enforces besides its own. If omitted, they are kept unless you pass --prune",
    ),
    required("peers", Kind::Many(Table::Peer), "The peers of the cluster. Peers that are not listed here are kept"),
    optional(
        "services",
        Kind::Many(Table::Service),
        "The services of the cluster. Services that are not listed here are kept, unless you pass --prune",
    ),
];

const PEER: &[Field] = &[
    required(
        "name",
        Kind::Name,
        "The peer's unique name. Services refer to the peer by this name, and every listed peer will use it",
    ),
    optional(
        "endpoints",
        Kind::Endpoints,
        "The addresses of the peer's API as host:port, in the order in which they are tried",
    ),
    optional(
        "address",
        Kind::Text,
        "The peer's only endpoint, in the legacy format. It is ignored if endpoints is set",
    ),
    optional(
        "qos_enabled",
        Kind::Flag,
        "Whether bandwidth limits apply to traffic with this peer. The default is true",
    ),
    optional(
        "api_access",
        Kind::Access,
        "The API access mode that the peer should have: public or internal. A mismatch only causes a warning",
    ),
    optional(
        "advertise",
        Kind::Texts,
        "The networks that the peer offers to the cluster. If omitted, they are kept unless you pass --prune",
    ),
    optional(
        "accept_routes",
        Kind::Flag,
        "Whether the peer routes the networks that others offer. If omitted, it is kept unless you pass --prune",
    ),
    optional(
        "fail_open",
        Kind::Flag,
        "Whether the traffic for accepted offers takes the default route while Arctic does not carry it",
    ),
    optional(
        "keep_addresses",
        Kind::Flag,
        "Whether the servers at the peer's site see the real addresses of remote clients",
    ),
    optional(
        "transport_type",
        Kind::Transport,
        "The transport for accepted offers: tcp, kcp or auto. The default is auto",
    ),
    optional(
        "fail_closed",
        Kind::Flag,
        "Whether the traffic for accepted offers is dropped while it cannot be carried",
    ),
    optional(
        "avoid_metered",
        Kind::Flag,
        "Whether the traffic for accepted offers stays off metered uplinks. This requires kcp",
    ),
    optional("class", Kind::Text, "The share of a full link for accepted offers: realtime, normal or background"),
    optional(
        "bandwidth_limit_mbps",
        Kind::Rate,
        "The bandwidth limit towards each other site in Mbit/s, or 0 for unlimited",
    ),
    optional(
        "policy",
        Kind::Texts,
        "The rules that the peer's policy should have. Only root on that host can change them, so a mismatch only causes a warning",
    ),
    optional(
        "restricted",
        Kind::Flag,
        "Whether the peer should be a restricted member. Such a host must join with an invitation",
    ),
    optional(
        "uplinks",
        Kind::Many(Table::Uplink),
        "The interfaces that the peer's host uses for the traffic between peers",
    ),
];

const UPLINK: &[Field] = &[
    required("name", Kind::Text, "The name of the network interface"),
    optional(
        "role",
        Kind::Role,
        "When the uplink carries traffic: primary, overflow or backup. The default is primary",
    ),
    optional("metered", Kind::Flag, "Whether the uplink is paid by the byte. One with an allowance always is"),
    optional("allowance", Kind::Text, "The bytes that the interface may carry in a month, such as 20GB"),
    optional("renewal_day", Kind::Day, "The day of the month on which the allowance is renewed. The default is 1"),
];

const SERVICE: &[Field] = &[
    required("name", Kind::Name, "The service's unique name"),
    required("source_peer", Kind::Name, "The name of the peer at which traffic enters the service"),
    required(
        "target_peer",
        Kind::Names,
        "The name of the peer at which traffic leaves the service. If this is a list, the first peer that \
         responds is used",
    ),
    optional(
        "transport_type",
        Kind::Transport,
        "The transport that carries TCP traffic: tcp, kcp or auto. The default is tcp",
    ),
    optional(
        "fully_transparent",
        Kind::Flag,
        "Whether the destination sees the client's own address (TCP only). This requires an interface. The \
             default is false",
    ),
    optional(
        "fail_closed",
        Kind::Flag,
        "Whether traffic that the service cannot carry is dropped instead of routed normally. The default is false",
    ),
    optional(
        "fail_open",
        Kind::Flag,
        "Whether private destinations fall back to the default route, and routes for everything use plain routing while no target responds. The default is false",
    ),
    optional(
        "tcp_as_packets",
        Kind::Flag,
        "Whether TCP is carried as packets, as in a plain tunnel, instead of through the proxy. The default is false",
    ),
    optional(
        "answer_early",
        Kind::Flag,
        "Whether a connection may open before its server has accepted it, which saves a round trip. The default is false",
    ),
    optional(
        "avoid_metered",
        Kind::Flag,
        "Whether traffic stays off metered uplinks. This requires kcp. The default is false",
    ),
    optional(
        "class",
        Kind::Text,
        "The share of a full link: realtime, normal or background. It has no effect on connections that use tcp",
    ),
    optional("interface", Kind::One(Table::Interface), "The service's own MACVLAN interface"),
    optional("qos", Kind::One(Table::Qos), "The service's bandwidth limit"),
    optional("routes", Kind::Many(Table::Route), "The routes that select which traffic the service carries"),
];

/// Returns the fields of a service that are its options. The reader, the plan and the export all work from this list,
/// so a new flag needs only its entry in `SERVICE`.
pub(super) fn service_options() -> impl Iterator<Item = &'static Field> {
    SERVICE.iter().filter(|field| ServiceOptions::KEYS.contains(&field.name))
}

const INTERFACE: &[Field] = &[
    required("enabled", Kind::Flag, "Whether the service has its own interface"),
    optional("ipv4", Kind::Cidr4, "The IPv4 address of the interface, such as 192.168.100.10/24"),
    optional("ipv6", Kind::Cidr, "The IPv6 address of the interface, with its prefix length"),
];

const QOS: &[Field] = &[optional(
    "bandwidth_limit_mbps",
    Kind::Rate,
    "The bandwidth limit in Mbit/s, for each direction. The default is 0, which means unlimited",
)];

const ROUTE: &[Field] = &[
    optional("source_cidr", Kind::Cidr, "Matches traffic from this network. If omitted, any source matches"),
    optional("dest_cidr", Kind::Cidr, "Matches traffic to this network. If omitted, any destination matches"),
    optional(
        "ports",
        Kind::Text,
        "Matches these protocols and destination ports, such as tcp/873. If omitted, all traffic matches",
    ),
    optional(
        "priority",
        Kind::Priority,
        "Among equally specific routes, the one with the higher priority wins. The default is 100",
    ),
    optional(
        "class",
        Kind::Text,
        "The share of a full link: realtime, normal or background. The default is the class of the service",
    ),
    optional("direct", Kind::Flag, "Whether the route leaves its traffic to plain routing. The default is false"),
    optional(
        "yields",
        Kind::Flag,
        "Whether a route for everything yields to the host's own routing. A new route does, and an existing one stays as it is",
    ),
];

impl Table {
    pub const ALL: [Table; 7] =
        [Table::Root, Table::Peer, Table::Uplink, Table::Service, Table::Interface, Table::Qos, Table::Route];

    /// Returns three facts about one kind of map in a compose file, such as a peer: its name in the JSON Schema and
    /// `arctic explain`, its name in error messages (`unknown key … in a peer`), and its fields in canonical order.
    fn described(self) -> (&'static str, &'static str, &'static [Field]) {
        match self {
            Table::Root => ("file", "the file", ROOT),
            Table::Peer => ("peer", "a peer", PEER),
            Table::Uplink => ("uplink", "an uplink", UPLINK),
            Table::Service => ("service", "a service", SERVICE),
            Table::Interface => ("interface", "an interface", INTERFACE),
            Table::Qos => ("qos", "qos", QOS),
            Table::Route => ("route", "a route", ROUTE),
        }
    }
    pub fn key(self) -> &'static str {
        self.described().0
    }
    pub fn words(self) -> &'static str {
        self.described().1
    }
    pub fn fields(self) -> &'static [Field] {
        self.described().2
    }
    pub fn field(self, name: &str) -> Option<&'static Field> {
        self.fields().iter().find(|f| f.name == name)
    }
}
