//! The agent's interfaces to everything outside its process: the network, the kernel, the clock and randomness.
//! Production passes in the operating system's implementations and the simulator passes in its own; nothing else
//! differs.

mod clock;
mod engines;
mod handshakes;
#[cfg(feature = "test-support")]
mod idle_engines;
mod net;
mod usage;

pub use clock::{Clock, SystemClock};
pub use engines::{
    Carried, Choice, CutOff, DELIVERY_MAX, Delivered, Detours, Dialled, Echo, EchoError, EngineSetup, Engines, Flow,
    FlowEnds, FlowFilter, Flows, InterceptPorts, MeasuredStream, NotOpened, ObservedFlow, Questions, ReachRetired,
    RunningEngines, ServiceTraffic, Throttle, Traffic, TunnelLoss, TunnelMtu, TunnelState, Upkeep,
};
pub use handshakes::{Handshake, HandshakeLog, Handshakes};
#[cfg(feature = "test-support")]
pub use idle_engines::IdleEngines;
pub use net::{BoxFuture, BoxListener, BoxStream, EgressWatch, Listener, Net, Stream, no_uplinks};
pub use usage::{UsageMeter, UsageSource};

use crate::kernel::Kernel;
use arctic_core::model::Rng;
use hkdf::Hkdf;
use sha2::Sha256;
use std::sync::Arc;
use zeroize::Zeroizing;

/// The interfaces through which one agent uses the network, the kernel, the clock and randomness.
#[derive(Clone)]
pub struct Env {
    pub net: Arc<dyn Net>,
    pub kernel: Arc<dyn Kernel>,
    pub clock: Arc<dyn Clock>,
    pub engines: Arc<dyn Engines>,
    randomness: Randomness,
}

/// The source from which an agent's random number generators get their bytes.
#[derive(Clone)]
pub enum Randomness {
    /// The operating system supplies every byte, so the memory of the process holds nothing from which an earlier key,
    /// token or secret could be derived. A real agent uses this.
    System,
    /// Every random number generator is derived from this seed, so a simulation or a test replays exactly.
    Seeded(Arc<Zeroizing<[u8; 32]>>),
}

impl Randomness {
    /// Returns the operating system's randomness. It is tested once here, so that a lack of randomness fails the start
    /// of the agent instead of a request.
    pub fn system() -> Result<Self, getrandom::Error> {
        getrandom::fill(&mut [0]).map(|()| Self::System)
    }

    fn rng(&self, label: &str) -> Rng {
        let Self::Seeded(root_seed) = self else {
            return Rng::from_source(fill_from_system);
        };
        let mut seed = [0; 32];
        Hkdf::<Sha256>::new(None, root_seed.as_slice())
            .expand(label.as_bytes(), &mut seed)
            .expect("32 bytes is a valid HKDF-SHA256 length");
        Rng::from_seed(seed)
    }
}

impl From<[u8; 32]> for Randomness {
    fn from(seed: [u8; 32]) -> Self {
        Self::Seeded(Arc::new(Zeroizing::new(seed)))
    }
}

impl Env {
    pub fn new(
        net: Arc<dyn Net>,
        kernel: Arc<dyn Kernel>,
        clock: Arc<dyn Clock>,
        engines: Arc<dyn Engines>,
        randomness: impl Into<Randomness>,
    ) -> Self {
        Self { net, kernel, clock, engines, randomness: randomness.into() }
    }

    /// Returns a random number generator for one of the agent's state machines. With a seeded source, each label gives
    /// a different sequence.
    pub fn rng(&self, label: &str) -> Rng {
        self.randomness.rng(label)
    }
}

/// Returns 32 random bytes from the operating system, for a license key or the seed of the data plane.
pub fn system_seed() -> Result<[u8; 32], getrandom::Error> {
    let mut seed = [0; 32];
    getrandom::fill(&mut seed)?;
    Ok(seed)
}

/// Returns the generator of a real data plane, which gets each key from the operating system.
pub fn data_plane_rng(seed: [u8; 32]) -> Rng {
    arctic_core::model::rng_with_secrets_from(seed, fill_from_system)
}

fn fill_from_system(bytes: &mut [u8]) {
    getrandom::fill(bytes).expect("getrandom does not fail once it has worked");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_copies_of_a_data_plane_draw_different_keys() {
        let mut rng = data_plane_rng([1; 32]).fork();
        assert_ne!(rng.clone().secret(), rng.secret());
    }

    #[test]
    fn a_secret_of_a_real_agent_cannot_be_derived_again_from_a_copy_of_its_state() {
        let randomness = Randomness::system().unwrap();
        assert_ne!(randomness.rng("recovery").bytes::<32>(), randomness.rng("recovery").bytes::<32>());
        let mut fork = randomness.rng("ids").fork();
        let mut copy = fork.clone();
        assert_ne!(fork.bytes::<32>(), copy.bytes::<32>());
        assert_ne!(fork.u128(), copy.u128());
    }

    #[test]
    fn a_seeded_agent_replays_each_of_its_streams() {
        let bytes = |seed: u8, label: &str| Randomness::from([seed; 32]).rng(label).fork().bytes::<32>();
        assert_eq!(bytes(1, "ids"), bytes(1, "ids"));
        assert_ne!(bytes(1, "ids"), bytes(1, "gossip"));
        assert_ne!(bytes(1, "ids"), bytes(2, "ids"));
    }
}
