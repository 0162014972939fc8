//! All tests that need the real kernel. They form one program, so that it is built once and tests that wait run in
//! parallel. docs/internals/testing.md explains how to run a single file.

/// Ends a test with a message if the machine lacks one of the features. See [`netns_tests::probe::require`].
macro_rules! require {
    ($features:expr) => {
        if !netns_tests::probe::require(&$features) {
            return;
        }
    };
}

mod acceptance;
mod admission;
mod agent_life;
mod aliases;
mod auto;
mod backups;
mod bonded_internet;
mod boot_guard;
mod bundle;
mod calls;
mod capture_mode;
mod company;
mod comparison;
mod compose;
mod containment;
mod delivery;
mod diagnosis;
mod doctor;
mod drift;
mod durability;
mod engines;
mod every_command;
mod exact;
mod exclusions;
mod explain_kernel;
mod failover;
mod failures;
mod first_minutes;
mod flows;
mod foreign_rules;
mod forward_rules;
mod gateway_pair;
mod guards;
mod harness;
mod history;
mod https;
mod images;
mod inline;
mod installed_rules;
mod iptun;
mod kcp;
mod kernel_contract;
mod kernel_features;
mod layouts;
mod leaks;
mod license_life;
mod limits;
mod link;
mod macvlan;
mod many_routes;
mod monitoring;
mod names_ports_marks;
mod new_routes;
mod offloads;
mod open_connections;
mod openings;
mod operator;
mod operator_verbs;
mod path_mtu;
mod paths;
mod peer_figures;
mod perf;
mod ping;
mod policy;
mod power_loss;
mod provider_lines;
mod reach;
mod reconcile;
mod reload_signals;
mod reports;
mod routing_lock;
mod rtnetlink;
mod saved_ruleset;
mod segments;
mod server_pairs;
mod settings;
mod shared_entries;
mod sites;
mod small_hosts;
mod support;
mod taking_back;
mod target_firewall;
mod tcp_packets;
mod tcp_sockets;
mod ten_faults;
mod three_agents;
mod tproxy_capture;
mod transparent;
mod tunnel_parity;
mod tunnel_paths;
mod tunnel_replay;
mod two_agents;
mod two_servers;
mod untidy_sites;
mod uplinks;
mod usage;
mod waits;
