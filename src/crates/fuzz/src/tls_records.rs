//! Fuzzes the TLS 1.3 record layer after a real handshake. The client sends, and the server receives.

use crate::{Target, key, steps};
use arctic_dataplane::fuzzing::{End, connect};

pub const TARGET: Target = Target { run, seeds };

/// A fuzz step in which the TLS client sends the step's body as application data, as the product would.
const DATA: u8 = 0;
/// A fuzz step that sends one TLS record, encrypted with the correct key. Its body is a 16-bit count of filler bytes,
/// followed by the rest of the plaintext: the content, the content type and the padding.
const RECORD: u8 = 1;
/// A fuzz step that delivers its body to the TLS server unchanged, without encrypting it.
const RAW: u8 = 2;
const KEY_UPDATE: u8 = 3;
/// A fuzz step whose body is a 16-bit size. All later bytes reach the TLS server in pieces of that size.
const PIECE_SIZE: u8 = 4;
const OPERATIONS: u8 = 5;

const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const APPLICATION_DATA: u8 = 23;
/// The most filler bytes that a fuzz step can put into a TLS record, which is slightly more than a record may hold.
const FILLER_MAX_BYTES: usize = 17_000;
const BUFFER_BYTES: usize = 32 << 10;

/// Runs one fuzz input, and returns the number of bytes that the TLS server decrypted.
fn run(input: &[u8]) -> usize {
    let (mut client, server) = connect(&key(1)).expect("the handshake succeeds");
    let mut server = Receiver::new(server);
    let (mut sent, mut is_honest) = (vec![], true);
    for (operation, mut body) in steps::split(input, OPERATIONS) {
        is_honest &= ![RECORD, RAW].contains(&operation);
        match operation {
            DATA => {
                sent.extend(body);
                server.receive(&client.seal(body));
            }
            RECORD => {
                let filler = usize::from(u16::from_be_bytes(steps::take(&mut body))) % FILLER_MAX_BYTES;
                let plaintext = [&vec![b'.'; filler], body].concat();
                let Some((last, front)) = plaintext.split_last() else { continue };
                // The content type is the last byte that is not zero (RFC 8446 §5.4).
                let type_at = plaintext.iter().rposition(|byte| *byte != 0);
                if let Some(at) = type_at.filter(|at| plaintext[*at] == APPLICATION_DATA) {
                    sent.extend(&plaintext[..at]);
                }
                server.receive(&client.seal_record(*last, front));
            }
            RAW => server.receive(body),
            KEY_UPDATE => server.receive(&client.update_key()),
            PIECE_SIZE => server.piece_bytes = usize::from(u16::from_be_bytes(steps::take(&mut body))).max(1),
            _ => unreachable!(),
        }
    }
    assert!(sent.starts_with(&server.data), "the server has received data that the client did not send");
    assert!(!is_honest || server.data == sent, "the server has lost data of an honest client");

    // The other direction must still work, even if the client has requested a key update.
    let mut client = Receiver::new(client);
    client.receive(&server.end.seal(b"reply"));
    assert_eq!(client.data, b"reply");
    server.data.len()
}

struct Receiver {
    end: End,
    piece_bytes: usize,
    buffer: Vec<u8>,
    data: Vec<u8>,
    has_failed: bool,
}

impl Receiver {
    fn new(end: End) -> Self {
        Self { end, piece_bytes: usize::MAX, buffer: vec![0; BUFFER_BYTES], data: vec![], has_failed: false }
    }

    fn receive(&mut self, wire: &[u8]) {
        for mut piece in wire.chunks(self.piece_bytes) {
            while !piece.is_empty() {
                let (unread, was_closed) = (piece.len(), self.end.is_closed());
                let Ok(bytes) = self.end.open(&mut piece, &mut self.buffer) else {
                    self.has_failed = true;
                    return;
                };
                assert!(!self.has_failed, "the connection continues after an error");
                assert!(!was_closed || bytes == 0, "data is delivered after close_notify");
                assert!(piece.len() < unread, "the record layer makes no progress");
                self.data.extend(&self.buffer[..bytes]);
            }
        }
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let endings: [&[(u8, &[u8])]; 6] = [
        &[(PIECE_SIZE, &[0, 3]), (KEY_UPDATE, &[]), (DATA, b"under the next key")],
        &[(RECORD, &[0x40, 0, APPLICATION_DATA, 0, 0])],
        &[(RECORD, &[0, 0, 24, 0, 0, 1, 1, HANDSHAKE])],
        &[(RECORD, &[0, 0, 1, 0, ALERT]), (DATA, b"after close_notify")],
        &[(RECORD, &[0, 0, 2, 40, ALERT]), (DATA, b"after a fatal alert")],
        &[(RAW, &connect(&key(1)).unwrap().0.seal(b"of another connection"))],
    ];
    endings.map(|ending| steps::join([&[(DATA, &b"hello"[..])], ending].concat())).into()
}
