//! The boolean options that can also be turned off.

use clap::Args;

/// Defines a boolean option that accepts `--flag`, `--flag=false` and `--no-flag` (cli.md §1). The last one given wins.
macro_rules! switch {
    ($name:ident, $field:ident, $no:ident, $help:literal) => {
        #[derive(Args, Clone)]
        pub struct $name {
            #[doc = $help]
            #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
            #[arg(default_missing_value = "true", overrides_with = stringify!($no))]
            $field: Option<bool>,
            #[arg(long, hide = true, overrides_with = stringify!($field))]
            $no: bool,
        }

        impl $name {
            pub fn given(&self) -> Option<bool> {
                if self.$no { Some(false) } else { self.$field }
            }
        }
    };
}

switch!(Qos, qos, no_qos, "Apply the services' bandwidth limits to traffic with this peer; --no-qos turns that off");
switch!(
    RequiresInterface,
    requires_interface,
    no_requires_interface,
    "Whether the service has its own MACVLAN interface; --no-requires-interface means false"
);
switch!(
    FullyTransparent,
    fully_transparent,
    no_fully_transparent,
    "Show the client's own address to the destination (TCP only; needs an interface)"
);
switch!(
    OffersFailClosed,
    fail_closed,
    no_fail_closed,
    "Drop the traffic for accepted offers while it cannot be carried, instead of routing it normally"
);
switch!(
    FailClosed,
    fail_closed,
    no_fail_closed,
    "Drop traffic that the service cannot carry, instead of routing it normally"
);
switch!(
    AvoidMetered,
    avoid_metered,
    no_avoid_metered,
    "Keep the service's traffic off metered uplinks (needs the transport kcp)"
);
switch!(
    KeepAddresses,
    keep_addresses,
    no_keep_addresses,
    "Show this site's servers the real addresses of clients at other sites, instead of this host's"
);
switch!(Inline, inline, no_inline, "Whether this host is an inline server, as after `arctic up --inline`");
switch!(
    ShortCut,
    short_cut,
    no_short_cut,
    "Let an inline server acknowledge bulk TCP early; --no-short-cut carries all of it as plain packets"
);
switch!(
    CarryNear,
    carry_near,
    no_carry_near,
    "Encrypt an inline server's traffic even where that gains no speed, as with near peers or throttled UDP"
);
switch!(
    FailOpen,
    fail_open,
    no_fail_open,
    "Let private destinations take the default route while Arctic does not carry them, and let routes for everything leave new \
     connections to plain routing while no target responds"
);
switch!(
    OffersFailOpen,
    fail_open,
    no_fail_open,
    "Let the traffic for accepted offers take the default route, in clear, while Arctic does not carry it"
);
switch!(
    AnswerEarly,
    answer_early,
    no_answer_early,
    "Open a client's connection before the server has accepted it; this saves a round trip, but data for a dead server is lost"
);
switch!(
    Managed,
    managed,
    no_managed,
    "Let the cluster's administrators change this inline server, which otherwise obeys only its own root"
);
switch!(
    TcpAsPackets,
    tcp_as_packets,
    no_tcp_as_packets,
    "Carry TCP as packets, as a plain tunnel does, instead of through the proxy"
);
switch!(
    Direct,
    direct,
    no_direct,
    "Leave the route's traffic to plain routing, unless a narrower or a fail-closed route covers it"
);
switch!(
    Yields,
    yields,
    no_yields,
    "Let a route for everything yield to the host's own routing, as a new one does; --no-yields turns that off"
);
