//! Reaches the agents of releases that have no channels. They take signed requests in plain HTTP, keep spare reverse
//! connections open if they are asked to, and are monitored with `GET /livez`.
//!
//! A handshake uses [`Reachability::connect_around`](super::Reachability::connect_around) too, because a host that is not
//! trusted yet has no link.

mod calls;
pub mod monitor;
pub mod reverse;
