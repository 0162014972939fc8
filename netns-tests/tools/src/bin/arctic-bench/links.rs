//! The WAN profiles that can be named on the command line.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use netns_tests::topology::Profile;
use netns_tests::wan::path::Conditions;

use crate::throttled::UDP_KBYTES_PER_S;

const PACKET_BYTES: u64 = 1500;
/// The fraction of a full packet that is TCP payload.
const PAYLOAD: f64 = 1448.0 / PACKET_BYTES as f64;
const SHORT_QUEUE: Duration = Duration::from_millis(10);
/// Profiles that are calibrated to real paths (Yan et al., Pantheon, 2018). Each has a name, a rate in kbit/s, a
/// one-way delay in ms, a loss rate and a queue size in packets.
const PANTHEON: [(&str, u64, u64, f64, usize); 6] = [
    ("nepal-india", 570, 28, 0.0477, 14),
    ("mexico-california", 2_640, 88, 0.0, 130),
    ("brazil-colombia", 3_040, 130, 0.0, 426),
    ("india", 100_420, 27, 0.0, 173),
    ("korea-china", 77_720, 51, 0.0006, 94),
    ("california-mexico", 114_680, 45, 0.0, 450),
];
/// An estimate of the data that one new connection sends in the latency measurement, in Mbit. It includes the TLS
/// handshake that some rival programs need per connection. The benchmark uses it to limit the connection rate on slow
/// links.
const NEW_CONNECTION_MBIT: f64 = 0.016;
/// An estimate of the bandwidth that one open connection uses in the latency measurement, in Mbit/s: ten small requests
/// per second, with their headers. The benchmark uses it to limit the number of connections on slow links.
const KEPT_CONNECTION_MBPS: f64 = 0.016;

#[derive(Clone)]
pub(crate) struct Link {
    /// The conditions that the WAN emulator applies. Downloads flow `down`, from the server to the client.
    pub emulated: arctic_links::Link,
    pub description: String,
    pub subject: Subject,
    /// The seed of the emulator's random losses and delays.
    pub seed: u64,
    /// Whether the emulator passes batches whole, like a network card with offloads.
    pub has_offloads: bool,
}

/// The set of measurements that the benchmark runs on a WAN profile.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Subject {
    Flows,
    Sustained,
    Throttled,
    Fairness,
    File,
    Tunnel,
}

pub(crate) fn read_traces(files: &[PathBuf]) -> Result<Vec<arctic_links::Link>> {
    files.iter().map(|file| arctic_links::Link::recorded(file).with_context(|| file.display().to_string())).collect()
}

impl Link {
    pub(crate) fn usual() -> Vec<Link> {
        let flows =
            [Profile::CONTINENT, Profile::OCEAN, Profile::LOSSY, Profile::SATELLITE, Profile::BURSTY, Profile::CLEAN];
        let shared =
            Link::new(Profile { name: "shared", rate_mbps: Some(100), ..Profile::CONTINENT }, Subject::Fairness);
        let mut uneven =
            Link::new(Profile { name: "uneven", rate_mbps: Some(250), loss: 0.0, ..Profile::SATELLITE }, Subject::File);
        uneven.emulated.up.rate_bps = Some(3_000_000);
        uneven.description.push_str(" down and 3 Mbit/s up");
        let narrow =
            Profile { name: "throttled", rtt: Duration::from_millis(30), rate_mbps: Some(20), ..Profile::CLEAN };
        let mut throttled = Link::new(narrow, Subject::Throttled);
        throttled.description += &format!(", of which UDP gets {} Mbit/s", UDP_KBYTES_PER_S * 8 / 1000);
        let tunnel = Link::new(Profile { name: "tunnel", ..Profile::CLEAN }, Subject::Tunnel);
        flows
            .into_iter()
            .map(|profile| Link::new(profile, Subject::Flows))
            .chain([shared, throttled, uneven, tunnel, Link::sustained(arctic_links::Link::long_bursts())])
            .collect()
    }

    pub(crate) fn impaired() -> Vec<Link> {
        arctic_links::Link::impaired().into_iter().map(Link::sustained).collect()
    }

    pub(crate) fn for_programs() -> Link {
        Link::sustained(arctic_links::Link::constant("long", 20.0, 160).with(|way| way.loss = 0.01))
    }

    pub(crate) fn generated(seed: u64) -> Link {
        Link::sustained(arctic_links::Link::generated(seed))
    }

    /// Returns a generated link of 5 to 100 Mbit/s and 40 to 600 ms, with up to 3 % loss.
    pub(crate) fn generated_for_programs(seed: u64) -> Link {
        let fits = |link: &arctic_links::Link| {
            let mbps = link.capacity_bytes(Duration::from_secs(8)) / 1e6;
            (5.0..=100.0).contains(&mbps)
                && (40..=600).contains(&link.rtt().as_millis())
                && link.down.mean_loss() <= 0.03
        };
        let mut links = (seed << 8..).map(arctic_links::Link::generated);
        Link::sustained(links.find(fits).expect("the series is endless"))
    }

    pub(crate) fn recorded(file: &Path, queue_packets: Option<u32>) -> Result<Link> {
        let mut emulated = arctic_links::Link::recorded(file)?;
        if let Some(packets) = queue_packets {
            emulated.down.queue_packets = Some(packets as usize);
            emulated.down.queue_bytes = Some(u64::from(packets) * PACKET_BYTES);
        }
        Ok(Link::sustained(emulated))
    }

    pub(crate) fn sustained(emulated: arctic_links::Link) -> Link {
        Link { description: emulated.to_string(), emulated, subject: Subject::Sustained, seed: 1, has_offloads: false }
    }

    pub(crate) fn pantheon() -> Vec<Link> {
        let links = PANTHEON.map(|(name, kbps, delay_ms, loss, packets)| {
            let up = Conditions {
                delay: Duration::from_millis(delay_ms),
                rate_bps: Some(kbps * 1000),
                queue_bytes: Some(packets as u64 * PACKET_BYTES),
                queue_packets: Some(packets),
                ..Conditions::default()
            };
            let (rtt, percent, mbps) = (2 * delay_ms, loss * 100.0, kbps as f64 / 1e3);
            let description =
                format!("{rtt} ms RTT, {percent:.2} % downstream loss, {mbps} Mbit/s, queue of {packets} packets");
            let emulated =
                arctic_links::Link { name: name.to_owned(), down: Conditions { loss, ..up }, up, trace: None };
            Link { emulated, description, subject: Subject::Flows, seed: 1, has_offloads: false }
        });
        links.into()
    }

    pub(crate) fn new(profile: Profile, subject: Subject) -> Link {
        let both = profile.conditions();
        let emulated = arctic_links::Link { name: profile.name.to_owned(), down: both, up: both, trace: None };
        Link { emulated, description: profile.to_string(), subject, seed: 1, has_offloads: false }
    }

    pub(crate) fn name(&self) -> &str {
        &self.emulated.name
    }

    pub(crate) fn print_heading(&self) {
        println!("\n## {}: {}", self.name(), self.description);
    }

    /// Returns true if the link is a plain veth pair without the WAN emulator.
    pub(crate) fn is_clean(&self) -> bool {
        self.emulated.down.rate_bps.is_none()
    }

    pub(crate) fn rtt(&self) -> Duration {
        self.emulated.rtt()
    }

    /// Returns the mean RTT of the idle link, which includes half of its jitter and of a radio's wait for its next burst.
    pub(crate) fn idle_rtt(&self) -> Duration {
        let waits = [self.emulated.down, self.emulated.up].map(|way| (way.jitter + way.slot) / 2);
        self.rtt() + waits[0] + waits[1]
    }

    pub(crate) fn loss(&self) -> f64 {
        self.emulated.down.mean_loss()
    }

    /// Returns the link's mean rate, or that of its policer.
    pub(crate) fn rate_mbps(&self) -> Option<f64> {
        let down = self.emulated.down;
        down.policer.map(|policer| policer.rate_bps).or(down.rate_bps).map(|bps| bps as f64 / 1e6)
    }

    /// Returns whether the queue overflows if the emulator or a sender waits a few milliseconds for a processor.
    pub(crate) fn has_short_queue(&self) -> bool {
        let down = self.emulated.down;
        let queue = down.queue_limit_bytes().zip(down.rate_bps);
        queue.is_some_and(|(bytes, bps)| bytes as f64 * 8.0 / bps as f64 <= SHORT_QUEUE.as_secs_f64())
    }

    /// Returns the payload of the full TCP packets that the link can send in its first `time`.
    pub(crate) fn payload_bytes_within(&self, time: Duration) -> f64 {
        self.emulated.capacity_bytes(time) * PAYLOAD
    }

    /// Returns the highest possible payload throughput, after headers and loss.
    pub(crate) fn carries_mbps(&self) -> Option<f64> {
        Some(self.rate_mbps()? * PAYLOAD * (1.0 - self.loss()))
    }

    pub(crate) fn bytes_within(&self, time: Duration) -> Option<u64> {
        Some((self.emulated.down.rate_bps? as f64 / 8.0 * time.as_secs_f64()) as u64)
    }

    /// Returns the rates, in new connections per second, at which the benchmark measures latency on this link. The
    /// connections may use at most a quarter of the link's capacity. The rates are 40 and 200 if both fit; otherwise
    /// there is one rate, the highest that fits, up to 40.
    pub(crate) fn arrivals(&self) -> Vec<u32> {
        let fit = self.rate_mbps().map_or(u32::MAX, |rate| (rate / 4.0 / NEW_CONNECTION_MBIT) as u32);
        if fit >= 200 { vec![40, 200] } else { vec![fit.min(40)] }
    }

    /// Returns how many open connections the latency measurement uses: 20, or as many as fit into a tenth of the link's
    /// capacity.
    pub(crate) fn kept_connections(&self) -> u32 {
        self.rate_mbps().map_or(u32::MAX, |rate| (rate / 10.0 / KEPT_CONNECTION_MBPS) as u32).min(20)
    }
}
