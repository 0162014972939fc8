//! Checks the benchmark's throughput, latency and CPU results for one WAN profile against Arctic's performance goals.
//! Most goals are ratios between two results of the same benchmark run.

use crate::figures::{Figure, Figures, Load};
use crate::links::Link;
use crate::measure::ONE_FLOW_WINDOW;
use crate::methods::{Method, TRANSPORTS};
use crate::rivals::Rival;
use crate::verdicts::Verdicts;

const TCP: Method = Method::Arctic("tcp");
const KCP: Method = Method::Arctic("kcp");
const AUTO: Method = Method::Arctic("auto");
/// The factor by which Arctic's throughput should exceed that of the best rival program that needs no manual tuning.
const LEAD: f64 = 1.15;

pub(crate) fn judge(link: &Link, found: &[(Method, Figures)], verdicts: &mut Verdicts) {
    let run = Run { link, found };
    run.lead(verdicts);
    for transport in TRANSPORTS {
        run.link_utilization(transport, verdicts);
        run.latency(transport, verdicts);
    }
    run.cost(verdicts);
    run.choice(verdicts);
}

struct Run<'a> {
    link: &'a Link,
    found: &'a [(Method, Figures)],
}

impl Run<'_> {
    fn lead(&self, verdicts: &mut Verdicts) {
        let has_auto = self.found.iter().any(|(method, _)| *method == AUTO);
        let judged = if has_auto { vec![AUTO] } else { vec![TCP, KCP] };
        let Some((Method::Arctic(name), own)) = self.fastest(judged) else { return };
        let brutal = self.of(Method::Rival(Rival::HysteriaBrutal), Figure::One);
        verdicts.at_least(format!("throughput of {name} / hysteria2-brutal"), ratio(Some(own), brutal), 1.0);

        let tuned = Rival::ALL.into_iter().filter(|rival| rival.tunes_itself()).map(Method::Rival);
        let Some((rival, best)) = self.fastest(tuned) else { return };
        verdicts.at_least(
            format!("throughput of {name} / best self-tuning rival ({})", rival.name()),
            Some(own / best),
            LEAD,
        );
        // No payload can arrive during the first RTT.
        let usable = 1.0 - self.link.rtt().div_duration_f64(ONE_FLOW_WINDOW);
        if let Some(most) = self.link.carries_mbps().map(|mbps| mbps * usable).filter(|most| *most < LEAD * best) {
            verdicts.remark(format!(
                "the link allows a ratio of at most {:.3}, or {most:.2} Mbit/s measured from connect()",
                most / best
            ));
        }
    }

    fn link_utilization(&self, name: &'static str, verdicts: &mut Verdicts) {
        let own = |figure| self.of(Method::Arctic(name), figure);
        let resumed = if self.link.rtt().as_millis() < 600 { 0.85 } else { 0.6 };
        for (goal, what, figure, bound) in [
            ("link utilization", "second half of one flow", Figure::OneSecondHalf, 0.95),
            ("link utilization", "second half of four flows", Figure::FourSecondHalf, 0.95),
            ("startup speed", "first second", Figure::FirstSecond, 0.9),
            ("startup speed", "first second after a restart", Figure::AfterRestart, resumed),
            ("startup speed", "first second after 10 idle minutes", Figure::AfterPause, resumed),
        ] {
            verdicts.at_least(
                format!("{goal} of {name}, {what} / link capacity"),
                ratio(own(figure), self.link.carries_mbps()),
                bound,
            );
        }
        let max_overhead = if self.link.loss() == 0.0 { 1.05 } else { 1.08 + self.link.loss() };
        verdicts.at_most(
            format!("WAN overhead of {name}, bytes sent per byte delivered"),
            own(Figure::Wire),
            max_overhead,
        );
    }

    fn latency(&self, name: &'static str, verdicts: &mut Verdicts) {
        let own = |figure| self.of(Method::Arctic(name), figure);
        let rtt = (!self.link.is_clean()).then(|| self.link.rtt().as_secs_f64() * 1e3);
        let new: Vec<Load> = self.link.arrivals().into_iter().map(Load::New).collect();
        for &load in &new {
            let goal = format!("latency of {name} at {}", load.name());
            if let Some(rtt) = rtt {
                verdicts.at_most(format!("{goal}, p50 ms"), own(Figure::P50(load)), 1.02 * rtt + 1.0);
            }
            let late = if name == "tcp" { 1.3 } else { 1.1 };
            verdicts.at_most(format!("{goal}, p99 / RTT"), ratio(own(Figure::P99(load)), rtt), late);
            verdicts.none(format!("{goal}, refused or unanswered"), own(Figure::Unanswered(load)));
        }

        let (goal, load) = (format!("latency of {name} on open connections under load"), Load::BesideBulk);
        verdicts.at_most(format!("{goal}, p50 / RTT"), ratio(own(Figure::P50(load)), rtt), 1.05);
        verdicts.at_most(format!("{goal}, p99 / RTT"), ratio(own(Figure::P99(load)), rtt), 1.3);
        verdicts.none(format!("{goal}, unanswered"), own(Figure::Unanswered(load)).filter(|count| *count > 0.0));

        for load in [new[0], Load::Kept] {
            if let Some(plain) = self.of(Method::Rival(Rival::PlainHaproxy), Figure::P50(load)) {
                let goal =
                    format!("added latency of {name} ({}), p50 ms, bound is haproxy without TLS + 0.2", load.name());
                verdicts.at_most(goal, own(Figure::P50(load)), plain + 0.2);
            }
        }
    }

    fn cost(&self, verdicts: &mut Verdicts) {
        for (name, rival, cost, speed) in [("tcp", Rival::Haproxy, 1.0, 1.5), ("kcp", Rival::Hysteria, 0.6, 3.0)] {
            let against = |figure| ratio(self.of(Method::Arctic(name), figure), self.of(Method::Rival(rival), figure));
            verdicts.at_most(format!("CPU cost of {name} / {}", rival.name()), against(Figure::SecondsPerGb), cost);
            if self.link.is_clean() {
                verdicts.at_least(format!("peak throughput of {name} / {}", rival.name()), against(Figure::One), speed);
            }
        }
    }

    fn choice(&self, verdicts: &mut Verdicts) {
        for (what, figure) in [("one flow", Figure::One), ("four flows", Figure::Four)] {
            let better = self.of(TCP, figure).zip(self.of(KCP, figure)).map(|(tcp, kcp)| tcp.max(kcp));
            verdicts.at_least(
                format!("transport choice, throughput of auto / faster of tcp and kcp, {what}"),
                ratio(self.of(AUTO, figure), better),
                0.95,
            );
        }
        verdicts.at_most(
            "transport choice, time until auto gets a response after UDP is blocked, s",
            self.of(AUTO, Figure::WithoutUdpSeconds),
            2.0,
        );
    }

    fn fastest(&self, methods: impl IntoIterator<Item = Method>) -> Option<(Method, f64)> {
        methods
            .into_iter()
            .filter_map(|method| Some((method, self.of(method, Figure::One)?)))
            .max_by(|a, b| a.1.total_cmp(&b.1))
    }

    fn of(&self, method: Method, figure: Figure) -> Option<f64> {
        self.found.iter().find(|(other, _)| *other == method)?.1.median(figure)
    }
}

fn ratio(own: Option<f64>, other: Option<f64>) -> Option<f64> {
    Some(own? / other?)
}
