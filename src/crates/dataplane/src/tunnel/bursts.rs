//! Notices bursts of datagrams that reach the device one by one, and suggests the offloads that would join them.

use arctic_core::model::{Finding, Findings, shell_word};
use arctic_linux::ethtool::missing_udp_offloads;
use arctic_transport::iptun::packet::Header;
use std::net::IpAddr;

const CHECK: &str = "kernel.offload";
/// The number of seconds over which datagrams are counted.
const PERIOD_SECONDS: u32 = 5;
/// From this many datagrams in a period that could have been joined, the offloads are worth a suggestion. That is about
/// 50 Mbit/s.
const JOINABLE_MIN: u32 = 25_000;

pub(super) struct Bursts {
    findings: Findings,
    mark: u32,
    /// The ends and the length of the previous datagram in the present batch.
    previous: Option<(IpAddr, IpAddr, usize)>,
    joinable: u32,
    seconds: u32,
    /// The sender of most of the joinable datagrams, and its lead in a majority vote.
    leader: Option<(IpAddr, u32)>,
    /// The leader of the last period that had enough. Its interface is examined until the operator has changed it.
    heavy_sender: Option<IpAddr>,
}

impl Bursts {
    pub(crate) fn new(findings: Findings, mark: u32) -> Self {
        Self { findings, mark, previous: None, joinable: 0, seconds: 0, leader: None, heavy_sender: None }
    }

    pub(crate) fn begin_batch(&mut self) {
        self.previous = None;
    }

    /// Records a UDP datagram that had a frame of the device to itself.
    pub(crate) fn note(&mut self, &Header { source, dest, len, .. }: &Header) {
        if self.previous.replace((source, dest, len)) != self.previous {
            return;
        }
        self.joinable = self.joinable.saturating_add(1);
        self.leader = match self.leader {
            Some((leader, lead)) if leader == source => Some((leader, lead.saturating_add(1))),
            Some((leader, lead @ 2..)) => Some((leader, lead - 1)),
            _ => Some((source, 1)),
        };
    }

    pub(crate) fn handle_second(&mut self) {
        self.seconds = (self.seconds + 1) % PERIOD_SECONDS;
        if self.seconds != 0 {
            return;
        }
        let (leader, joinable) = (self.leader.take(), std::mem::take(&mut self.joinable));
        let heavy = leader.filter(|_| joinable >= JOINABLE_MIN).map(|(sender, _)| sender);
        let is_reported = self.findings.all().iter().any(|finding| finding.id == CHECK);
        self.heavy_sender = heavy.or(self.heavy_sender.filter(|_| is_reported));
        let (Some(sender), findings, mark) = (self.heavy_sender, self.findings.clone(), self.mark) else { return };
        tokio::task::spawn_blocking(move || match missing_udp_offloads(sender, mark) {
            Ok(found) => findings.set("offloads", Vec::from_iter(found.and_then(suggest))),
            Err(e) => tracing::debug!("cannot tell whether offloads would speed up the datagrams of {sender}: {e}"),
        });
    }
}

fn suggest((interface, missing): (String, Vec<&str>)) -> Option<Finding> {
    let settings = Vec::from_iter(missing.iter().map(|name| format!("{name} on"))).join(" ");
    let cause = format!(
        "fast UDP flows arrive on {interface} one datagram at a time, which costs this host more processor time"
    );
    (!missing.is_empty())
        .then(|| Finding::new(CHECK, cause, format!("ethtool -K {} {settings}", shell_word(&interface))))
}
