//! The key of one direction of a TLS connection, in the library that is fastest on this processor.
//!
//! aws-lc-rs uses the vector instructions for AES (VAES) only together with AVX-512. On processors that lack that, such as AMD's Zen 3
//! and Intel's Core since 2021, ring is more than twice as fast, although it needs a copy to work in place.

use aws_lc_rs::{
    aead::{Aad, Algorithm, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    error::Unspecified,
};

pub(super) enum Key {
    AwsLc(LessSafeKey),
    #[cfg(all(target_arch = "x86_64", target_env = "gnu"))]
    Ring(Box<ring::aead::LessSafeKey>),
}

/// What a record is authenticated with, besides its key.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub nonce: [u8; NONCE_LEN],
    pub header: &'a [u8],
}

impl Key {
    pub(super) fn new(algorithm: &'static Algorithm, bytes: &[u8]) -> Result<Self, Unspecified> {
        #[cfg(all(target_arch = "x86_64", target_env = "gnu"))]
        if *algorithm == aws_lc_rs::aead::AES_128_GCM
            && is_x86_feature_detected!("vaes")
            && !is_x86_feature_detected!("avx512vl")
        {
            return Self::in_ring(bytes);
        }
        Ok(Self::AwsLc(LessSafeKey::new(UnboundKey::new(algorithm, bytes)?)))
    }

    #[cfg(all(target_arch = "x86_64", target_env = "gnu"))]
    fn in_ring(bytes: &[u8]) -> Result<Self, Unspecified> {
        let key = ring::aead::UnboundKey::new(&ring::aead::AES_128_GCM, bytes).map_err(|_| Unspecified)?;
        Ok(Self::Ring(Box::new(ring::aead::LessSafeKey::new(key))))
    }

    /// Fills `out` with the encrypted content, its encrypted type and the tag.
    pub(super) fn seal(
        &self,
        context: Context<'_>,
        content: &[u8],
        kind: u8,
        out: &mut [u8],
    ) -> Result<(), Unspecified> {
        match self {
            Self::AwsLc(key) => {
                let (text, rest) = out.split_at_mut(content.len());
                let nonce = Nonce::assume_unique_for_key(context.nonce);
                key.seal_out_of_place_scatter(nonce, Aad::from(context.header), content, text, &[kind], rest)
            }
            #[cfg(all(target_arch = "x86_64", target_env = "gnu"))]
            Self::Ring(key) => {
                let (text, tag) = out.split_at_mut(content.len() + 1);
                text[..content.len()].copy_from_slice(content);
                text[content.len()] = kind;

                let nonce = ring::aead::Nonce::assume_unique_for_key(context.nonce);
                let sealed = key.seal_in_place_separate_tag(nonce, ring::aead::Aad::from(context.header), text);
                tag.copy_from_slice(sealed.map_err(|_| Unspecified)?.as_ref());
                Ok(())
            }
        }
    }

    /// Decrypts `text` into `plain`, which has the same length.
    pub(super) fn open(
        &self,
        context: Context<'_>,
        text: &[u8],
        tag: &[u8],
        plain: &mut [u8],
    ) -> Result<(), Unspecified> {
        match self {
            Self::AwsLc(key) => {
                let nonce = Nonce::assume_unique_for_key(context.nonce);
                key.open_separate_gather(nonce, Aad::from(context.header), text, tag, plain)
            }
            #[cfg(all(target_arch = "x86_64", target_env = "gnu"))]
            Self::Ring(key) => {
                plain.copy_from_slice(text);
                let (nonce, header) =
                    (ring::aead::Nonce::assume_unique_for_key(context.nonce), ring::aead::Aad::from(context.header));
                let opened =
                    tag.try_into().and_then(|tag| key.open_in_place_separate_tag(nonce, header, tag, plain, 0..));
                opened.map(drop).map_err(|_| Unspecified)
            }
        }
    }
}

#[cfg(all(test, target_arch = "x86_64", target_env = "gnu"))]
mod tests {
    use super::*;
    use arctic_transport::noise::TAG_BYTES;
    use aws_lc_rs::aead::AES_128_GCM;

    #[test]
    fn each_library_opens_the_records_of_the_other_and_refuses_a_changed_one() {
        let aws_lc = Key::AwsLc(LessSafeKey::new(UnboundKey::new(&AES_128_GCM, &[7; 16]).unwrap()));
        let ring = Key::in_ring(&[7; 16]).unwrap();
        let context = Context { nonce: [3; NONCE_LEN], header: b"header" };

        for (sender, receiver) in [(&aws_lc, &ring), (&ring, &aws_lc)] {
            for length in [0, 1, 1000, 1 << 14] {
                let content = Vec::from_iter((0..length).map(|at| at as u8));
                let (mut sealed, mut plain) = (vec![0; length + 1 + TAG_BYTES], vec![0; length + 1]);
                sender.seal(context, &content, 23, &mut sealed).unwrap();
                let (text, tag) = sealed.split_at_mut(length + 1);
                receiver.open(context, text, tag, &mut plain).unwrap();
                assert_eq!(plain, [&content[..], &[23]].concat());

                text[0] ^= 1;
                assert!(receiver.open(context, text, tag, &mut plain).is_err());
            }
        }
    }
}
