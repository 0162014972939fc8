//! What is promised of flows over one link, as ratios within the run.

use crate::figures::{Figure, Figures, Load};
use crate::links::Link;
use crate::measure::ONE_FLOW_WINDOW;
use crate::rivals::Rival;
use crate::verdicts::Verdicts;
use crate::ways::{TRANSPORTS, Way};

const TCP: Way = Way::Arctic("tcp");
const KCP: Way = Way::Arctic("kcp");
const AUTO: Way = Way::Arctic("auto");
/// Over the best rival that tunes itself.
const LEAD: f64 = 1.15;

pub fn judge(link: &Link, found: &[(Way, Figures)], verdicts: &mut Verdicts) {
    let run = Run { link, found };
    run.lead(verdicts);
    for transport in TRANSPORTS {
        run.use_of_link(transport, verdicts);
        run.answers(transport, verdicts);
    }
    run.cost(verdicts);
    run.choice(verdicts);
}

struct Run<'a> {
    link: &'a Link,
    found: &'a [(Way, Figures)],
}

impl Run<'_> {
    fn lead(&self, verdicts: &mut Verdicts) {
        let has_auto = self.found.iter().any(|(way, _)| *way == AUTO);
        let judged = if has_auto { vec![AUTO] } else { vec![TCP, KCP] };
        let Some((Way::Arctic(name), own)) = self.fastest(judged) else { return };
        let brutal = self.of(Way::Rival(Rival::HysteriaBrutal), Figure::One);
        verdicts.at_least(format!("F1 {name} / hysteria2-brutal"), ratio(Some(own), brutal), 1.0);

        let tuned = Rival::ALL.into_iter().filter(|rival| rival.tunes_itself()).map(Way::Rival);
        let Some((rival, best)) = self.fastest(tuned) else { return };
        verdicts.at_least(format!("F1 {name} / best that tunes itself, {}", rival.name()), Some(own / best), LEAD);
        // Nothing can arrive in the first round trip.
        let usable = 1.0 - self.link.rtt().div_duration_f64(ONE_FLOW_WINDOW);
        if let Some(most) = self.link.carries_mbps().map(|mbps| mbps * usable).filter(|most| *most < LEAD * best) {
            verdicts.remark(format!("the link allows {:.3}, {most:.2} Mbit/s from connect()", most / best));
        }
    }

    fn use_of_link(&self, name: &'static str, verdicts: &mut Verdicts) {
        let own = |figure| self.of(Way::Arctic(name), figure);
        let resumed = if self.link.rtt().as_millis() < 600 { 0.85 } else { 0.6 };
        for (goal, what, figure, bound) in [
            ("F2", "second half of one flow", Figure::OneSecondHalf, 0.95),
            ("F2", "second half of four flows", Figure::FourSecondHalf, 0.95),
            ("F3", "first second", Figure::FirstSecond, 0.9),
            ("F3", "first second after a restart", Figure::AfterRestart, resumed),
            ("F3", "first second after 10 idle minutes", Figure::AfterPause, resumed),
        ] {
            verdicts.at_least(
                format!("{goal} {name}, {what} / link"),
                ratio(own(figure), self.link.carries_mbps()),
                bound,
            );
        }
        let room = if self.link.loss() == 0.0 { 1.05 } else { 1.08 + self.link.loss() };
        verdicts.at_most(format!("F10 {name}, wire bytes a byte"), own(Figure::Wire), room);
    }

    fn answers(&self, name: &'static str, verdicts: &mut Verdicts) {
        let own = |figure| self.of(Way::Arctic(name), figure);
        let rtt = (!self.link.is_clean()).then(|| self.link.rtt().as_secs_f64() * 1e3);
        let new: Vec<Load> = self.link.arrivals().into_iter().map(Load::New).collect();
        for &load in &new {
            let goal = format!("F5 {name}, {}", load.name());
            if let Some(rtt) = rtt {
                verdicts.at_most(format!("{goal} p50, ms"), own(Figure::P50(load)), 1.02 * rtt + 1.0);
            }
            let late = if name == "tcp" { 1.3 } else { 1.1 };
            verdicts.at_most(format!("{goal} p99 / RTT"), ratio(own(Figure::P99(load)), rtt), late);
            verdicts.none(format!("{goal}, refused or unanswered"), own(Figure::Unanswered(load)));
        }

        let (goal, load) = (format!("F7 {name}, kept open beside bulk"), Load::BesideBulk);
        verdicts.at_most(format!("{goal} p50 / RTT"), ratio(own(Figure::P50(load)), rtt), 1.05);
        verdicts.at_most(format!("{goal} p99 / RTT"), ratio(own(Figure::P99(load)), rtt), 1.3);
        verdicts.none(format!("{goal}, unanswered"), own(Figure::Unanswered(load)).filter(|count| *count > 0.0));

        for load in [new[0], Load::Kept] {
            if let Some(plain) = self.of(Way::Rival(Rival::PlainHaproxy), Figure::P50(load)) {
                let goal = format!("F9 {name}, {} p50 against haproxy without TLS + 0.2, ms", load.name());
                verdicts.at_most(goal, own(Figure::P50(load)), plain + 0.2);
            }
        }
    }

    fn cost(&self, verdicts: &mut Verdicts) {
        for (name, rival, cost, speed) in [("tcp", Rival::Haproxy, 1.0, 1.5), ("kcp", Rival::Hysteria, 0.6, 3.0)] {
            let against = |figure| ratio(self.of(Way::Arctic(name), figure), self.of(Way::Rival(rival), figure));
            verdicts.at_most(format!("F8 {name} / {}, processor", rival.name()), against(Figure::SecondsPerGb), cost);
            if self.link.is_clean() {
                verdicts.at_least(format!("F9 {name} / {}", rival.name()), against(Figure::One), speed);
            }
        }
    }

    fn choice(&self, verdicts: &mut Verdicts) {
        for (what, figure) in [("one flow", Figure::One), ("four flows", Figure::Four)] {
            let better = self.of(TCP, figure).zip(self.of(KCP, figure)).map(|(tcp, kcp)| tcp.max(kcp));
            verdicts.at_least(
                format!("F12 auto / better of tcp and kcp, {what}"),
                ratio(self.of(AUTO, figure), better),
                0.95,
            );
        }
        verdicts.at_most("F12 auto, answer once UDP is blocked, s", self.of(AUTO, Figure::WithoutUdpSeconds), 2.0);
    }

    fn fastest(&self, ways: impl IntoIterator<Item = Way>) -> Option<(Way, f64)> {
        ways.into_iter().filter_map(|way| Some((way, self.of(way, Figure::One)?))).max_by(|a, b| a.1.total_cmp(&b.1))
    }

    fn of(&self, way: Way, figure: Figure) -> Option<f64> {
        self.found.iter().find(|(other, _)| *other == way)?.1.median(figure)
    }
}

fn ratio(own: Option<f64>, other: Option<f64>) -> Option<f64> {
    Some(own? / other?)
}
