//! A call between two hosts. Both ends run in this process and share its clock, so one-way delays are exact.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use arctic_links::Call;

use crate::deadline::{DEADLINE, SHORT, poll};
use crate::lab::Host;

/// A call goes on for this long after its measurement, so that late packets can arrive.
pub const MARGIN: Duration = Duration::from_secs(2);
const RTP_PORT: u16 = 5004;
/// The IPv4 and UDP headers.
const HEADER_BYTES: usize = 28;

/// The sockets of the caller and of the callee.
pub struct Phones([UdpSocket; 2]);

/// What happened to one direction of a call.
pub struct Recording {
    /// When each packet left, and when it first arrived.
    packets: Vec<(Instant, Option<Instant>)>,
    pub duplicates: usize,
}

impl Phones {
    /// Waits until a datagram reaches the callee, which answers to the address that it sees.
    pub fn connect(caller: &Host, callee: &Host, address: IpAddr) -> Result<Phones> {
        let near = caller.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))?;
        let far = callee.run(|| UdpSocket::bind((address, RTP_PORT)))?;
        [&near, &far].into_iter().try_for_each(|socket| socket.set_read_timeout(Some(SHORT)))?;
        near.connect((address, RTP_PORT))?;
        let (_, seen) = poll(DEADLINE, || {
            near.send(&[0])?;
            far.recv_from(&mut [0]).context("no datagram reaches the callee")
        })?;
        far.connect(seen)?;
        Ok(Phones([near, far]))
    }

    /// Starts the call now, and records the packets that leave in the `window` that begins at `from`. The caller's
    /// packets come first in the result.
    pub fn talk(self, call: Call, from: Instant, window: Duration) -> Result<[Recording; 2]> {
        let end = from + window + MARGIN;
        thread::scope(|scope| {
            let listeners = [&self.0[1], &self.0[0]].map(|socket| scope.spawn(move || listen(socket, end)));
            let sent = self.send(call, end)?;
            let [up, down] = listeners.map(|listener| listener.join().expect("a listener does not panic"));
            Ok([up?, down?].map(|arrivals| {
                let mut recording = Recording::of(&sent, &arrivals);
                recording.packets.retain(|(left, _)| *left >= from);
                recording.packets.truncate(call.packets_within(window));
                recording
            }))
        })
    }

    /// Sends numbered packets in both directions, and returns when each pair left.
    fn send(&self, call: Call, end: Instant) -> Result<Vec<Instant>> {
        let (mut due, mut sent, mut payload) = (Instant::now(), vec![], vec![0; call.bytes - HEADER_BYTES]);
        while due < end {
            sleep_until(due);
            for _ in 0..call.burst {
                payload[..4].copy_from_slice(&(sent.len() as u32).to_be_bytes());
                sent.push(Instant::now());
                for socket in &self.0 {
                    socket.send(&payload).context("sending the call")?;
                }
            }
            due += call.interval;
        }
        Ok(sent)
    }
}

/// Returns the number and the time of each packet that arrives.
fn listen(socket: &UdpSocket, end: Instant) -> Result<Vec<(usize, Instant)>> {
    let (mut arrivals, mut number) = (vec![], [0; 4]);
    while Instant::now() < end {
        match socket.recv(&mut number) {
            Ok(4) => arrivals.push((u32::from_be_bytes(number) as usize, Instant::now())),
            Ok(_) => {} // a late datagram of `Phones::connect`
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(error) => return Err(error).context("receiving the call"),
        }
    }
    Ok(arrivals)
}

/// Waits for the next event on a measurement's schedule.
pub fn sleep_until(due: Instant) {
    thread::sleep(due.saturating_duration_since(Instant::now()));
}

impl Recording {
    fn of(sent: &[Instant], arrivals: &[(usize, Instant)]) -> Recording {
        let mut recording = Recording { packets: sent.iter().map(|left| (*left, None)).collect(), duplicates: 0 };
        for (number, at) in arrivals {
            match &mut recording.packets[*number].1 {
                Some(_) => recording.duplicates += 1,
                first => *first = Some(*at),
            }
        }
        recording
    }

    /// Returns the one-way delay of each packet, which is infinite for a lost one.
    pub fn delays_ms(&self) -> Vec<f64> {
        let delays = self.packets.iter().map(|(left, arrived)| arrived.map(|at| at - *left));
        delays.map(|delay| delay.map_or(f64::INFINITY, |delay| delay.as_secs_f64() * 1e3)).collect()
    }

    /// Returns the longest time in which nothing arrived, including a silence at the start or at the end.
    pub fn longest_gap(&self) -> Duration {
        let ends = [self.packets.first(), self.packets.last()].into_iter().flatten().map(|(left, _)| *left);
        let mut times: Vec<Instant> = self.packets.iter().filter_map(|(_, arrived)| *arrived).chain(ends).collect();
        times.sort();
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_copy_of_a_packet_counts_and_a_call_that_never_resumes_has_a_gap() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let recording = Recording::of(&[0, 2, 4, 6].map(at), &[(0, at(1)), (0, at(2)), (1, at(3))]);
        assert_eq!(recording.delays_ms(), [1000.0, 1000.0, f64::INFINITY, f64::INFINITY]);
        assert_eq!((recording.duplicates, recording.longest_gap()), (1, Duration::from_secs(3)));
    }
}
