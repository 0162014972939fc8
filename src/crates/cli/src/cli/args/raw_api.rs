//! The arguments of `arctic api`.

use clap::Args;

#[derive(Args, Clone)]
pub struct ApiArgs {
    /// HTTP method: GET, POST, PUT or DELETE
    #[arg(value_name = "METHOD")]
    pub method: String,
    /// Request path, for example /v1/peers
    #[arg(value_name = "PATH")]
    pub path: String,
    /// JSON body of the request, or @FILE to read it from a file, or @- to read it from stdin
    #[arg(short, long, value_name = "JSON")]
    pub data: Option<String>,
}
