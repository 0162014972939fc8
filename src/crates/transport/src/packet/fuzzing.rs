//! Access to the private parts of the `kcp` wire format, for the fuzz targets.

use super::frame;

/// The highest packet number that a header can carry.
pub const NUMBER_MAX: u64 = frame::NUMBER_MAX;
/// The largest payload that a session may send.
pub const PAYLOAD_MAX_BYTES: usize = super::PAYLOAD_MAX_BYTES;

/// Returns whether the payload consists of valid frames. Panics if the frames change when they are encoded and decoded
/// again.
pub fn frames_round_trip(payload: &[u8]) -> bool {
    let mut encoded = vec![];
    let Ok(frames) = frame::decode(payload) else { return false };
    frames.iter().for_each(|frame| frame.encode(&mut encoded));
    assert_eq!(frame::decode(&encoded), Ok(frames));
    true
}
