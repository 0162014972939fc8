//! Bulk transfers between the servers, which run through a change or an outage. They check their own bytes, so they need no twin.

use std::net::SocketAddr;

use anyhow::{Context, Result};

use super::pair::Pair;
use super::plan::{NAMES, SIDES, other, port};
use crate::comparison::plan::{DualStack, FAMILIES};
use crate::duplex::{Duplex, Ending, connect};

/// Each transfer has the same ports as the one before it.
const SOURCE_PORT: u16 = port::SOURCES.start - 1001;

/// What may become of the transfers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Allowed {
    Complete,
    /// An agent that was killed may have lost acknowledged bytes.
    ResetAtBothEnds,
    /// The held bytes cannot move before the outage ends.
    Stall,
}

#[derive(Default)]
pub(crate) struct Transfers(Vec<(String, Duplex)>);

impl Transfers {
    /// Starts one from each server, or from its guest. One sends in both directions, and the other's server closes its own at once.
    pub(crate) fn start(pair: &Pair) -> Result<Transfers> {
        let mut all = vec![];
        for (side, family) in SIDES.into_iter().zip(FAMILIES) {
            let (from, to) = (&pair.arctic.sites[side], &pair.arctic.sites[other(side)]);
            let server = SocketAddr::new(pair.settings.servers[other(side)].public.ip(family), port::CLOSED);
            let name = format!("the transfer from {} to {server}", NAMES[side]);

            let client = from.guest.as_ref().unwrap_or(&from.server);
            let duplex =
                connect(client, SOURCE_PORT, &to.server, server).and_then(|ends| Duplex::start(ends, side == 0));
            all.push((name.clone(), duplex.context(name)?));
        }
        Ok(Transfers(all))
    }

    pub(crate) fn finish(self, pair: &Pair, allowed: Allowed) {
        for (name, duplex) in self.0 {
            let endings = if allowed == Allowed::Stall { duplex.abandon() } else { duplex.finish() };
            let is_allowed = match &endings {
                [Ending::Complete, Ending::Complete] => true,
                // A client whose server has closed its direction has read all before the reset.
                [Ending::Reset | Ending::Complete, Ending::Reset] => allowed == Allowed::ResetAtBothEnds,
                [Ending::Stalled, Ending::Stalled] => allowed == Allowed::Stall,
                _ => false,
            };
            if !is_allowed {
                pair.report(format!("{name}: its client and its server end with {endings:?}"));
            }
        }
    }
}
