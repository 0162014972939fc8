//! The arguments of `arctic ping`, `arctic perf`, `arctic test` and `arctic support`.

use crate::cli::values::parse_rate_mbps;
use arctic_core::wire::perf::SECONDS_MAX;
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Args, Clone)]
pub struct PingArgs {
    /// Name, id or id prefix of the peer
    #[arg(id = "peer_argument", value_name = "PEER")]
    pub peer: String,
    /// Number of probes to send over each of the API, TCP, kcp and the IP tunnel
    #[arg(short, long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub count: u32,
}

#[derive(Args, Clone)]
pub struct PerfArgs {
    /// Name, id or id prefix of the peer
    #[arg(id = "peer_argument", value_name = "PEER")]
    pub peer: String,
    /// Measure both tcp and kcp, and compare them with direct connections that bypass Arctic
    #[arg(long)]
    pub compare: bool,
    /// Measure the upload to the peer instead of the download from it
    #[arg(long)]
    pub reverse: bool,
    /// Measure a voice call on the idle link, beside a download and beside an upload, with and without Arctic. Delays are
    /// one-way. The score runs from 1 to 4.4, and a call sounds good from 4.0
    #[arg(long, conflicts_with_all = ["compare", "reverse"])]
    pub call: bool,
    /// Duration of each throughput measurement in seconds, after a 2-second warm-up
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=i64::from(SECONDS_MAX)))]
    pub seconds: u32,
    /// Maximum sending rate of the throughput test
    #[arg(long, value_name = "MBIT/S", default_value = "250", value_parser = parse_rate_mbps)]
    pub max_mbps: u32,
}

#[derive(Args, Clone)]
pub struct TestArgs {
    /// Server to connect to, given by the address that its clients use
    #[arg(value_name = "HOST:PORT")]
    pub dest: String,
    /// Client address that the test connection appears to come from [default: the address of the connected agent's
    /// host]
    #[arg(long, value_name = "IP")]
    pub src: Option<std::net::IpAddr>,
    /// Send a UDP datagram instead of opening a TCP connection
    #[arg(long)]
    pub(crate) udp: bool,
}

#[derive(Subcommand, Clone)]
pub enum SupportCommand {
    /// Save state, events, logs and Arctic's kernel rules to one file, without secrets; nothing is uploaded
    Bundle {
        /// File to write the support bundle to, or - for stdout [default: arctic-support-TIME.tar.gz]
        #[arg(value_name = "FILE")]
        file: Option<PathBuf>,
    },
}
