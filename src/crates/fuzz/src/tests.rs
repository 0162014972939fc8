//! Runs every fuzz target on its starting inputs and on a few fixed mutations of them.

use super::*;

const MUTATIONS: usize = 40;

fn smoke_test(target: &Target) {
    let seeds = (target.seeds)();
    assert!(!seeds.is_empty());
    for (number, seed) in seeds.iter().enumerate() {
        assert!((target.run)(seed) > 0, "seed {number} does not pass the validation in the code under test");
    }
    assert_eq!((target.run)(&[]), 0);
    let mut rng = rng(1);
    let mut below = |bound: usize| rng.below(bound as u64) as usize;
    for _ in 0..MUTATIONS {
        let mut input = seeds[below(seeds.len())].clone();
        let at = below(input.len());
        match below(4) {
            0 => input.truncate(at),
            _ => input[at] ^= 1 << below(8),
        }
        (target.run)(&input);
    }
}

macro_rules! smoke_tests {
    ($($target:ident),*) => {$(
        #[test]
        fn $target() {
            smoke_test(&crate::$target::TARGET);
        }
    )*};
}

smoke_tests!(channel_frames, dhcp, early_acks, gossip, invitations, kcp_packets, nftables, session, tls_records);
