//! Checks that a pooled `tcp` connection does not hold a download to the rate of its previous one.

use std::time::Duration;

use anyhow::Result;
use netns_tests::bulk;
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT, at};
use netns_tests::world::BULK_PORT;

use super::one_service;
use crate::verdicts::Verdicts;

const LONG: Profile = Profile { name: "long", rtt: Duration::from_millis(100), rate_mbps: Some(100), ..Profile::CLEAN };
const SLOW_BPS: u64 = 5_000_000;
/// This takes long enough at the slow rate for BBR to settle there.
const SLOW_BYTES: u64 = 3_000_000;
const WINDOW: Duration = Duration::from_secs(5);

pub(crate) fn run(verdicts: &mut Verdicts) -> Result<()> {
    let world = one_service(LONG, &["--transport", "tcp"])?;
    let (client, wan) = (&world.sites.client, world.sites.wan.as_ref().expect("the profile has a rate"));
    let download = |server, congestion| bulk::download(client, at(server, BULK_PORT), congestion, WINDOW);
    let direct = download(SERVER_DIRECT, "bbr")?;
    wan.change(|conditions| conditions.rate_bps = Some(SLOW_BPS));
    bulk::download_whole(client, at(SERVER, BULK_PORT), "cubic", SLOW_BYTES)?;
    wan.change(|conditions| *conditions = LONG.conditions());
    // The connection returns to the pool one RTT after the download has ended.
    std::thread::sleep(5 * LONG.rtt);
    let claim = "a download after the link has become 20 times as fast, tcp / direct bbr";
    verdicts.at_least(claim, Some(download(SERVER, "cubic")?.mbps / direct.mbps), 0.9);
    Ok(())
}
