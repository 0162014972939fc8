//! Checks that no state between the steps of a plan lets traffic out that the first and the last state both capture.

use super::{
    plan::{SERVICE, apply, file, plan_of, titles, two_peers},
    world::{carry_out, file_of, live_state},
};
use crate::*;
use arctic_core::model::{PeerId, ROUTES_PER_SERVICE_MAX};
use ipnet::IpNet;
use proptest::prelude::*;
use std::collections::BTreeSet;

/// Generates states whose services have few names and sources in common, and some direct routes.
fn crowded_state() -> impl Strategy<Value = Live> {
    (live_state(), any::<u32>(), 0usize..3).prop_map(|(mut live, mut bits, shift)| {
        let first = live.peers[0].id;
        for (n, service) in live.services.iter_mut().enumerate() {
            service.name = format!("s{}", n + shift);
            if !service.targets().any(|target| target == first) {
                service.source = first;
            }
            for route in &mut service.routes {
                route.direct = bits & 1 == 1 && !service.fail_closed && !service.requires_interface;
                // Equal priorities would leave the choice to the ids of the services.
                route.priority = (route.priority % 4) * 2 + u16::from(route.direct);
                route.class = route.class.filter(|_| !route.direct);
                bits >>= 1;
            }
        }
        live
    })
}

/// Returns the packets that each host captures, and with `true` those that a fail-closed route matches.
fn protected(live: &Live) -> BTreeSet<(PeerId, u8, u8, bool)> {
    let mut found = BTreeSet::new();
    for (host, from, to) in live.peers.iter().flat_map(|peer| (0..25).map(|n| (peer.id, n / 5, n % 5))) {
        let has =
            |network: Option<IpNet>, n| network.is_none_or(|net| net.contains(&std::net::IpAddr::from([10, n, 0, 1])));
        let routes =
            live.services.iter().filter(|s| s.source == host).flat_map(|s| s.routes.iter().map(move |r| (s, r)));
        let matching = Vec::from_iter(routes.filter(|(_, route)| has(route.source, from) && has(route.dest, to)));
        // A direct route overrides every route whose destination is no narrower, unless that fails closed (dataplane.md §8).
        let length = |route: &LiveRoute| route.dest.map_or(0, |net| net.prefix_len());
        let direct = matching.iter().filter(|(_, route)| route.direct).map(|(_, route)| length(route)).max();
        let captures = |(service, route): &(&LiveService, &LiveRoute)| {
            !route.direct && (service.fail_closed || direct.is_none_or(|direct| length(route) > direct))
        };
        found.extend(matching.iter().any(captures).then_some((host, from, to, false)));
        found.extend(matching.iter().any(|(service, _)| service.fail_closed).then_some((host, from, to, true)));
    }
    found
}

/// Returns the state after each step. The services of a stage change in reverse order if `is_reversed`.
fn states(from: &Live, file: &ClusterFile, prune: bool, spare: Option<u64>, is_reversed: bool) -> Vec<Live> {
    let mut steps = steps(file, from, &plan_of(file, from, prune), spare);
    let on_peers = steps.iter().filter(|step| step.is_on_peers()).count();
    if is_reversed {
        steps[on_peers..].sort_by_key(|step| (step.position.0, std::cmp::Reverse(step.position.1)));
    }
    let mut all = vec![from.clone()];
    for step in steps {
        let mut live = all[all.len() - 1].clone();
        carry_out(&mut live, file, &step);
        all.push(live);
    }
    all
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn no_step_opens_a_gap_or_exceeds_the_license_even_across_an_interruption(
        from in crowded_state(), to in crowded_state(), spare in prop::option::of(0u64..2), is_reversed: bool,
        cut: prop::sample::Index, goes_back: bool,
    ) {
        let file = file_of(&export(&to, &[], false).text);
        let limit = spare.map(|spare| from.services.len().max(to.services.len()) as u64 + spare);
        let spare_in = |live: &Live| limit.map(|limit| limit - live.services.len() as u64);
        let first = states(&from, &file, true, spare_in(&from), is_reversed);
        let half = cut.get(&first);
        let next = if goes_back { file_of(&export(&from, &[], false).text) } else { file.clone() };
        let second = states(half, &next, true, spare_in(half), is_reversed);
        for (run, file) in [(&first, &file), (&second, &next)] {
            let last = &run[run.len() - 1];
            let promised = &protected(&run[0]) & &protected(last);
            for (number, live) in run.iter().enumerate() {
                prop_assert_eq!(&promised - &protected(live), BTreeSet::new(), "after step {}", number);
                prop_assert!(limit.is_none_or(|limit| live.services.len() as u64 <= limit), "after step {}", number);
                let contradicts = |s: &LiveService| (s.fail_closed || s.requires_interface) && s.routes.iter().any(|r| r.direct);
                prop_assert!(!live.services.iter().any(contradicts), "an agent would refuse step {}", number);
            }
            prop_assert!(plan_of(file, last, true).is_empty());
        }
    }
}

fn turned() -> ClusterFile {
    file(&SERVICE.replace("source_peer: syd", "source_peer: fra").replace("target_peer: fra", "target_peer: syd"))
}

#[test]
fn either_file_cleans_up_an_unfinished_replacement_without_prune_and_another_file_leaves_it_alone() {
    let live = apply(&two_peers(), &file(SERVICE), false, None);
    for half in states(&live, &turned(), false, None, false) {
        for wanted in [turned(), file(SERVICE)] {
            let after = apply(&half, &wanted, false, None);
            assert!(plan_of(&wanted, &after, true).is_empty(), "{after:#?}");
        }
        assert!(plan_of(&file(""), &half, false).is_empty());
    }
}

#[test]
fn routes_that_do_not_fit_beside_the_old_ones_move_to_a_new_service() {
    let with = |second: usize| {
        let routes =
            (0..ROUTES_PER_SERVICE_MAX).map(|n| format!("{{ dest_cidr: 10.{second}.{}.{}/32 }}", n / 256, n % 256));
        file(&SERVICE.replace("{ dest_cidr: 10.0.0.0/8 }", &Vec::from_iter(routes).join(", ")))
    };
    let live = apply(&two_peers(), &with(1), false, None);
    assert_eq!(
        titles(&with(2), &live, true, None),
        ["rename the old service s", "create service s", "add routes to service s", "delete service s to replace it"]
    );
}

#[test]
fn an_offer_is_withdrawn_only_after_its_successors_exist() {
    let networks = |text: &str| Some(Vec::from_iter(text.split(' ').map(|net| net.parse::<IpNet>().unwrap())));
    let (mut live, mut wanted) = (two_peers(), file(SERVICE));
    live.peers[0].site.advertise = networks("10.1.0.0/16");
    wanted.peers[0].site.advertise = networks("10.2.0.0/16");
    wanted.peers[1].site.advertise = networks("10.1.0.0/16");
    let offered = |step: Step| match step.work {
        Work::Site { settings, .. } => (settings.advertise, step.releases_traffic),
        _ => (None, step.releases_traffic),
    };
    assert_eq!(
        Vec::from_iter(steps(&wanted, &live, &plan_of(&wanted, &live, false), None).into_iter().map(offered)),
        [
            (networks("10.1.0.0/16 10.2.0.0/16"), false),
            (networks("10.1.0.0/16"), false),
            (None, false),
            (None, false),
            (networks("10.2.0.0/16"), true)
        ]
    );
}
