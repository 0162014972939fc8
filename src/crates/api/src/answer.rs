//! Converts results and errors to HTTP responses (api.md §1).

use arctic_api_types::responses::{Applied, ErrorBody, key};
use arctic_core::model::{Code, Refused, RequestId, Scope, ScopeSet};
use arctic_node::{PeerAnswer, SWITCHED_PROTOCOL};
use axum::{body::Body, response::Response};
use bytes::Bytes;
use hyper::{
    StatusCode,
    body::Frame,
    header::{
        CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER, UPGRADE, WWW_AUTHENTICATE,
    },
};
use serde::Serialize;
use serde_json::{Map, Value, json};
use std::{
    convert::Infallible,
    fmt::Display,
    pin::Pin,
    task::{Context, Poll},
};
use tokio::sync::mpsc;

pub(super) use arctic_api_types::clip;

/// The key in an API error's `details` object whose value becomes the `Retry-After` header.
pub(super) const RETRY_AFTER_S: &str = "retry_after_s";
/// The `WWW-Authenticate` challenge for a request that fails authentication.
pub(super) const CHALLENGE: &str = "Bearer realm=\"arctic\"";

pub(super) type ApiResult = Result<ApiAnswer, Refused>;

/// The HTTP response that an API handler returns.
#[derive(Debug)]
pub(super) struct ApiAnswer {
    status: StatusCode,
    headers: Vec<(HeaderName, HeaderValue)>,
    body: Bytes,
    /// The chunks of a streamed HTTP response body. If this is set, `body` is not sent.
    chunks: Option<mpsc::Receiver<Bytes>>,
    /// The id of the object that an API write request created, for the audit log.
    object: Option<String>,
}

/// A response body that streams chunks until their sender is dropped.
struct Streamed(mpsc::Receiver<Bytes>);

impl hyper::body::Body for Streamed {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(cx).map(|bytes| bytes.map(|bytes| Ok(Frame::data(bytes))))
    }
}

impl ApiAnswer {
    pub(super) fn json(status: StatusCode, value: &impl Serialize) -> ApiResult {
        Ok(Self { status, ..Self::encoded(serde_json::to_vec(value).map_err(Refused::internal)?) })
    }
    pub(super) fn ok(value: &impl Serialize) -> ApiResult {
        Self::json(StatusCode::OK, value)
    }
    pub(super) fn created(value: &impl Serialize) -> ApiResult {
        Self::json(StatusCode::CREATED, value)
    }
    pub(super) fn no_content() -> Self {
        Self::empty(StatusCode::NO_CONTENT)
    }
    pub(super) fn empty(status: StatusCode) -> Self {
        Self { status, headers: Vec::new(), body: Bytes::new(), chunks: None, object: None }
    }
    /// Returns a 101 response, after which the connection switches to another protocol.
    pub(super) fn switching() -> Self {
        let named = Self::empty(StatusCode::SWITCHING_PROTOCOLS);
        let named = named.with(CONNECTION, HeaderValue::from_static("upgrade"));
        named.with(UPGRADE, HeaderValue::from_static(SWITCHED_PROTOCOL))
    }
    /// Returns a 200 response with JSON that is already encoded.
    pub(super) fn encoded(body: Vec<u8>) -> Self {
        Self::of_type("application/json", body)
    }
    /// Returns a 200 response with the given media type.
    pub(super) fn of_type(media_type: &'static str, body: impl Into<Bytes>) -> Self {
        let answer = Self { body: body.into(), ..Self::empty(StatusCode::OK) };
        answer.with(CONTENT_TYPE, HeaderValue::from_static(media_type))
    }
    /// Replaces the HTTP response body with a stream of chunks.
    pub(super) fn streaming(self, chunks: mpsc::Receiver<Bytes>) -> Self {
        Self { chunks: Some(chunks), ..self }
    }
    /// Builds this agent's HTTP response from another agent's response, by copying the status, the body and the headers
    /// that `is_kept` accepts.
    pub(super) fn relayed(answer: PeerAnswer, is_kept: impl Fn(&HeaderName) -> bool) -> ApiResult {
        let status = StatusCode::from_u16(answer.status).map_err(Refused::internal)?;
        let headers = answer.headers.iter().filter(|(name, _)| is_kept(name));
        let headers = headers.map(|(k, v)| (k.clone(), v.clone())).collect();
        Ok(Self { headers, body: answer.body, ..Self::empty(status) })
    }
    pub(super) fn is_error(&self) -> bool {
        self.status.is_client_error() || self.status.is_server_error()
    }
    /// Replaces the request id in an error body that another agent sent with `request_id`, so that the body matches the
    /// `X-Request-Id` header of this agent's response.
    pub(super) fn under(mut self, request_id: RequestId) -> Self {
        if let Ok(Value::Object(mut error)) = serde_json::from_slice(&self.body)
            && error.insert(key!(ErrorBody.request_id).into(), json!(request_id)).is_some()
        {
            self.body = Value::Object(error).to_string().into();
        }
        self
    }
    /// Records the id of the created object for the audit log.
    pub(super) fn about(self, id: impl ToString) -> Self {
        Self { object: Some(id.to_string()), ..self }
    }
    /// Returns the API error code of an error response, or its HTTP status number if the body has no code. Returns
    /// `None` for a successful response.
    pub(super) fn refused_code(&self) -> Option<String> {
        let body = || serde_json::from_slice::<Value>(&self.body).ok();
        let code = |v: Value| v[key!(ErrorBody.code)].as_str().map(str::to_owned);
        self.is_error().then(|| body().and_then(code).unwrap_or_else(|| self.status.as_str().to_owned()))
    }
    pub(super) fn object(&self) -> Option<&str> {
        self.object.as_deref()
    }
    /// Forbids caching, for a stream or for a response that contains a secret.
    pub(super) fn uncached(self) -> Self {
        self.with(CACHE_CONTROL, HeaderValue::from_static("no-store"))
    }
    /// Adds fields, such as the result of `?wait=applied`, to the JSON body of a successful response. A 204 response
    /// stays empty if `fields` contains `applied: true`, and otherwise becomes a 200 response whose body is `fields`.
    pub(super) fn with_fields(mut self, fields: Value) -> Self {
        let nothing = self.status == StatusCode::NO_CONTENT;
        if self.is_error() || (nothing && fields[key!(Applied.applied)] == true) {
            return self;
        }
        let object = if nothing { Ok(json!({})) } else { serde_json::from_slice(&self.body) };
        if let (Ok(Value::Object(mut object)), Value::Object(fields)) = (object, fields) {
            object.extend(fields);
            self.body = Value::Object(object).to_string().into();
            if nothing {
                self.status = StatusCode::OK;
                return self.with(CONTENT_TYPE, HeaderValue::from_static("application/json"));
            }
        }
        self
    }
    pub(super) fn with(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }
    pub(super) fn into_response(self) -> Response {
        let body = match self.chunks {
            None => Body::from(self.body),
            Some(chunks) => Body::new(Streamed(chunks)),
        };
        let mut response = Response::new(body);
        *response.status_mut() = self.status;
        response.headers_mut().extend(self.headers);
        response
    }
}

fn error_body(refused: &Refused, request_id: RequestId) -> ErrorBody {
    ErrorBody {
        error: plain(&refused.text),
        code: refused.code.to_string(),
        error_description: None,
        hint: refused.hint.as_deref().map(plain),
        details: refused.details.clone(),
        request_id: Some(request_id.to_string()),
    }
}

/// Returns the body of an API error response as a JSON object, so that the caller can add fields.
pub(super) fn error_object(refused: &Refused, request_id: RequestId) -> Result<Map<String, Value>, Refused> {
    let body = serde_json::to_value(error_body(refused, request_id)).map_err(Refused::internal)?;
    Ok(body.as_object().cloned().unwrap_or_default())
}

pub(super) fn refusal(refused: &Refused, request_id: RequestId) -> Response {
    let status = StatusCode::from_u16(refused.code.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let text = serde_json::to_vec(&error_body(refused, request_id));
    let text = text.unwrap_or_else(|_| br#"{"error":"internal error","code":"INTERNAL"}"#.into());
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if status == StatusCode::UNAUTHORIZED {
        headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static(CHALLENGE));
    }
    if let Some(seconds) = refused.details.as_ref().and_then(|d| d.get(RETRY_AFTER_S)?.as_u64()) {
        headers.insert(RETRY_AFTER, seconds.into());
    }
    response
}

/// Adds the RFC 6750 §3.1 error to the `WWW-Authenticate` header, which tells a client why its token was rejected.
pub(super) fn with_token_error(mut response: Response, code: Code) -> Response {
    let word = match code {
        Code::Unauthorized | Code::TokenExpired => "invalid_token",
        Code::Forbidden => "insufficient_scope",
        _ => return response,
    };
    if let Ok(challenge) = HeaderValue::try_from(format!("{CHALLENGE}, error=\"{word}\"")) {
        response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
    }
    response
}

pub(super) fn rate_limited(what: &str, retry_after_s: u64) -> Refused {
    Refused::new(Code::RateLimited, format!("too many {what} from this address; try again in {retry_after_s} s"))
        .with_details(json!({ RETRY_AFTER_S: retry_after_s }))
}

pub(super) fn not_found(text: impl Into<String>) -> Refused {
    Refused::new(Code::NotFound, text)
}

pub(super) fn invalid(text: impl Into<String>) -> Refused {
    Refused::new(Code::InvalidRequest, text)
}

pub(super) fn unauthorized(text: impl Into<String>) -> Refused {
    Refused::new(Code::Unauthorized, text)
}

/// Replaces control characters and invisible Unicode formatting characters. An error may quote user input, which must
/// not be able to control a terminal or reorder its text.
fn plain(text: &str) -> String {
    let invisible =
        |c: char| matches!(c, '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}');
    text.chars().map(|c| if c.is_control() || invisible(c) { char::REPLACEMENT_CHARACTER } else { c }).collect()
}

/// Formats an optional id, time or word for a response.
pub(super) fn text(value: Option<impl Display>) -> Option<String> {
    value.map(|value| value.to_string())
}

/// Formats a list of ids, networks or words for a response.
pub(super) fn texts(values: impl IntoIterator<Item: Display>) -> Vec<String> {
    values.into_iter().map(|value| value.to_string()).collect()
}

/// Removes the license signature from an API response unless the caller has the admin scope, because a signed license
/// lets any host join the cluster (cluster.md §13).
pub(super) fn hide_license_signature(scopes: &ScopeSet, license: &mut Value) {
    if let Some(fields) = license.as_object_mut().filter(|_| !scopes.grants(Scope::Admin)) {
        fields.remove("signature");
    }
}
