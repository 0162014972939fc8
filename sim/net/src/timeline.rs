//! Samples the congestion control of a download over time.

use crate::{
    Office, Transfer,
    load::{HUB, SITE, Star},
};
use arctic_core::model::Congestion;
use std::{fmt, time::Duration};

const STEP: Duration = Duration::from_millis(250);
const BAR_WIDTH: u64 = 30;

pub struct Timeline(pub Vec<Congestion>);

fn sample(world: &mut Star) -> Congestion {
    let now = world.now;
    world.peer(HUB, SITE).report(now).congestion.expect("the session has a path")
}

impl Timeline {
    pub fn of_transfer(mut transfer: Transfer, time: Duration) -> Self {
        Self::sampling(time, || {
            transfer.run(STEP);
            sample(&mut transfer.world)
        })
    }

    pub fn of_office(office: &Office, time: Duration) -> Self {
        let mut world = office.start_call(1);
        office.start_transfers(&mut world);
        Self::sampling(time, || {
            world.run_for(STEP);
            sample(&mut world)
        })
    }

    fn sampling(time: Duration, step: impl FnMut() -> Congestion) -> Self {
        Self(std::iter::repeat_with(step).take(time.div_duration_f64(STEP) as usize).collect())
    }
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:>6} {:10} {:39} window in kB", "s", "mode", "pacing rate in Mbit/s")?;
        for (n, sample) in (1..).zip(&self.0) {
            let bar = |of: fn(&Congestion) -> u64, unit: f64| {
                let length = BAR_WIDTH * of(sample) / self.0.iter().map(of).fold(1, u64::max);
                format!("{:8.1} {}", of(sample) as f64 / unit, "#".repeat(length as usize))
            };
            writeln!(
                f,
                "{:6.2} {:10} {:39} {}",
                (STEP * n).as_secs_f64(),
                sample.mode.text(),
                bar(|c| c.pacing_bps, 1e6),
                bar(|c| c.window_bytes, 1e3)
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Link;
    use arctic_core::model::CongestionMode;

    #[test]
    fn the_report_shows_the_mode_and_a_rate_near_that_of_the_link() {
        let (link, time) = (Link::constant("line", 4.0, 60), Duration::from_secs(8));
        let office = Office { has_pages: false, ..Office::on(link.clone()) };
        for (timeline, mode) in [
            (Timeline::of_transfer(Transfer::new(&link, 1), time), CongestionMode::Bbr),
            (Timeline::of_office(&office, time), CongestionMode::Call),
        ] {
            let late = &timeline.0[16..];
            let mean = late.iter().map(|sample| sample.pacing_bps).sum::<u64>() / 16;
            assert!(
                late.iter().all(|sample| sample.mode == mode) && (3_000_000..5_000_000).contains(&mean),
                "{timeline}"
            );
        }
    }
}
