//! The flows that have names, and random ones from a seed.

use super::{Controller, Download, FlowCase, Media, Mix};
use crate::{
    Link,
    path::{Burst, Policer},
    random::SplitMix,
};
use std::time::Duration;

/// The goals hold on links of at least this rate. On a slower return path, the tunnel's headers alone miss them.
const RETURN_MIN_BPS: u64 = 500_000;
pub(super) const BULK: Download = Download {
    controller: Controller::Cubic,
    bytes: 1480,
    packets_per_ack: 2,
    supply: None,
    packets: None,
    start: Duration::ZERO,
};
const QUIC: Download = Download { controller: Controller::PacedCubic, bytes: 1280, ..BULK };
/// A download that begins while the flow already carries something else.
const LATER: Download = Download { start: Duration::from_secs(4), ..BULK };
const GAME_STREAM: Media = Media {
    mbps: 10.0,
    frames_per_second: 60,
    bytes: 1328,
    variation: 0.0,
    key_frame: 1.0,
    answers_per_second: 60,
    is_echoed: false,
};
const VIDEO: Media = Media {
    mbps: 3.0,
    frames_per_second: 30,
    bytes: 1288,
    variation: 0.3,
    key_frame: 4.0,
    answers_per_second: 10,
    is_echoed: false,
};
const GAME: Media = Media { mbps: 0.2, variation: 0.5, key_frame: 30.0, ..GAME_STREAM };
/// A test program that sends packets evenly, and whose server returns them.
const ECHO: Media =
    Media { frames_per_second: 300, bytes: 1228, answers_per_second: 0, is_echoed: true, ..GAME_STREAM };

impl Mix {
    fn download(download: Download) -> Self {
        Self { download: Some(download), ..Self::default() }
    }

    fn media(media: Media, mbps: f64) -> Self {
        Self { media: Some(Media { mbps, ..media }), ..Self::default() }
    }

    /// Returns one flow of each kind, with its name. Those with a rate of their own have `mbps`.
    fn kinds(mbps: f64) -> [(&'static str, Mix); 13] {
        let supplied = |ms| Self::download(Download { supply: Some((mbps, Duration::from_millis(ms))), ..QUIC });
        [
            ("cubic", Self::download(BULK)),
            ("quic", Self::download(QUIC)),
            ("bbr", Self::download(Download { controller: Controller::Bbr, ..QUIC })),
            ("small-packets", Self::download(Download { bytes: 700, ..BULK })),
            ("paced", supplied(40)),
            ("segments", supplied(2000)),
            ("game-stream", Self::media(GAME_STREAM, mbps)),
            ("video", Self::media(VIDEO, mbps)),
            ("game", Self::media(GAME, GAME.mbps.min(mbps))),
            ("call", Self { has_call: true, ..Self::default() }),
            ("call-and-download", Self { has_call: true, ..Self::download(LATER) }),
            ("call-in-wireguard", Self { has_call: true, is_wireguard: true, ..Self::download(LATER) }),
            ("video-and-download", Self { download: Some(LATER), ..Self::media(VIDEO, mbps / 2.0) }),
        ]
    }
}

impl FlowCase {
    pub(super) fn new(name: String, link: Link, mix: Mix) -> Self {
        Self { name, link, mix, has_outages: false, has_pauses: false, is_mirrored: false }
    }

    /// Returns each kind of flow on a link. Streams take 40 % of its mean rate.
    fn all_on(link: &Link) -> impl Iterator<Item = Self> {
        let kinds = Mix::kinds(0.4 * link.capacity_bytes(Duration::from_secs(80)) / 1e7);
        kinds.into_iter().map(|(kind, mix)| Self::new(format!("{kind}/{}", link.name), link.clone(), mix))
    }

    /// Returns each kind of flow on a recorded link, which plays in both directions.
    pub fn recorded(link: &Link) -> impl Iterator<Item = Self> {
        let link = Link { up: link.down, ..link.clone() };
        Vec::from_iter(Self::all_on(&link)).into_iter().map(|case| Self { is_mirrored: true, ..case })
    }

    /// Returns a random kind of flow on the generated link with this seed. Streams take 10 to 70 % of its mean rate.
    /// Some links have outages, and some downloads cross paused gateways.
    pub fn generated(seed: u64) -> Self {
        let (mut link, random) = (Link::generated(seed), &mut SplitMix(!seed));
        link.up.rate_bps = link.up.rate_bps.map(|rate| rate.max(RETURN_MIN_BPS));
        let kinds = Mix::kinds(random.between(0.1, 0.7) * link.capacity_bytes(Duration::from_secs(80)) / 1e7);
        let (kind, mix) = kinds[random.below(kinds.len() as u64) as usize];
        let has_outages = random.happens(0.1);
        let has_pauses = random.happens(0.1) && mix.media.is_none() && !mix.has_call;
        Self { has_outages, has_pauses, ..Self::new(format!("{kind}/{}", link.name), link, mix) }
    }

    /// Returns each kind of flow on four typical links, and the cases that need a special link or rate.
    pub fn named() -> Vec<Self> {
        let lossy = |name, mbps, rtt_ms| Link::constant(name, mbps, rtt_ms).with(|both| both.loss = 0.01);
        let burst = Some(Burst { enter: 0.002, leave: 0.2, loss: 1.0 });
        let policer = Some(Policer { rate_bps: 10_000_000, burst_bytes: 64_000 });
        let (ocean, clean) = (lossy("ocean", 20.0, 160), Link::constant("clean", 20.0, 80));
        let typical = [
            ocean.clone(),
            Link::constant("bursts", 20.0, 80).with(|both| both.burst = burst),
            Link::constant("policer", 100.0, 80).with(|both| both.policer = policer),
            lossy("slow", 0.5, 80),
        ];
        let case = |name: &str, link: &Link, mix| Self::new(name.to_owned(), link.clone(), mix);
        let sparse = Download { packets_per_ack: 10, ..QUIC };
        let slow_video = Media { frames_per_second: 15, ..VIDEO };
        let special = [
            case("sparse-acks/ocean", &ocean, Mix::download(sparse)),
            case("sparse-acks/bursts", &typical[1], Mix::download(sparse)),
            case("sparse-acks/near", &lossy("near", 50.0, 40), Mix::download(sparse)),
            case("slow-video/bursts", &typical[1], Mix::media(slow_video, 2.0)),
            case("tcp/ocean", &ocean, Mix::download(Download::TCP)),
            case("tcp/bursts", &typical[1], Mix::download(Download::TCP)),
            case("tcp/clean", &clean, Mix::download(Download::TCP)),
            case("cubic/clean", &clean, Mix::download(BULK)),
            case("quic/clean", &clean, Mix::download(QUIC)),
            case("call-and-download/far", &lossy("far", 10.0, 160), Mix { has_call: true, ..Mix::download(LATER) }),
            case("game-stream/nearly-full", &lossy("lossy", 10.0, 80), Mix::media(GAME_STREAM, 8.7)),
            case(
                "video/overload",
                &Link::constant("narrow", 1.5, 20),
                Mix::media(Media { bytes: 1200, frames_per_second: 300, answers_per_second: 50, ..GAME_STREAM }, 2.88),
            ),
            case("echo/overload", &Link::constant("narrow", 1.5, 20), Mix::media(ECHO, 2.9475)),
            case("game-stream/overload", &Link::constant("narrow", 1.5, 20), Mix::media(GAME_STREAM, 3.0)),
            Self { has_outages: true, ..case("game-stream/outages", &clean, Mix::media(GAME_STREAM, 10.0)) },
            Self { has_outages: true, ..case("cubic/outages", &clean, Mix::download(BULK)) },
            Self { has_pauses: true, ..case("cubic/pauses", &ocean, Mix::download(BULK)) },
            Self { has_pauses: true, ..case("quic/pauses", &ocean, Mix::download(QUIC)) },
        ];
        typical.iter().flat_map(Self::all_on).chain(special).collect()
    }
}
