//! The input format of the fuzz targets that drive a state machine: a list of steps, each an operation code and a body.
//!
//! A marker separates the steps. With length prefixes, every byte that the fuzzer inserts would corrupt all later
//! steps.

const SEPARATOR: &[u8] = b"\xf5\xf5>>";
/// The most steps that are read from one fuzz input. Ignoring later steps bounds the time that an input takes.
pub(crate) const STEPS_MAX: usize = 48;

/// Splits a fuzz input into steps, each an operation code and a body. Operation codes are reduced to `0..operations`.
pub(crate) fn split(input: &[u8], operations: u8) -> impl Iterator<Item = (u8, &[u8])> {
    let mut rest = Some(input);
    let pieces = std::iter::from_fn(move || {
        let input = rest?;
        let end = (0..input.len()).find(|at| input[*at] == SEPARATOR[0] && input[*at..].starts_with(SEPARATOR));
        rest = end.map(|end| &input[end + SEPARATOR.len()..]);
        Some(&input[..end.unwrap_or(input.len())])
    });
    pieces.filter_map(<[u8]>::split_first).map(move |(code, body)| (code % operations, body)).take(STEPS_MAX)
}

/// Encodes a list of steps, each an operation code and a body, as one fuzz input.
pub(crate) fn join<B: AsRef<[u8]>>(steps: impl IntoIterator<Item = (u8, B)>) -> Vec<u8> {
    let steps: Vec<_> = steps.into_iter().map(|(code, body)| [&[code], body.as_ref()].concat()).collect();
    steps.join(SEPARATOR)
}

/// Removes and returns `N` bytes from the front of a fuzz step's body. Missing bytes read as zero.
pub(crate) fn take<const N: usize>(body: &mut &[u8]) -> [u8; N] {
    let (head, rest) = body.split_at(N.min(body.len()));
    let mut bytes = [0; N];
    bytes[..head.len()].copy_from_slice(head);
    *body = rest;
    bytes
}

/// Returns the body of a fuzz step that consists of a 64-bit number followed by `bytes`.
pub(crate) fn numbered(number: u64, bytes: &[u8]) -> Vec<u8> {
    [&number.to_be_bytes(), bytes].concat()
}
