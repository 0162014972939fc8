//! The Galois field arithmetic of all parity.
//!
//! The library's vector instructions need a table of 8 MiB, which is a third of an idle agent's memory. A process therefore
//! begins with the library's plain engine, and builds that table only once it has computed much parity. The results are equal.

use reed_solomon_simd::{
    engine::{DefaultEngine, Engine, GfElement, Naive, ShardsRefMut},
    rate::{DefaultRateEncoder, RateEncoder},
};
use std::sync::{
    LazyLock,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

/// The table is built only after the plain engine has processed this many chunks of 64 bytes.
const PLAIN_CHUNKS: usize = 1 << 18;

pub(crate) struct Field;

pub(crate) type Encoder = DefaultRateEncoder<Field>;

pub(crate) fn encoder(originals: usize, parities: usize, bytes: usize) -> Option<Encoder> {
    Encoder::new(originals, parities, bytes, Field, None).ok()
}

fn engine_for(chunks: usize) -> &'static dyn Engine {
    static COMPUTED: AtomicUsize = AtomicUsize::new(0);
    static PLAIN: LazyLock<Naive> = LazyLock::new(Naive::new);
    static VECTOR: LazyLock<DefaultEngine> = LazyLock::new(DefaultEngine::new);
    if COMPUTED.load(Relaxed) >= PLAIN_CHUNKS {
        return &*VECTOR;
    }
    COMPUTED.fetch_add(chunks, Relaxed);
    &*PLAIN
}

impl Engine for Field {
    fn fft(&self, data: &mut ShardsRefMut, pos: usize, size: usize, truncated_size: usize, skew_delta: usize) {
        engine_for(size * data[pos].len()).fft(data, pos, size, truncated_size, skew_delta);
    }

    fn ifft(&self, data: &mut ShardsRefMut, pos: usize, size: usize, truncated_size: usize, skew_delta: usize) {
        engine_for(size * data[pos].len()).ifft(data, pos, size, truncated_size, skew_delta);
    }

    fn mul(&self, chunks: &mut [[u8; 64]], log_factor: GfElement) {
        engine_for(chunks.len()).mul(chunks, log_factor);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plain_engine_gives_the_same_parity_as_the_default_one() {
        let mut rng = arctic_core::model::Rng::from_seed([1; 32]);
        for (originals, parities) in [(1, 1), (2, 5), (9, 3), (64, 17)] {
            let shards: Vec<[u8; 134]> = (0..originals).map(|_| rng.bytes()).collect();
            let mut plain = DefaultRateEncoder::new(originals, parities, 134, Naive::new(), None).unwrap();
            shards.iter().for_each(|shard| plain.add_original_shard(shard).unwrap());
            let expected = reed_solomon_simd::encode(originals, parities, &shards).unwrap();
            assert_eq!(Vec::from_iter(plain.encode().unwrap().recovery_iter()), expected);
        }
    }
}
