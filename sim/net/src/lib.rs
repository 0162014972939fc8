//! Models of real network links, and a world that runs Arctic's sessions over them in virtual time. The WAN emulator of
//! `netns-tests` runs the same models on the real kernel.
//!
//! | Module | Job |
//! |---|---|
//! | `path`, `trace` | Decide the fate of each packet in one direction of a link, whose conditions may vary. |
//! | `link`, `profile`, `generator` | Both directions of a link, the links that have names, and random links from a seed. |
//! | `line` | A host's Internet connection, with its NAT and its faults. |
//! | `provider` | A network that hashes, limits or throttles traffic flow by flow. |
//! | `cubic`, `bbr`, `neighbour` | Models of the TCP flows that compete with a session. |
//! | `plain_tcp` | The rates that those models reach alone, for the simulated demo. |
//! | `world` | Hosts that run `session::Peer`, and the event loop of all the scenarios below. |
//! | `load` | The streams and datagrams between a site and its peers, which the next six measure. |
//! | `transfer` | A download over one or several uplinks. |
//! | `crowd` | Several senders at one bottleneck. |
//! | `office` | A call beside transfers and pages on one link. |
//! | `shared_line` | A transfer beside other people's pages and transfers, which do not pass through Arctic. |
//! | `flows` | A download, a stream or a mixture in one flow, compared with plain routing. |
//! | `divided` | A download or a call whose provider treats flows one by one. |
//! | `timeline` | The mode, the rate and the window of a download over time. |
//! | `mesh` | Two sites and two relays under random faults. |
//! | `moves` | Streams that move to TCP connections and back under random faults. |

#![forbid(unsafe_code)]

mod bbr;
mod crowd;
mod cubic;
mod divided;
mod flows;
mod generator;
pub mod line;
mod link;
mod load;
pub mod mesh;
pub mod moves;
mod neighbour;
mod office;
pub mod path;
pub mod plain_tcp;
mod profile;
mod provider;
mod random;
mod shared_line;
#[cfg(test)]
mod tests;
mod timeline;
pub mod trace;
mod transfer;
mod world;

pub use arctic_core::model::{Call, CallQuality};
pub use crowd::{Crowd, CrowdOutcome, Sender};
pub use divided::{Cargo, Divided, DividedOutcome};
pub use flows::{Controller, Download, FlowCase, FlowComparison, FlowFigures, Media, Mix, TcpDownload, TcpOutcome};
pub use link::Link;
pub use load::{DatagramFlow, FlowOutcome};
pub use office::{Office, OfficeOutcome};
pub use profile::Profile;
pub use provider::FlowRule;
pub use shared_line::{SharedLine, SharedLineOutcome};
pub use timeline::Timeline;
pub use transfer::{Outcome, Transfer};
