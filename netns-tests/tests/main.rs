//! Every test on the real kernel, in one program: built once, and those that wait do so side by side.
//! One file alone: `cargo test -p arctic -p netns-tests --test all reach::`

mod acceptance;
mod admission;
mod agent_life;
mod auto;
mod backups;
mod bundle;
mod compose;
mod delivery;
mod doctor;
mod drift;
mod durability;
mod engines;
mod every_command;
mod exact;
mod exclusions;
mod explain_kernel;
mod failures;
mod first_minutes;
mod first_packet;
mod flows;
mod foreign_rules;
mod harness;
mod history;
mod iptun;
mod kernel_contract;
mod leaks;
mod license_life;
mod macvlan;
mod many_routes;
mod monitoring;
mod names_ports_marks;
mod openings;
mod operator;
mod operator_verbs;
mod perf;
mod ping;
mod power_loss;
mod reach;
mod settings;
mod support;
mod ten_faults;
mod three_agents;
mod tproxy_capture;
mod transparent;
mod tunnel_replay;
mod two_agents;
mod wireguard_interop;

/// What these measure needs processors that no other test uses: `scripts/test` runs them a few at a time.
mod measured {
    mod kcp;
    mod limits;
    mod pace;
    mod repair;
    /// Reactions, which have seconds: beside what runs at idle priority they hold as well.
    mod seconds {
        mod black_hole;
        mod paths;
        mod reconcile;
        mod repeats;
        mod targets;
    }
}
