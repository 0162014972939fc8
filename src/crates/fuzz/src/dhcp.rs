//! Fuzzes the DHCP client, in each of its states, with frames and messages from a server.

use crate::{Target, rng, steps};
use arctic_core::{
    dhcp::{Answering, Client, ServerMessage, fuzzing},
    model::{Mono, Rng},
    wire::ip::checksum,
};
use std::{net::Ipv4Addr, ops::Range};

pub const TARGET: Target = Target { run, seeds };

/// A fuzz step that gives its body to the DHCP client as an Ethernet frame.
const FRAME: u8 = 0;
/// A fuzz step that gives its body to the DHCP client as an Ethernet frame, after correcting the IP checksum.
const CHECKSUMMED_FRAME: u8 = 1;
/// A fuzz step that gives its body to the DHCP client as a DHCP message, with the client's current transaction id and
/// in a valid frame.
const MESSAGE: u8 = 2;
/// A fuzz step that advances the time to the DHCP client's next timer.
const TIMEOUT: u8 = 3;
const WAKE: u8 = 4;
const CONFLICT: u8 = 5;
const RELEASE: u8 = 6;
const OPERATIONS: u8 = 7;

const CLIENT_MAC: [u8; 6] = [2, 0, 0, 0, 0, 7];
const SERVER_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
const IP_HEADER_AT: usize = 14;
const IP_CHECKSUM: Range<usize> = 24..26;
const TRANSACTION_IN_MESSAGE: Range<usize> = 4..8;
const TRANSACTION_IN_FRAME: Range<usize> = 46..50;

/// Runs one fuzz input, and returns the number of frames that the DHCP client accepted.
fn run(input: &[u8]) -> usize {
    let (mut now, mut rng) = (Mono::default(), rng(1));
    let mut client = Client::new(CLIENT_MAC, now);
    client.handle_timeout(now, &mut rng);
    let (mut transaction, mut accepted) = (vec![], 0);
    for (operation, body) in steps::split(input, OPERATIONS) {
        while let Some(frame) = client.poll_frame() {
            transaction = frame[TRANSACTION_IN_FRAME].to_vec();
        }
        match operation {
            FRAME => accepted += receive(&mut client, now, body, &mut rng),
            CHECKSUMMED_FRAME => accepted += receive(&mut client, now, &with_checksum(body), &mut rng),
            MESSAGE => {
                let mut message = body.to_vec();
                if let Some(field) = message.get_mut(TRANSACTION_IN_MESSAGE) {
                    field.copy_from_slice(&transaction);
                }
                if let Ok(decoded) = ServerMessage::decode(&message) {
                    assert_eq!(ServerMessage::decode(&fuzzing::encode(&decoded)), Ok(decoded));
                }
                accepted += receive(&mut client, now, &fuzzing::frame(SERVER_MAC, &message), &mut rng);
            }
            TIMEOUT => {
                now = client.poll_timeout();
                client.handle_timeout(now, &mut rng);
            }
            WAKE => client.handle_wake(now, &mut rng),
            CONFLICT => {
                let address = client.lease().map_or(Ipv4Addr::UNSPECIFIED, |lease| lease.address.addr());
                client.handle_conflict(address, now, &mut rng);
            }
            RELEASE => client.handle_release(now, &mut rng),
            _ => unreachable!(),
        }
        assert!(client.poll_timeout() > now, "the client would run in a busy loop");
        assert!(client.lease().is_none_or(|lease| lease.until > now), "the client keeps an expired lease");
    }
    accepted
}

fn receive(client: &mut Client, now: Mono, frame: &[u8], rng: &mut Rng) -> usize {
    let before = format!("{client:?}");
    let is_accepted = client.handle_frame(now, frame, rng).is_ok();
    assert!(is_accepted || format!("{client:?}") == before, "a rejected frame has changed the client");
    is_accepted.into()
}

fn with_checksum(frame: &[u8]) -> Vec<u8> {
    let mut frame = frame.to_vec();
    let header_end = IP_HEADER_AT + frame.get(IP_HEADER_AT).map_or(0, |first| usize::from(first & 0x0f) * 4);
    if (IP_CHECKSUM.end..=frame.len()).contains(&header_end) {
        frame[IP_CHECKSUM].fill(0);
        let sum = checksum(&frame[IP_HEADER_AT..header_end]);
        frame[IP_CHECKSUM].copy_from_slice(&sum.to_be_bytes());
    }
    frame
}

fn seeds() -> Vec<Vec<u8>> {
    let [offer, ack, nak] = [Answering::Offer, Answering::Ack, Answering::Nak].map(|kind| {
        fuzzing::encode(&ServerMessage {
            kind,
            transaction: 0,
            mac: CLIENT_MAC,
            address: Ipv4Addr::new(192, 0, 2, 9),
            server: Ipv4Addr::new(192, 0, 2, 1),
            prefix: Some(24),
            lease_s: Some(120),
            renewal_s: Some(60),
            rebinding_s: Some(100),
        })
    });
    let frame = fuzzing::frame(SERVER_MAC, &offer);
    let bound = [(MESSAGE, &offer[..]), (MESSAGE, &ack)];
    let endings: [&[(u8, &[u8])]; 5] = [
        &[(FRAME, &frame), (CHECKSUMMED_FRAME, &frame)],
        &[(TIMEOUT, &[]), (MESSAGE, &ack), (RELEASE, &[])],
        &[(TIMEOUT, &[]), (TIMEOUT, &[]), (MESSAGE, &nak)],
        &[(WAKE, &[]), (MESSAGE, &ack)],
        &[(CONFLICT, &[]), (TIMEOUT, &[])],
    ];
    endings.map(|ending| steps::join([&bound, ending].concat())).into()
}
