//! Encodes the comments of nftables rules and set elements.

/// The type number that marks a comment in the user data of an nftables rule or set element.
const USERDATA_COMMENT: u8 = 0;

/// Encodes a comment as the user data of an nftables rule or set element.
pub fn comment(text: &str) -> Vec<u8> {
    // The length field is one byte. Service and route ids take 53 bytes, and a network in front of them takes at most
    // 44.
    let mut text: Vec<u8> = text.bytes().take(usize::from(u8::MAX) - 1).collect();
    text.push(0);
    let len = u8::try_from(text.len()).expect("the comment was truncated to 255 bytes");
    [&[USERDATA_COMMENT, len], text.as_slice()].concat()
}
