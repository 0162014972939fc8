//! Measures one download between two sites that reach each other only through a third agent.

use anyhow::Result;
use netns_tests::bulk;
use netns_tests::company::{Company, address};
use netns_tests::deadline::{DEADLINE, poll};
use netns_tests::lab::processor_time;
use netns_tests::topology::at;
use netns_tests::world::BULK_PORT;

use crate::figures::Runs;
use crate::measure::ONE_FLOW_WINDOW;
use crate::methods::Method;
use crate::plan::{Measure, Plan};
use crate::table;
use crate::verdicts::Verdicts;

pub(crate) fn run(plan: &Plan, verdicts: &mut Verdicts) {
    if !plan.has(Measure::Relayed) {
        return;
    }
    table::print_head(&["1 flow through a relay", "CPU s/GB of the relay", "CPU s/GB of both ends"]);
    for method in plan.transports() {
        let Method::Arctic(transport) = method else { unreachable!("only Arctic has transports") };
        verdicts.attempt(format!("{}, relayed", method.name()), |_| {
            table::print_row(&method.name(), measure(transport, plan.runs)?.iter().map(table::with_spread));
            Ok(())
        });
    }
}

fn measure(transport: &str, runs: u32) -> Result<[Runs; 3]> {
    let mut company = Company::new("relayed")?;
    let mut sites = [company.site(1, false)?, company.site(2, true)?, company.site(3, true)?];
    let agents = sites.each_mut().map(|site| site.agent.process().pid());
    let [relay, source, target] = &sites;
    let chain = "type filter hook forward priority 0; iifname != to-site1 oifname != to-site1 drop;";
    company.internet.sh(&format!("nft 'table inet wall {{ chain between {{ {chain} }}; }}'"))?;
    company.found(relay)?;
    source.join(relay, &[])?;
    source.cli.ok(&["sites", "update", "--transport", transport])?;
    target.join(relay, &[])?;
    poll(DEADLINE, || source.reaches(target.n))?;

    let server = bulk::server(&target.host, at(address(target.n, 2), BULK_PORT))?;
    let download = |window| bulk::download(&source.host, server.address(), "cubic", window);
    // The session may begin inside TCP, and moves to UDP during this first download.
    download(ONE_FLOW_WINDOW / 4)?;
    let spent = || anyhow::Ok([processor_time(&agents[..1])?, processor_time(&agents[1..])?]);
    let mut found = <[Runs; 3]>::default();
    for _ in 0..runs {
        let (before, flow, after) = (spent()?, download(ONE_FLOW_WINDOW)?, spent()?);
        let cost = |n: usize| (after[n] - before[n]).as_secs_f64() / (flow.bytes as f64 / 1e9);
        found.iter_mut().zip([flow.mbps, cost(0), cost(1)]).for_each(|(runs, value)| runs.add(value));
    }
    Ok(found)
}
