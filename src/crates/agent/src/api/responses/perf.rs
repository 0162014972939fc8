//! The results of `perf`.

use super::view;
use crate::api::schema::{nullable, one_of};
use arctic_core::model::{PeerId, Transport};

view! {
    pub struct PerfView => Perf {
        peer_id: PeerId,
        peer_name: String,
        from_here: bool,
        seconds: u32,
        max_mbps: u32,
        rtt_idle_ms: Option<f64>,
        ways: Vec<MeasurementView>,
        verdict: Option<&'static str> = nullable(one_of(["faster", "same", "slower"])),
        message: Option<String>,
        +
        /// Transports that the services with the peer use, which the verdict is about
        transports_in_use: Vec<Transport>,
    }

    /// The throughput of a direct connection, or of one transport.
    pub struct MeasurementView => Measurement {
        way: &'static str = one_of(["direct", Transport::Tcp.text(), Transport::Kcp.text()]),
        status: &'static str = one_of(["ok", "failed"]),
        congestion: Option<String>,
        large_buffers: bool,
        mbps: Option<f64>,
        segments: Option<u32>,
        retransmits: Option<u32>,
        rtt_loaded_ms: Option<f64>,
        reason: Option<String>,
    }

    pub struct CallPerfView => CallPerf {
        peer_id: PeerId,
        peer_name: String,
        seconds: u32,
        max_mbps: u32,
        calls: Vec<CallMeasurementView>,
        message: Option<String>,
    }

    /// The worse figures of the two directions of a call. The delays are one-way.
    pub struct CallMeasurementView => CallMeasurement {
        way: &'static str = one_of(["direct", "arctic"]),
        load: &'static str = one_of(["idle", "download", "upload"]),
        status: &'static str = one_of(["ok", "failed"]),
        load_mbps: Option<f64>,
        delay_ms: Option<f64>,
        delay_p99_ms: Option<f64>,
        loss_percent: Option<f64>,
        score: Option<f64>,
        reason: Option<String>,
    }
}
