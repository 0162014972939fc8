//! Arctic's goals for long downloads, on each link and over all of them.

use super::Found;
use crate::figures::Figure;
use crate::methods::Method;
use crate::plan::Plan;
use crate::rivals::Rival;
use crate::verdicts::Verdicts;

const TCP: Method = Method::Arctic("tcp");
const AUTO: Method = Method::Arctic("auto");
/// The throughput of `auto` relative to the best rival: on every link, and on the share `MOST_LINKS` of them.
const AUTO_MIN: f64 = 0.85;
const AUTO_USUAL: f64 = 0.95;
const MOST_LINKS: f64 = 0.9;
/// The throughput of `tcp` relative to direct BBR.
const TCP_MIN: f64 = 0.9;
/// The delay that `auto` may add: a share of what the best rival adds, or a time that nobody notices.
const DELAY_SHARE_MAX: f64 = 0.7;
const DELAY_HARMLESS_MS: f64 = 10.0;
const POLICED_WIRE_MAX: f64 = 1.2;
/// The goals for a recorded link whose queue holds a given number of packets. They would beat every end-to-end scheme
/// in figure 2 of "ABC" (Goyal and others, HotNets 2017), which has an LTE downlink and a queue of 100 packets.
const QUEUED_UTILIZATION_MIN: f64 = 85.0;
const QUEUED_RTT_MAX_MS: f64 = 300.0;

/// A measured value and its upper bound.
type Bounded = (f64, f64);

pub(crate) fn judge(found: &Found, plan: &Plan, verdicts: &mut Verdicts) {
    if let Some(rival) = best_rival(found) {
        let name = rival.name();
        verdicts.at_least(format!("throughput of auto / best rival ({name})"), auto_ratio(found), AUTO_USUAL);
        for percent in [50, 90] {
            if let Some((delay, bound)) = added_delay(found, percent) {
                verdicts.at_most(format!("added delay of auto against {name}, p{percent} ms"), Some(delay), bound);
            }
        }
    }
    verdicts.at_least("throughput of tcp / direct bbr", tcp_ratio(found), TCP_MIN);
    if let Some((wire, bound)) = overhead(found) {
        verdicts.at_most("WAN overhead of auto, bytes sent per byte delivered", Some(wire), bound);
    }
    if let Some(packets) = plan.queue_packets.filter(|_| found.link.emulated.down.queue_packets.is_some()) {
        let goal = format!("auto with a queue of {packets} packets");
        let idle_ms = found.link.idle_rtt().as_secs_f64() * 1e3;
        let rtt = found.of(AUTO, Figure::AddedDelay(95)).map(|added| idle_ms + added);
        let utilization = found.of(AUTO, Figure::Utilization);
        verdicts.at_least(format!("{goal}, % of capacity"), utilization, QUEUED_UTILIZATION_MIN);
        verdicts.at_most(format!("{goal}, p95 RTT ms"), rtt, QUEUED_RTT_MAX_MS);
    }
}

pub(crate) fn summarize(all: &[Found], verdicts: &mut Verdicts) {
    let usual = |found: &Found| Some(auto_ratio(found)? >= AUTO_USUAL);
    let goal = format!("share of links on which auto has {AUTO_USUAL} of the best rival's throughput");
    share_of_links(all, &goal, usual, MOST_LINKS, verdicts);
    worst_link(all, "throughput of auto / best rival", auto_ratio, AUTO_MIN, verdicts);
    worst_link(all, "throughput of tcp / direct bbr", tcp_ratio, TCP_MIN, verdicts);

    let holds = |(value, bound): Bounded| value <= bound;
    let is_prompt = |found: &Found| Some(holds(added_delay(found, 50)?) && holds(added_delay(found, 90)?));
    share_of_links(all, "share of links on which auto meets the goal for added delay", is_prompt, 1.0, verdicts);
    let is_frugal = |found: &Found| overhead(found).map(holds);
    share_of_links(all, "share of links on which auto meets the goal for WAN overhead", is_frugal, 1.0, verdicts);
}

/// Records the share of links on which a goal is met, and names the others. `is_met` returns `None` for a link on which
/// the goal was not measured.
fn share_of_links(
    all: &[Found],
    goal: &str,
    is_met: impl Fn(&Found) -> Option<bool>,
    bound: f64,
    verdicts: &mut Verdicts,
) {
    let judged: Vec<_> = all.iter().filter_map(|found| Some((found.link.name(), is_met(found)?))).collect();
    let missed: Vec<&str> = judged.iter().filter(|(_, is_met)| !is_met).map(|(name, _)| *name).collect();
    let share = (!judged.is_empty()).then(|| (judged.len() - missed.len()) as f64 / judged.len() as f64);
    verdicts.at_least(goal, share, bound);
    if !missed.is_empty() {
        verdicts.remark(format!("not on {}", missed.join(", ")));
    }
}

fn worst_link(all: &[Found], goal: &str, ratio: fn(&Found) -> Option<f64>, bound: f64, verdicts: &mut Verdicts) {
    let ratios = all.iter().filter_map(|found| Some((found.link.name(), ratio(found)?)));
    if let Some((name, lowest)) = ratios.min_by(|a, b| a.1.total_cmp(&b.1)) {
        verdicts.at_least(format!("{goal} on the worst link ({name})"), Some(lowest), bound);
    }
}

/// Returns the method without Arctic that has the highest throughput.
fn best_rival(found: &Found) -> Option<Method> {
    let rivals = found.methods.iter().filter(|(method, _)| !matches!(method, Method::Arctic(_)));
    let rates = rivals.filter_map(|(method, figures)| Some((*method, figures.median(Figure::One)?)));
    rates.max_by(|a, b| a.1.total_cmp(&b.1)).map(|(method, _)| method)
}

fn auto_ratio(found: &Found) -> Option<f64> {
    Some(found.of(AUTO, Figure::One)? / found.of(best_rival(found)?, Figure::One)?)
}

fn tcp_ratio(found: &Found) -> Option<f64> {
    Some(found.of(TCP, Figure::One)? / found.of(Method::Direct("bbr"), Figure::One)?)
}

fn added_delay(found: &Found, percent: usize) -> Option<Bounded> {
    let of = |method| found.of(method, Figure::AddedDelay(percent));
    Some((of(AUTO)?, (DELAY_SHARE_MAX * of(best_rival(found)?)?).max(DELAY_HARMLESS_MS)))
}

fn overhead(found: &Found) -> Option<Bounded> {
    let bound = match found.link.emulated.down.policer {
        Some(_) => POLICED_WIRE_MAX,
        None => found.of(Method::Rival(Rival::Hysteria), Figure::Wire)? + found.link.loss(),
    };
    Some((found.of(AUTO, Figure::Wire)?, bound))
}
