//! Serves the dashboard under `/ui/` (api.md §9). Its files contain no cluster data, so they need no authentication. The
//! dashboard fetches all data from the API with the access token of the user who signs in.

use crate::{
    answer::{ApiAnswer, ApiResult, clip, not_found},
    request::Request,
    ui::{self, INDEX},
};
use arctic_core::model::hex;
use hyper::{
    StatusCode,
    header::{
        CACHE_CONTROL, CONTENT_SECURITY_POLICY, ETAG, HeaderName, HeaderValue, IF_NONE_MATCH, LOCATION,
        REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS, X_FRAME_OPTIONS,
    },
};
use sha2::{Digest, Sha256};

/// The dashboard's Content Security Policy. The page may load from and connect to only this agent, and Trusted Types keep
/// strings from being parsed as HTML or script.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";
const HEADERS: [(HeaderName, &str); 5] = [
    // Browsers must revalidate every file, because files from different versions of the agent do not work together.
    (CACHE_CONTROL, "no-cache"),
    (CONTENT_SECURITY_POLICY, POLICY),
    (REFERRER_POLICY, "no-referrer"),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (X_FRAME_OPTIONS, "DENY"),
];

pub(crate) async fn serve(r: Request) -> ApiResult {
    let name = if r.params.is_empty() { INDEX } else { r.param("file") };
    let file = ui::file(name).ok_or_else(|| not_found(format!("the dashboard has no file named {}", clip(name))))?;
    let tag = format!("\"{}\"", hex(&Sha256::digest(file.text)[..16]));
    let known = r.headers.get(IF_NONE_MATCH).and_then(|tags| tags.to_str().ok());
    let is_cached = known.is_some_and(|tags| tags.split(',').any(|one| one.trim().trim_start_matches("W/") == tag));
    let answer = if is_cached {
        ApiAnswer::empty(StatusCode::NOT_MODIFIED)
    } else {
        ApiAnswer::of_type(file.media_type(), file.text)
    };
    let answer =
        HEADERS.into_iter().fold(answer, |answer, (name, value)| answer.with(name, HeaderValue::from_static(value)));
    Ok(answer.with(ETAG, HeaderValue::try_from(tag).map_err(arctic_core::model::Refused::internal)?))
}

/// Redirects `/` and `/ui` to `/ui/`, because the dashboard's files refer to each other by relative URLs.
///
/// The relative location `ui/` resolves to `/ui/` from both paths, and keeps any path prefix that a reverse proxy adds.
pub(crate) async fn find(_: Request) -> ApiResult {
    Ok(ApiAnswer::empty(StatusCode::PERMANENT_REDIRECT).with(LOCATION, HeaderValue::from_static("ui/")))
}
