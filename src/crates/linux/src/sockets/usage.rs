//! Derives what a TCP connection has used of the network from the kernel's counters.

use super::info;
use arctic_core::model::{LossTotals, PeerId, Usage, UsageByPeer, ip_header_bytes};
use std::{net::IpAddr, os::fd::AsRawFd};

const TCP_HEADER_BYTES: u64 = 20;
/// The size of the timestamp option with its padding (RFC 7323 §3.2).
const TIMESTAMP_BYTES: u64 = 12;
/// This flag of `tcpi_options` comes from `linux/tcp.h`.
const HAS_TIMESTAMPS: u8 = 1;

/// Returns a function for a `UsageMeter` that collects the usage of a connection to `remote`.
pub fn usage_collector(
    socket: impl AsRawFd + Send + 'static,
    remote: IpAddr,
    peer: PeerId,
) -> impl FnMut(&mut UsageByPeer) + Send + 'static {
    let (mut counts, mut bytes, mut loss) = ([0u64; 5], [0u64; 2], LossTotals::default());
    move |used| {
        let Ok(info) = info(&socket) else { return };
        let wrapping = [
            info.tcpi_segs_out,
            info.tcpi_segs_in,
            info.tcpi_data_segs_out,
            info.tcpi_total_retrans,
            info.tcpi_dsack_dups,
        ];
        for (count, now) in counts.iter_mut().zip(wrapping) {
            *count += u64::from(now.wrapping_sub(*count as u32));
        }
        let [segments_out, segments_in, data_out, retransmits, needless] = counts;
        let options = if info.tcpi_options & HAS_TIMESTAMPS == 0 { 0 } else { TIMESTAMP_BYTES };
        let headers = ip_header_bytes(remote) + TCP_HEADER_BYTES + options;
        let before = bytes;
        bytes[0] = before[0].max(info.tcpi_bytes_sent + segments_out * headers);
        bytes[1] = before[1].max(info.tcpi_bytes_received + segments_in * headers);
        *used.entry(peer).or_default() += Usage {
            bytes_sent: bytes[0] - before[0],
            bytes_received: bytes[1] - before[1],
            ..loss.advance(data_out, retransmits.saturating_sub(needless))
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        io::{Read, Write},
        net::{TcpListener, TcpStream},
    };

    #[test]
    fn each_byte_of_a_connection_is_collected_once_with_its_headers() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (at, peer) = (listener.local_addr().unwrap(), PeerId::from_bytes([1; 16]));
        let mut client = TcpStream::connect(at).unwrap();
        let mut server = listener.accept().unwrap().0;
        let (mut collect, mut used) = (usage_collector(client.as_raw_fd(), at.ip(), peer), UsageByPeer::new());
        for round in 1..=3 {
            client.write_all(&[0; 5000]).unwrap();
            server.read_exact(&mut [0; 5000]).unwrap();
            collect(&mut used);
            let Usage { bytes_sent, bytes_received, .. } = used[&peer];
            assert!((round * 5040..round * 5000 + 2000).contains(&bytes_sent), "{bytes_sent}");
            assert!((40..2000).contains(&bytes_received), "{bytes_received}");
        }
    }
}
