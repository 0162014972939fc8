//! A scenario that checks how quickly an offered network is routed in a large cluster.

use super::{
    super::world::World,
    stage::{RunConfig, Stage, id},
};
use arctic_cluster::membership::{self, Ledger, OfferState, plan_automatic_services};
use arctic_core::{
    model::UnixTime,
    routing::Offer,
    wire::record::{SiteBody, kind},
};
use std::{collections::BTreeSet, time::Duration};

const SITES: usize = 50;

/// The goal of 5 s, less the time for which an agent's drivers collect changes before they act on them.
const WITHIN: Duration = Duration::from_millis(4500);

/// Lets 50 sites offer a network each and accept routes. One then offers a further network, which every other must take.
pub(crate) fn an_offer_reaches_fifty_sites(config: RunConfig) -> World {
    let mut stage = Stage::founded(config, SITES, |options| options.max_nodes = SITES as u32);
    let network = |n: usize| format!("10.{n}.0.0/16").parse().expect("a network");
    for n in 0..SITES {
        publish(&mut stage, n, SiteBody { advertise: vec![network(n)], accept_routes: true });
    }
    stage.converge();
    let site = stage.rng.below(SITES as u64) as usize;
    let offer = Offer { network: network(SITES), peer: id(&stage.world, site) };
    publish(&mut stage, site, SiteBody { advertise: vec![network(site), offer.network], accept_routes: true });
    stage.within(WITHIN, "G1", "every site takes the new offer", |world| {
        (0..SITES).filter(|n| *n != site).all(|n| {
            let sites = membership::sites(&world.nodes[n].disk).unwrap_or_default();
            let plan =
                plan_automatic_services(id(world, n), &sites, &[], &BTreeSet::new(), SITES, UnixTime::from_secs(0));
            plan.offers.get(&offer) == Some(&OfferState::Taken) && plan.create.len() == SITES - 1
        })
    });
    stage.world
}

fn publish(stage: &mut Stage, n: usize, site: SiteBody) {
    let written: Result<(), crate::tickless::ledger::NoResult> = stage.world.write(n, |tx, own| {
        tx.put_own(own.author, kind::SITE, &own.author.peer_id.to_string(), &site)?;
        Ok(())
    });
    stage.require("D1", written.is_ok(), || format!("n{} could not publish its offers", n + 1));
    stage.world.observe_ack(n);
    stage.world.settle(n);
}
