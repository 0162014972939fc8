//! Answers and errors as HTTP (api.md §1).

use super::responses::{Applied, ErrorBody, ErrorView, key};
use crate::node::{PeerAnswer, SWITCHED_PROTOCOL};
use arctic_core::model::{Code, Refused, RequestId};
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
    pin::Pin,
    task::{Context, Poll},
};
use tokio::sync::mpsc;

/// The key in `details` that becomes the `Retry-After` header.
pub(super) const RETRY_AFTER_S: &str = "retry_after_s";
/// What a request without a valid proof is asked for.
const CHALLENGE: &str = "Bearer realm=\"arctic\"";

pub(super) type ApiResult = Result<ApiAnswer, Refused>;

/// A successful answer.
#[derive(Debug)]
pub(super) struct ApiAnswer {
    status: StatusCode,
    headers: Vec<(HeaderName, HeaderValue)>,
    body: Bytes,
    /// What is sent as it comes, in place of the body.
    chunks: Option<mpsc::Receiver<Bytes>>,
    /// The id of what a write has made, for the audit.
    object: Option<String>,
}

/// The body of an answer that is sent as it comes, until its sender is gone.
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
    /// Behind it the connection speaks another protocol.
    pub(super) fn switching() -> Self {
        let named = Self::empty(StatusCode::SWITCHING_PROTOCOLS);
        let named = named.with(CONNECTION, HeaderValue::from_static("upgrade"));
        named.with(UPGRADE, HeaderValue::from_static(SWITCHED_PROTOCOL))
    }
    /// 200 with JSON that is encoded already.
    pub(super) fn encoded(body: Vec<u8>) -> Self {
        Self::of_type("application/json", body)
    }
    /// 200 with another form than JSON.
    pub(super) fn of_type(media_type: &'static str, body: impl Into<Bytes>) -> Self {
        let answer = Self { body: body.into(), ..Self::empty(StatusCode::OK) };
        answer.with(CONTENT_TYPE, HeaderValue::from_static(media_type))
    }
    /// The same with a body that is sent as it comes.
    pub(super) fn streaming(self, chunks: mpsc::Receiver<Bytes>) -> Self {
        Self { chunks: Some(chunks), ..self }
    }
    /// The answer of another agent: its status and body, and those of its headers that `is_kept` names.
    pub(super) fn relayed(answer: PeerAnswer, is_kept: impl Fn(&HeaderName) -> bool) -> ApiResult {
        let status = StatusCode::from_u16(answer.status).map_err(Refused::internal)?;
        let headers = answer.headers.iter().filter(|(name, _)| is_kept(name));
        let headers = headers.map(|(k, v)| (k.clone(), v.clone())).collect();
        Ok(Self { headers, body: answer.body, ..Self::empty(status) })
    }
    pub(super) fn is_error(&self) -> bool {
        self.status.is_client_error() || self.status.is_server_error()
    }
    /// An error of another agent under the id of our own answer.
    pub(super) fn under(mut self, request_id: RequestId) -> Self {
        if let Ok(Value::Object(mut error)) = serde_json::from_slice(&self.body)
            && error.insert(key!(ErrorBody.request_id).into(), json!(request_id)).is_some()
        {
            self.body = Value::Object(error).to_string().into();
        }
        self
    }
    /// Names what was made.
    pub(super) fn about(self, id: impl ToString) -> Self {
        Self { object: Some(id.to_string()), ..self }
    }
    /// The code of an error that came from another agent.
    pub(super) fn refused_code(&self) -> Option<String> {
        let body = || serde_json::from_slice::<Value>(&self.body).ok();
        let code = |v: Value| v[key!(ErrorBody.code)].as_str().map(str::to_owned);
        self.is_error().then(|| body().and_then(code).unwrap_or_else(|| self.status.as_str().to_owned()))
    }
    pub(super) fn object(&self) -> Option<&str> {
        self.object.as_deref()
    }
    /// Marks an answer that holds a secret.
    pub(super) fn uncached(self) -> Self {
        self.with(CACHE_CONTROL, HeaderValue::from_static("no-store"))
    }
    /// Adds fields to the object; where there was none, and nothing went wrong, there still is none.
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

fn error_body(refused: &Refused, request_id: RequestId) -> ErrorView {
    ErrorView {
        error: plain(&refused.text),
        code: refused.code,
        error_description: None,
        hint: refused.hint.as_deref().map(plain),
        details: refused.details.clone(),
        request_id: Some(request_id),
    }
}

/// The body of a refusal, for who has more to say in it.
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

/// Tells a client that did send a token what is wrong with it (RFC 6750 §3.1).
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

/// Text for a terminal: what was given may be quoted in it, and must neither steer nor reorder what is shown.
fn plain(text: &str) -> String {
    let invisible =
        |c: char| matches!(c, '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}');
    text.chars().map(|c| if c.is_control() || invisible(c) { char::REPLACEMENT_CHARACTER } else { c }).collect()
}

/// Input as it may be shown in an error: bounded, without control characters.
pub(super) fn clip(input: &str) -> String {
    const SHOWN_MAX_CHARS: usize = 64;
    input.chars().filter(|c| !c.is_control()).take(SHOWN_MAX_CHARS).collect()
}
