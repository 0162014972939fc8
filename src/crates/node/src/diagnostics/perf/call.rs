//! Measures a voice call for `arctic perf --call`: first alone, then beside a download, and then beside an upload.

use super::{Failure, Over, PerfOptions, PerfRunner};
use arctic_core::{
    model::{Call, CallQuality, PeerId, Refused, Transport, words},
    wire::test_call::quality,
};
use arctic_host::env::EchoError;
use std::time::Duration;
use tokio::time::sleep;

/// How long the call runs before the load. The session recognizes it within this time.
const IDLE: Duration = Duration::from_secs(2);
/// How long the call goes on after each load, so that late packets arrive and the queue drains.
const DRAIN: Duration = Duration::from_secs(1);

words! {
    pub enum Load {
        Idle, "idle";
        Download, "download";
        Upload, "upload";
    }
}

pub struct MeasuredCall {
    /// Whether both the call and the load have bypassed Arctic.
    pub is_direct: bool,
    /// Whether Arctic has carried the load by the transport `tcp`.
    pub uses_tcp: bool,
    pub load: Load,
    pub load_mbps: Option<f64>,
    /// The figures, or the reason why there are none.
    pub quality: Result<CallQuality, String>,
}

impl PerfRunner {
    pub async fn perf_call(&self, peer: PeerId, options: PerfOptions) -> Result<Vec<MeasuredCall>, Refused> {
        let _guard = self.lock_measurement().await?;
        // Arctic goes first, because the queue that plain TCP leaves behind may take long to drain.
        let by_arctic = self.measure_call(peer, false, options).await?;
        Ok(self.measure_call(peer, true, options).await?.into_iter().chain(by_arctic).collect())
    }

    /// Returns `tcp` if any service with the peer uses it at present, because one such transfer can fill the queue.
    fn transport_with(&self, peer: PeerId) -> Transport {
        if self.transports_of_services(peer).contains(&Transport::Tcp) { Transport::Tcp } else { Transport::Kcp }
    }

    async fn measure_call(
        &self,
        peer: PeerId,
        is_direct: bool,
        options: PerfOptions,
    ) -> Result<Vec<MeasuredCall>, Refused> {
        let transport = self.transport_with(peer);
        let uses_tcp = !is_direct && transport == Transport::Tcp;
        let failed = |load, reason| MeasuredCall { is_direct, uses_tcp, load, load_mbps: None, quality: Err(reason) };
        let started = match self.engines.questions() {
            Some(questions) => questions.test_call(peer, is_direct).await,
            None => Err(EchoError::Off("the data plane is not running")),
        };
        let trips = match started {
            Ok(trips) => trips,
            Err(e) => return Ok(Load::ALL.map(|load| failed(load, e.to_string())).into()),
        };
        let sent = || trips.borrow().len();
        let first = sent();
        sleep(IDLE).await;
        let mut parts = vec![(Load::Idle, first..sent(), Ok(None))];
        let over = if is_direct { Over::Direct { bbr: false } } else { Over::Carrier(transport) };
        let counted = Call::VOICE.packets_within(Duration::from_secs(options.seconds.into()));
        for load in [Load::Download, Load::Upload] {
            let first = sent();
            let mbps = match self.measure(peer, over, PerfOptions { reverse: load == Load::Upload, ..options }).await {
                Ok(measured) => Ok(measured.mbps),
                Err(Failure::Refused(refused)) => return Err(refused),
                Err(Failure::NoDirectPath(reason)) => Err(reason),
                Err(failure) => Err(format!("the {load} failed: {}", std::io::Error::from(failure))),
            };
            parts.push((load, sent().saturating_sub(counted).max(first)..sent(), mbps));
            sleep(DRAIN).await;
        }
        let trips = trips.borrow().clone();
        let judged = parts.into_iter().map(|(load, part, mbps)| match mbps {
            Ok(load_mbps) => {
                let quality = quality(&trips, part).ok_or_else(|| "no packet of the call came back".to_owned());
                MeasuredCall { is_direct, uses_tcp, load, load_mbps, quality }
            }
            Err(reason) => failed(load, reason),
        });
        Ok(judged.collect())
    }
}
