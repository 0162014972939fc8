//! Fuzzes the IP tunnel's forward error correction with decrypted parity messages and loss reports, mixed with real
//! traffic that loses packets.

use crate::{Target, steps};
use arctic_compat::iptun::fuzzing::RepairEnd;
use arctic_core::model::Mono;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub const TARGET: Target = Target { run, seeds };

/// A fuzz step in which the sender sends a packet that reaches the receiver. The step's body becomes the end of the
/// packet.
const DELIVER: u8 = 0;
/// A fuzz step in which the sender sends a packet that is lost. The step's body becomes the end of the packet.
const LOSE: u8 = 1;
/// A fuzz step that gives an arbitrary message to the receiving end of the IP tunnel's forward error correction. Its
/// body is a 64-bit offset from the sender's next message counter, followed by the message.
const MESSAGE: u8 = 2;
/// A fuzz step that gives its body as a message to the sending end of the IP tunnel's forward error correction, which
/// expects loss reports.
const REPORT: u8 = 3;
/// A fuzz step that advances the time. Its body is an 8-bit number of milliseconds.
const WAIT: u8 = 4;
/// A fuzz step that starts the next WireGuard session, as a handshake would.
const REKEY: u8 = 5;
const OPERATIONS: u8 = 6;

/// The highest message counter that WireGuard accepts. Forward error correction never sees a higher counter.
const COUNTER_MAX: u64 = u64::MAX - (1 << 13) - 1;
const IPV4_FIRST_BYTE: u8 = 0x45;
/// The length of the label that identifies a test packet: the first byte of an IPv4 header, and a serial number.
const LABEL_BYTES: usize = 9;

/// Runs one fuzz input, and returns the number of lost packets that were recovered from parity.
fn run(input: &[u8]) -> usize {
    let mut link = Link::lossy();
    for (operation, mut body) in steps::split(input, OPERATIONS) {
        match operation {
            DELIVER | LOSE => link.send(body, operation == LOSE),
            MESSAGE => {
                link.is_honest = false;
                let counter = link.counter.wrapping_add(u64::from_be_bytes(steps::take(&mut body)));
                link.receive(counter.min(COUNTER_MAX), body);
            }
            REPORT => link.report(body),
            WAIT => {
                link.now = link.now + Duration::from_millis(steps::take::<1>(&mut body)[0].into());
                link.sender.due(link.now).iter().for_each(|parity| link.send_parity(parity));
            }
            REKEY => (link.session, link.counter) = (link.session + 1, 0),
            _ => unreachable!(),
        }
        if let Some(report) = link.receiver.report(link.now) {
            link.report(&report);
        }
    }
    link.recovered
}

#[derive(Default)]
struct Link {
    sender: RepairEnd,
    receiver: RepairEnd,
    now: Mono,
    session: u32,
    /// The WireGuard counter of the next message from the simulated sender to the receiver.
    counter: u64,
    /// The WireGuard counter of the next loss report from the simulated receiver to the sender.
    report_counter: u64,
    /// The session and counter of each message received so far. The fuzz target uses them in place of WireGuard's
    /// replay protection.
    seen: BTreeSet<(u32, u64)>,
    packets: u64,
    /// The test packets that were lost and have not been recovered. The key is a packet's first `LABEL_BYTES` bytes,
    /// which are unique.
    lost: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Whether all messages to the receiver came from the simulated sender, and none was forged by the fuzzer.
    is_honest: bool,
    recovered: usize,
}

impl Link {
    /// Creates a link that has lost packets until the receiver reported the loss, so that the sender now sends parity.
    fn lossy() -> Self {
        let mut link = Self { now: Mono::from_ms(1000), is_honest: true, ..Self::default() };
        loop {
            link.send(&[], link.packets % 5 == 1);
            if let Some(report) = link.receiver.report(link.now) {
                link.report(&report);
                return link;
            }
        }
    }

    fn send(&mut self, body: &[u8], is_lost: bool) {
        let packet = [&[IPV4_FIRST_BYTE][..], &self.packets.to_be_bytes(), body].concat();
        let parity = self.sender.sent(self.now, (self.session, self.counter), &packet);
        if is_lost {
            self.lost.insert(packet[..LABEL_BYTES].to_vec(), packet);
        } else {
            self.receive(self.counter, &packet);
        }
        self.packets += 1;
        self.counter += 1;
        parity.iter().for_each(|parity| self.send_parity(parity));
    }

    fn send_parity(&mut self, parity: &[u8]) {
        if self.sender.goes_with((self.session, self.counter)) {
            self.receive(self.counter, parity);
            self.counter += 1;
        }
    }

    fn receive(&mut self, counter: u64, message: &[u8]) {
        if !self.seen.insert((self.session, counter)) {
            return;
        }
        for recovered in self.receiver.arrived(self.now, (self.session, counter), message) {
            self.recovered += 1;
            if self.is_honest {
                let lost = self.lost.remove(&recovered[..LABEL_BYTES]).expect("only a lost packet is recovered, once");
                let padding = recovered.strip_prefix(&lost[..]).expect("a recovered packet is the one that was sent");
                assert!(padding.iter().all(|byte| *byte == 0));
            }
        }
    }

    fn report(&mut self, message: &[u8]) {
        self.sender.arrived(self.now, (0, self.report_counter), message);
        self.report_counter += 1;
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let (small, large) = (&[1; 20][..], &[2; 600][..]);
    let mut link = Link::lossy();
    link.send(small, true);
    let parity = steps::numbered(0, &link.sender.due(link.now + Duration::from_millis(10))[0]);
    let report = link.receiver.report(link.now + Duration::from_secs(1)).unwrap();
    let scripts: [&[(u8, &[u8])]; 4] = [
        &[(LOSE, small), (MESSAGE, &parity)],
        &[(DELIVER, large), (LOSE, large), (DELIVER, small), (WAIT, &[10])],
        &[(LOSE, small), (LOSE, small), (WAIT, &[10]), (DELIVER, small), (WAIT, &[10])],
        &[(REKEY, &[]), (REPORT, &report), (DELIVER, small), (LOSE, small), (WAIT, &[10])],
    ];
    scripts.map(|script| steps::join(script.iter().copied())).into()
}
