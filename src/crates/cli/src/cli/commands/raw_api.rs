//! `arctic api METHOD PATH`: sends any API request, with the same authentication and error format as the other
//! commands.

use crate::cli::{
    args::{ApiArgs, Globals},
    client::ApiRequest,
    errors::{CliError, Exit},
    files, output,
    session::{CliSession, print},
};
use arctic_core::wire::handshake::IDENTITY_PATH;
use hyper::Method;
use serde_json::Value;
use std::path::Path;

/// The paths that need no credential. Requesting them sends none, so they also work with an agent of another cluster.
const PUBLIC_PATHS: [&str; 3] = ["/livez", "/readyz", IDENTITY_PATH];

pub(crate) async fn run(globals: &Globals, args: &ApiArgs) -> Result<(), CliError> {
    let typed = args.method.to_ascii_uppercase();
    let method = [Method::GET, Method::POST, Method::PUT, Method::DELETE].into_iter().find(|m| *m == typed.as_str());
    let method =
        method.ok_or_else(|| CliError::usage(format!("the method must be GET, POST, PUT or DELETE, not `{typed}`")))?;
    if !args.path.starts_with('/') || args.path.chars().any(|c| c.is_whitespace() || c.is_control()) {
        return Err(CliError::usage("the path must start with / and must not contain spaces")
            .with_hint("arctic api GET /v1/peers"));
    }
    let body = args.data.as_deref().map(body_of).transpose()?;
    let session = CliSession::open(globals).await?;
    let is_get = method == Method::GET;
    let mut request = ApiRequest::new(method, args.path.as_str(), body).applied();
    if !is_get {
        request = session.writing.apply_to(request);
    } else if PUBLIC_PATHS.contains(&args.path.as_str()) {
        request = request.public();
    }
    let response = session.client.send(&request).await.map_err(|e| session.explain_guess(e))?;
    if !response.is_success() {
        return Err(session.client.refusal(&response));
    }
    match serde_json::from_slice::<Value>(&response.body) {
        Ok(value) => crate::cli::session::print_document(&session.view, &output::pretty(&value), value),
        Err(_) if session.view.is_structured() => {
            let text = String::from_utf8_lossy(&response.body);
            let value = if text.is_empty() { Value::Null } else { Value::from(text) };
            session.print_one(&output::OBJECT, value)
        }
        Err(_) => {
            print(&String::from_utf8_lossy(&response.body));
            Ok(())
        }
    }
}

/// Returns the request body for `--data`, which is JSON text or `@FILE`. The text is validated but sent unchanged.
fn body_of(data: &str) -> Result<String, CliError> {
    let text = match data.strip_prefix('@') {
        Some(path) => files::read_input(Path::new(path)).map_err(|e| {
            CliError::new(Exit::General, "INVALID_REQUEST", format!("cannot read {path}"))
                .with_fact("reason", e.to_string())
        })?,
        None => data.to_owned(),
    };
    match serde_json::from_str::<Value>(&text) {
        Ok(_) => Ok(text),
        Err(e) => Err(CliError::usage(format!("--data is not valid JSON: {e}"))),
    }
}
