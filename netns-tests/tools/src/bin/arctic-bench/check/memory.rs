//! Checks how much memory each gateway uses for 500 connections whose receivers have stopped reading.

use anyhow::Result;
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT};
use netns_tests::transfer::{gateway_memory_mib, stall_readers};
use netns_tests::world::World;

use crate::verdicts::Verdicts;

pub(crate) fn run(verdicts: &mut Verdicts) -> Result<()> {
    for (profile, bound_mib) in [(Profile::CLEAN, 256.0), (Profile::CONTINENT, 512.0)] {
        for (what, server, is_download) in [("tcp downloads", SERVER, true), ("kcp uploads", SERVER_DIRECT, false)] {
            let mut world = World::new("check", profile);
            let _stalled = stall_readers(&world, server, is_download);
            for (host, mib) in gateway_memory_mib(&mut world) {
                let claim = format!("memory of {host} with 500 stalled {what} over the path {}, MiB", profile.name);
                verdicts.at_most(claim, Some(mib as f64), bound_mib);
            }
        }
    }
    Ok(())
}
