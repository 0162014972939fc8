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
