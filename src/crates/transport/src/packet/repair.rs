//! Recovers a group's lost shards by solving one linear equation for each lost shard, over the Galois field of the
//! Reed-Solomon crate.
//!
//! The crate's own decoder evaluates a polynomial over all 65,536 field elements for each group, which takes 3 ms
//! however few shards are lost. Parity is linear in the shards, so the crate's encoder can supply the equations
//! instead.

use crate::field::{Field, encoder};
use reed_solomon_simd::{
    engine::{Engine, GF_MODULUS, GfElement, tables, utils},
    rate::RateEncoder,
};
use std::collections::BTreeMap;

/// A 64-byte chunk of a Reed-Solomon shard, treated as 32 two-byte Galois field elements. The first half holds their
/// low bytes, and the second half holds their high bytes.
type Chunk = [u8; 64];

/// Recovers the lost Reed-Solomon shards of a parity group, and returns the index and content of each. `shards` holds
/// the concatenated data shards, with zeros at the `lost` indices. `parity` holds the received parity shards by index,
/// out of `count` that were sent.
pub(crate) fn restore(
    shards: &[u8],
    lost: Vec<usize>,
    parity: &BTreeMap<u8, Vec<u8>>,
    count: usize,
) -> Option<Vec<(usize, Vec<u8>)>> {
    let size = parity.values().next()?.len();
    if lost.len() > parity.len() {
        return None;
    }
    let used: Vec<(usize, &Vec<u8>)> =
        parity.iter().take(lost.len()).map(|(n, bytes)| (usize::from(*n), bytes)).collect();
    let of_known = encode(shards, count, size)?;
    let mut right: Vec<Vec<Chunk>> = used
        .iter()
        .map(|(n, bytes)| {
            let mut chunks = to_chunks(bytes);
            utils::xor(&mut chunks, &to_chunks(of_known.get(*n)?));
            Some(chunks)
        })
        .collect::<Option<_>>()?;
    let mut left = coefficients(shards.len() / size, &lost, &used, count)?;
    solve(&mut left, &mut right)?;
    Some(lost.into_iter().zip(right.iter().map(|chunks| to_bytes(chunks, size))).collect())
}

fn encode(shards: &[u8], count: usize, size: usize) -> Option<Vec<Vec<u8>>> {
    let mut encoder = encoder(shards.len() / size, count, size)?;
    for shard in shards.chunks(size) {
        encoder.add_original_shard(shard).ok()?;
    }
    Some(encoder.encode().ok()?.recovery_iter().map(<[u8]>::to_vec).collect())
}

/// Returns the coefficients of the equations that recover lost Reed-Solomon shards: one for each lost shard in each
/// parity shard that is used.
fn coefficients(
    shards: usize,
    lost: &[usize],
    used: &[(usize, &Vec<u8>)],
    count: usize,
) -> Option<Vec<Vec<GfElement>>> {
    // Element positions are encoded independently, so a 1 at position n reveals the coefficients of the n-th lost
    // shard.
    let size = lost.len().div_ceil(32) * 64;
    let places = |n: usize| [0, 32].map(|half| n / 32 * 64 + half + n % 32);
    let mut units = vec![0; shards * size];
    for (n, at) in lost.iter().enumerate() {
        let [lower, upper] = places(n).map(|place| at * size + place);
        [units[lower], units[upper]] = tables::get_exp_log().exp[0].to_le_bytes();
    }
    let parity = encode(&units, count, size)?;
    let row =
        |shard: &Vec<u8>| (0..lost.len()).map(|n| GfElement::from_le_bytes(places(n).map(|at| shard[at]))).collect();
    used.iter().map(|(n, _)| parity.get(*n).map(row)).collect()
}

/// Solves the linear equations for the lost Reed-Solomon shards by Gauss-Jordan elimination, and leaves the solution in
/// `right`.
fn solve(left: &mut [Vec<GfElement>], right: &mut [Vec<Chunk>]) -> Option<()> {
    let (engine, field) = (Field, tables::get_exp_log());
    let times = |x: GfElement, log: GfElement| tables::mul(x, log, &field.exp, &field.log);
    for column in 0..left.len() {
        let pivot = (column..left.len()).find(|row| left[*row][column] != 0)?;
        left.swap(column, pivot);
        right.swap(column, pivot);
        let inverse = (GF_MODULUS - field.log[usize::from(left[column][column])]) % GF_MODULUS;
        left[column].iter_mut().for_each(|x| *x = times(*x, inverse));
        engine.mul(&mut right[column], inverse);
        let (row, chunks) = (left[column].clone(), right[column].clone());
        for other in (0..left.len()).filter(|other| *other != column) {
            let factor = left[other][column];
            if factor != 0 {
                let factor = field.log[usize::from(factor)];
                left[other].iter_mut().zip(&row).for_each(|(x, y)| *x ^= times(*y, factor));
                let mut part = chunks.clone();
                engine.mul(&mut part, factor);
                utils::xor(&mut right[other], &part);
            }
        }
    }
    Some(())
}

/// Splits a Reed-Solomon shard into chunks of two-byte field elements. A partial last chunk has equally many low and
/// high bytes.
fn to_chunks(bytes: &[u8]) -> Vec<Chunk> {
    let (whole, tail) = bytes.as_chunks::<64>();
    let mut chunks = whole.to_vec();
    if !tail.is_empty() {
        let (lower, upper) = tail.split_at(tail.len() / 2);
        let mut last = [0; 64];
        last[..lower.len()].copy_from_slice(lower);
        last[32..32 + upper.len()].copy_from_slice(upper);
        chunks.push(last);
    }
    chunks
}

fn to_bytes(chunks: &[Chunk], size: usize) -> Vec<u8> {
    let mut bytes = chunks.as_flattened()[..size / 64 * 64].to_vec();
    if let Some(last) = chunks.get(size / 64) {
        let half = size % 64 / 2;
        bytes.extend_from_slice(&last[..half]);
        bytes.extend_from_slice(&last[32..32 + half]);
    }
    bytes
}
