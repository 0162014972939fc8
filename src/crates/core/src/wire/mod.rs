//! Wire formats: signing, canonical JSON, signed records, and the messages between peers. All are versioned and limited
//! in size.

pub mod applied;
pub mod canonical;
pub mod channel;
pub mod detour;
pub mod gossip;
pub mod handshake;
pub mod inline;
pub mod invitation;
pub mod ip;
pub mod lock;
pub mod nonces;
pub mod perf;
pub mod record;
pub mod request;
pub mod sign;
pub mod stream;
pub mod test_call;

/// Each datagram of a session has this bit, which tells it from the others on the same port.
pub const SESSION_MARK: u8 = 0x80;
/// The byte of the UDP payload that has [`SESSION_MARK`].
pub const SESSION_MARK_OFFSET: u32 = 3;
/// The start of the other datagrams on that port, which are address challenges and test calls.
pub const PLAIN_START: &[u8] = b"\0ac\0";
