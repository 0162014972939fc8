//! Encodes the comments of nftables rules and set elements.

/// The type number that marks a comment in the user data of an nftables rule or set element.
const USERDATA_COMMENT: u8 = 0;
/// nft refuses to load a longer comment. Service and route ids take 53 bytes, and a network in front of them takes at most 44.
const COMMENT_MAX_BYTES: usize = 128;

/// Encodes a comment as the user data of an nftables rule or set element.
pub(crate) fn comment(text: &str) -> Vec<u8> {
    let mut text: Vec<u8> = text.bytes().take(COMMENT_MAX_BYTES).collect();
    text.push(0);
    let len = u8::try_from(text.len()).expect("the comment was truncated");
    [&[USERDATA_COMMENT, len], text.as_slice()].concat()
}
