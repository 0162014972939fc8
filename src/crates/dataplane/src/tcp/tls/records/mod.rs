//! The TLS 1.3 record layer after the handshake (RFC 8446 §5), which encrypts and decrypts directly from one buffer
//! into another. rustls would copy each byte four more times and allocate for each record, so it only keeps the secrets
//! and derives new keys.

#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod key;

use arctic_transport::noise::TAG_BYTES;
use aws_lc_rs::aead::{AES_128_GCM, AES_256_GCM, CHACHA20_POLY1305};
use key::{Context, Key};
use rustls::{
    ConnectionTrafficSecrets, ExtractedSecrets, client::ClientConnectionData, crypto::cipher, kernel::KernelConnection,
    server::ServerConnectionData,
};
use std::{error::Error, io};

pub(super) const HEADER_BYTES: usize = 5;
pub(crate) const CONTENT_MAX_BYTES: usize = 1 << 14;
const SEALED_MAX_BYTES: usize = CONTENT_MAX_BYTES + 256;
/// The number of TLS records after which the sending key is updated. These records hold at most 2^36 bytes
/// (dataplane.md §2), a quarter of what RFC 8446 §5.5 allows for AES-GCM.
const REKEY_RECORDS: u64 = 1 << 22;

/// The TLS content types. The outer header of every encrypted record says `DATA`.
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const DATA: u8 = 23;
const CLOSE_NOTIFY: [u8; 2] = [1, 0];
/// The TLS KeyUpdate message that announces a new sending key without asking the peer to update its own key (RFC 8446 §4.6.3).
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];
/// The TLS KeyUpdate message that also asks the peer to update its own sending key.
const KEY_UPDATE_ASKING: [u8; 5] = [24, 0, 0, 1, 1];

pub(super) enum Secrets {
    Client(KernelConnection<ClientConnectionData>),
    Server(KernelConnection<ServerConnectionData>),
}

struct Direction {
    key: Key,
    iv: cipher::Iv,
    /// The sequence number of the next TLS record.
    number: u64,
}

impl Direction {
    fn new((number, secrets): (u64, ConnectionTrafficSecrets)) -> io::Result<Self> {
        let (algorithm, key, iv) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&AES_128_GCM, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&AES_256_GCM, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (&CHACHA20_POLY1305, key, iv),
            _ => return Err(invalid("TLS negotiated a cipher that was not offered")),
        };
        Ok(Self { key: Key::new(algorithm, key.as_ref()).map_err(invalid)?, iv, number })
    }

    fn next_context<'a>(&mut self, header: &'a [u8]) -> Context<'a> {
        self.number += 1;
        Context { nonce: cipher::Nonce::new(&self.iv, self.number - 1).0, header }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Arrivals {
    Open,
    /// The state of a TLS connection after a close_notify alert has arrived.
    Closed,
    /// The state of a TLS connection after an invalid TLS record or an error alert has arrived.
    Broken,
}

pub(crate) struct Records {
    secrets: Secrets,
    sealing: Direction,
    opening: Direction,
    /// The sequence number at which the sending key must be updated.
    rekey_at: u64,
    arrivals: Arrivals,
    /// The bytes received so far of an incomplete TLS record.
    begun: Vec<u8>,
}

impl Records {
    pub(super) fn new(keys: ExtractedSecrets, secrets: Secrets) -> io::Result<Self> {
        let (sealing, opening) = (Direction::new(keys.tx)?, Direction::new(keys.rx)?);
        Ok(Self { secrets, sealing, opening, rekey_at: REKEY_RECORDS, arrivals: Arrivals::Open, begun: vec![] })
    }

    pub(crate) fn is_server(&self) -> bool {
        matches!(self.secrets, Secrets::Server(_))
    }

    /// Encrypts `data` into records at the start of `out`, and advances `out` past them.
    pub(crate) fn seal(&mut self, data: &[u8], out: &mut &mut [u8]) -> io::Result<()> {
        for content in data.chunks(CONTENT_MAX_BYTES) {
            if self.sealing.number >= self.rekey_at {
                self.rekey(out)?;
            }
            self.seal_record(DATA, content, out)?;
        }
        Ok(())
    }

    /// Writes a close_notify alert to the start of `out`, and advances `out` past it.
    pub(crate) fn close(&mut self, out: &mut &mut [u8]) -> io::Result<()> {
        self.seal_record(ALERT, &CLOSE_NOTIFY, out)
    }

    fn rekey(&mut self, out: &mut &mut [u8]) -> io::Result<()> {
        self.seal_record(HANDSHAKE, &KEY_UPDATE, out)?;
        let next = match &mut self.secrets {
            Secrets::Client(secrets) => secrets.update_tx_secret(),
            Secrets::Server(secrets) => secrets.update_tx_secret(),
        };
        self.sealing = Direction::new(next.map_err(invalid)?)?;
        self.rekey_at = REKEY_RECORDS;
        Ok(())
    }

    fn seal_record(&mut self, kind: u8, content: &[u8], out: &mut &mut [u8]) -> io::Result<()> {
        let length = content.len() + 1 + TAG_BYTES;
        let record = out.split_off_mut(..HEADER_BYTES + length).ok_or(io::ErrorKind::OutOfMemory)?;
        let [high, low] = (length as u16).to_be_bytes();
        let header = [DATA, 3, 3, high, low];
        record[..HEADER_BYTES].copy_from_slice(&header);
        let context = self.sealing.next_context(&header);
        self.sealing.key.seal(context, content, kind, &mut record[HEADER_BYTES..]).map_err(invalid)
    }

    /// Returns whether the peer has sent close_notify.
    pub(crate) fn is_closed(&self) -> bool {
        self.arrivals == Arrivals::Closed
    }

    pub(crate) fn begun_bytes(&self) -> usize {
        self.begun.len()
    }

    /// Frees the reassembly buffer if it is empty, so that an idle connection holds no memory.
    pub(crate) fn shrink(&mut self) {
        if self.begun.is_empty() {
            self.begun = vec![];
        }
    }

    /// Decrypts at most one TLS record from `input`, and consumes its bytes. Returns the number of plaintext bytes
    /// written to the start of `out`.
    pub(crate) fn open(&mut self, input: &mut &[u8], out: &mut [u8]) -> io::Result<usize> {
        match self.arrivals {
            Arrivals::Open => self.take(input, out).inspect_err(|_| self.arrivals = Arrivals::Broken),
            Arrivals::Closed => {
                *input = &[];
                Ok(0)
            }
            Arrivals::Broken => Err(invalid("the TLS connection has already failed")),
        }
    }

    fn take(&mut self, input: &mut &[u8], out: &mut [u8]) -> io::Result<usize> {
        if self.begun.is_empty()
            && let Some(record) = record_bytes(input)?.and_then(|length| input.split_off(..length))
        {
            return self.open_record(record, out);
        }
        let missing = record_bytes(&self.begun)?.unwrap_or(HEADER_BYTES) - self.begun.len();
        self.begun.extend_from_slice(input.split_off(..missing.min(input.len())).unwrap_or_default());
        if record_bytes(&self.begun)? != Some(self.begun.len()) {
            return Ok(0);
        }
        let mut record = std::mem::take(&mut self.begun);
        let opened = self.open_record(&record, out);
        record.clear();
        self.begun = record;
        opened
    }

    fn open_record(&mut self, record: &[u8], out: &mut [u8]) -> io::Result<usize> {
        let (header, sealed) = record.split_at(HEADER_BYTES);
        let (text, tag) = sealed.split_at(sealed.len() - TAG_BYTES);
        let plain = out.get_mut(..text.len()).ok_or(io::ErrorKind::OutOfMemory)?;
        let context = self.opening.next_context(header);
        let opened = self.opening.key.open(context, text, tag, plain);
        opened.map_err(|_| invalid(rustls::Error::DecryptError))?;
        // Zero padding may follow the content type.
        let length = plain
            .iter()
            .rposition(|byte| *byte != 0)
            .ok_or_else(|| invalid("received a TLS record without a content type"))?;
        match (plain[length], &plain[..length]) {
            (DATA, _) if length <= CONTENT_MAX_BYTES => return Ok(length),
            (ALERT, &[_, 0]) => self.arrivals = Arrivals::Closed,
            (ALERT, &[_, why]) => return Err(invalid(rustls::Error::AlertReceived(why.into()))),
            (HANDSHAKE, update) if update == KEY_UPDATE => self.follow_rekey()?,
            (HANDSHAKE, update) if update == KEY_UPDATE_ASKING => {
                self.rekey_at = 0;
                self.follow_rekey()?;
            }
            _ => return Err(invalid("received an unexpected TLS record")),
        }
        Ok(0)
    }

    fn follow_rekey(&mut self) -> io::Result<()> {
        let next = match &mut self.secrets {
            Secrets::Client(secrets) => secrets.update_rx_secret(),
            Secrets::Server(secrets) => secrets.update_rx_secret(),
        };
        self.opening = Direction::new(next.map_err(invalid)?)?;
        Ok(())
    }
}

/// Returns the total size in bytes of the TLS record at the start of `begun`, or `None` if its header is incomplete.
fn record_bytes(begun: &[u8]) -> io::Result<Option<usize>> {
    let Some(&[kind, _, _, high, low]) = begun.first_chunk() else { return Ok(None) };
    let length = usize::from(u16::from_be_bytes([high, low]));
    if kind != DATA || !(TAG_BYTES + 1..=SEALED_MAX_BYTES).contains(&length) {
        return Err(invalid("received data that is not an encrypted TLS 1.3 record"));
    }
    Ok(Some(HEADER_BYTES + length))
}

pub(super) fn invalid(why: impl Into<Box<dyn Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

#[cfg(test)]
mod tests;
