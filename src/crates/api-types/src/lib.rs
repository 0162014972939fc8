//! The types of the HTTP API (api.md), shared by the agent that serves it and the CLI that calls it. Each is one struct,
//! from which serde derives its JSON and `schemars` derives its part of the OpenAPI document.
//!
//! | Module | Contents |
//! |---|---|
//! | [`requests`] | The request bodies, and the errors for a body that does not fit its type. |
//! | [`queries`] | The query parameters. |
//! | [`responses`] | The response bodies. |
//! | `formats` | The formats and limits of single fields, such as a CIDR or a number of seconds. |
//! | [`json`] | Reads any of these types from JSON, and names the field that does not fit. |
//! | [`schema`] | The settings with which schemas are derived. |

#![forbid(unsafe_code)]

mod formats;
pub mod json;
pub mod queries;
pub mod requests;
pub mod responses;
pub mod schema;

/// Shortens user input and removes its control characters, so that an error can quote it.
pub fn clip(input: &str) -> String {
    const SHOWN_MAX_CHARS: usize = 64;
    input.chars().filter(|c| !c.is_control()).take(SHOWN_MAX_CHARS).collect()
}
