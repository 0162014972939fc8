//! The `tcp` transport.

pub(crate) mod duplication;
pub(crate) mod frames;
pub(crate) mod pacing;
pub(crate) mod pool;
pub(crate) mod stream;
pub(crate) mod tls;
