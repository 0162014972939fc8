//! Sends live video from the client to the server beside an upload, and compares the checksums of its frames.

use std::fs;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use netns_tests::bulk;
use netns_tests::deadline::DEADLINE;
use netns_tests::topology::{SERVER, TwoSites, at};
use netns_tests::world::BULK_PORT;

use super::Program;
use super::shell::Shell;

const PORT: u16 = 5004;
const SECONDS: u64 = 24;
/// The frames that count, at 25 a second. The receiver discards the first ones and holds back the last ones.
const FRAMES: Range<usize> = 25..525;
const FFMPEG: &str = "ffmpeg -v error";
const ENCODING: &str = "-f lavfi -i testsrc2 -c mpeg2video -g 1 -b:v 4M -minrate 4M -maxrate 4M -bufsize 400k";
const CHECKSUMS: &str = "-c copy -flush_packets 1 -f framemd5";

pub(crate) fn damaged_percent(program: Program, sites: &TwoSites) -> Result<f64> {
    let shell = Shell::new(&sites.lab)?;
    shell.run(&sites.client, &format!("{FFMPEG} {ENCODING} -t {SECONDS} clip.ts"))?;
    shell.run(&sites.client, &format!("{FFMPEG} -i clip.ts {CHECKSUMS} sent"))?;
    let url = format!("{}://{SERVER}:{PORT}", program.name());
    let (format, listening) =
        if program == Program::Srt { ("mpegts", "?mode=listener") } else { ("rtp -pkt_size 1328", "") };
    let _receiver =
        shell.serve(&sites.server, PORT, &format!("{FFMPEG} -i '{url}{listening}' {CHECKSUMS} received"))?;
    let mut sender = shell.spawn(&sites.client, &format!("exec {FFMPEG} -re -i clip.ts -c copy -f {format} {url}"))?;
    bulk::upload(&sites.client, at(SERVER, BULK_PORT), "cubic", Duration::from_secs(SECONDS))?;
    let status = sender.wait(DEADLINE)?;
    ensure!(status.is_some_and(|status| status.success()), "the sender failed: {}", shell.last_message());
    let (sent, received) = (checksums(&shell, "sent")?, checksums(&shell, "received")?);
    let damaged = sent.get(FRAMES).context("the video is too short")?.iter().filter(|sum| !received.contains(sum));
    Ok(100.0 * damaged.count() as f64 / FRAMES.len() as f64)
}

fn checksums(shell: &Shell, name: &str) -> Result<Vec<String>> {
    const COLUMN: usize = 5;
    let text = fs::read_to_string(shell.directory.join(name)).with_context(|| format!("no video was {name}"))?;
    let frames = text.lines().filter(|line| !line.starts_with('#'));
    Ok(frames.filter_map(|line| line.split(',').nth(COLUMN)).map(str::to_owned).collect())
}
