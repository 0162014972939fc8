//! Works out from an uplink's counters how much of its traffic is not that of the sessions.

use arctic_core::model::Mono;
use std::time::Duration;

/// The indexes of the two directions in each pair.
pub const OUT: usize = 0;
pub const IN: usize = 1;

/// How often the counters are read during a transfer. A web page can load in twice this time.
pub const READ_INTERVAL: Duration = Duration::from_millis(50);
/// Some drivers update their counters only every two seconds. A longer difference says nothing about the present.
const SPAN_MAX: Duration = Duration::from_secs(3);
/// The Ethernet, IP and TCP headers of other packets do not count, so that mere acknowledgements are no traffic.
const OTHER_HEADERS_BYTES: f64 = 66.0;
/// The Ethernet, VLAN, IP and UDP headers of a session's datagram.
const IPV4_HEADERS_BYTES: u64 = 46;
const IPV6_HEADERS_BYTES: u64 = 66;
/// An interface counts a datagram only when that leaves its queue. Bytes that it has yet to count are carried over to the next
/// reading with this weight. It is less than 1, because the queue may have dropped them.
const CARRIED_OVER: f64 = 0.8;

/// The bytes per second on an uplink that are not the sessions' own.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct OtherTraffic(pub [f64; 2]);

/// The kernel's counters for one direction.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counters {
    pub bytes: u64,
    pub packets: u64,
    /// The bytes of the host's other interfaces, by which its clients may be connected.
    pub bytes_elsewhere: u64,
}

/// The sessions' datagrams in one direction.
#[derive(Debug, Clone, Copy, Default)]
pub struct OwnTraffic {
    pub payload_bytes: u64,
    header_bytes: u64,
    datagrams: u64,
}

impl OwnTraffic {
    pub fn add(&mut self, datagrams: usize, payload_bytes: usize, is_ipv4: bool) {
        self.payload_bytes += payload_bytes as u64;
        self.header_bytes += datagrams as u64 * if is_ipv4 { IPV4_HEADERS_BYTES } else { IPV6_HEADERS_BYTES };
        self.datagrams += datagrams as u64;
    }
}

impl Counters {
    /// Returns `None` if the uplink's counters have been reset or have wrapped around.
    fn since(self, before: Counters) -> Option<Counters> {
        Some(Counters {
            bytes: self.bytes.checked_sub(before.bytes)?,
            packets: self.packets.checked_sub(before.packets)?,
            bytes_elsewhere: self.bytes_elsewhere.saturating_sub(before.bytes_elsewhere),
        })
    }

    /// Returns the bytes that the sessions' datagrams in this direction and in the opposite one do not explain.
    fn unexplained(self, own: OwnTraffic, opposite: OwnTraffic) -> f64 {
        // With offloads, a virtual interface counts a batch of datagrams as one packet.
        let own_packets = own.datagrams.min(self.packets);
        let own_headers = own.header_bytes as f64 * own_packets as f64 / own.datagrams.max(1) as f64;
        let other_headers = (self.packets - own_packets) as f64 * OTHER_HEADERS_BYTES;
        // What the sessions carry also passes between the host and its clients. It has used the uplink, if no other interface.
        let clients = opposite.payload_bytes.saturating_sub(self.bytes_elsewhere);

        self.bytes as f64 - (own.payload_bytes + clients) as f64 - own_headers - other_headers
    }
}

/// Compares the counters of one interface with what the sessions have sent and received on it.
#[derive(Default)]
pub struct UplinkMeter {
    /// The sessions' traffic since the last reading, to which the caller adds.
    pub own: [OwnTraffic; 2],
    last: Option<(Mono, [Counters; 2])>,
    uncounted_bytes: [f64; 2],
}

impl UplinkMeter {
    /// Takes a reading of the counters, and returns the other traffic since the previous one if that can be known.
    pub fn on_counters(&mut self, now: Mono, counters: [Counters; 2]) -> Option<OtherTraffic> {
        let bytes = |counters: [Counters; 2]| counters.map(|way| way.bytes);
        if self.last.is_some_and(|(at, last)| at == now || bytes(last) == bytes(counters)) {
            return None;
        }

        let own = std::mem::take(&mut self.own);
        let uncounted = std::mem::take(&mut self.uncounted_bytes);
        let (at, last) = self.last.replace((now, counters)).filter(|(at, _)| now - *at <= SPAN_MAX)?;
        let counted = [counters[OUT].since(last[OUT])?, counters[IN].since(last[IN])?];

        let other = [OUT, IN].map(|way| counted[way].unexplained(own[way], own[1 - way]) - uncounted[way]);
        self.uncounted_bytes = other.map(|bytes| CARRIED_OVER * (-bytes).max(0.0));
        Some(OtherTraffic(other.map(|bytes| bytes.max(0.0) / (now - at).as_secs_f64())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOTHING: Option<OtherTraffic> = Some(OtherTraffic([0.0; 2]));

    #[derive(Default)]
    struct Gateway {
        meter: UplinkMeter,
        counters: [Counters; 2],
        seconds: u64,
    }

    impl Gateway {
        fn new() -> Self {
            let mut gateway = Self::default();
            assert_eq!(gateway.read(), None);
            gateway
        }

        fn count(&mut self, way: usize, packets: u64, size: u64) {
            self.counters[way].packets += packets;
            self.counters[way].bytes += packets * size;
        }

        fn carry(&mut self, way: usize) {
            self.meter.own[way].add(1000, 1_400_000, true);
            self.count(way, 1000, 1446);
        }

        fn read(&mut self) -> Option<OtherTraffic> {
            self.seconds += 1;
            self.meter.on_counters(Mono::from_ms(1000 * self.seconds), self.counters)
        }
    }

    #[test]
    fn a_router_sees_a_download_beside_its_own_transfers_but_not_the_acknowledgements() {
        let mut gateway = Gateway::new();
        for way in [OUT, IN] {
            gateway.carry(way);
            gateway.counters[way].bytes_elsewhere += 1_450_000;
        }
        gateway.count(IN, 100, 1514);
        gateway.count(OUT, 50, 66);
        assert_eq!(gateway.read(), Some(OtherTraffic([0.0, 144_800.0])));
    }

    #[test]
    fn a_gateway_with_one_interface_does_not_count_its_own_clients() {
        let mut gateway = Gateway::new();
        for way in [OUT, IN] {
            gateway.carry(way);
            gateway.count(way, 950, 1514);
            gateway.count(way, 475, 66);
        }
        assert_eq!(gateway.read(), NOTHING);
    }

    #[test]
    fn counters_that_restart_show_no_traffic() {
        let mut gateway = Gateway::new();
        gateway.count(IN, 5000, 1514);
        gateway.read();

        gateway.counters = Default::default();
        for expected in [None, NOTHING] {
            gateway.carry(IN);
            assert_eq!(gateway.read(), expected);
        }
    }

    #[test]
    fn counters_that_are_updated_late_show_no_traffic() {
        let mut gateway = Gateway::new();
        gateway.meter.own[IN].add(1000, 1_400_000, true);
        assert_eq!(gateway.read(), None);

        gateway.count(IN, 1000, 1446);
        assert_eq!(gateway.read(), NOTHING);
    }
}
