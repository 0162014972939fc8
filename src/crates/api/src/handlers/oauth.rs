//! `POST /v1/oauth/token` (RFC 6749 §4.4) and the discovery documents for OAuth and OpenID clients (api.md §2).

use crate::{
    answer::{ApiAnswer, ApiResult, CHALLENGE, clip, error_object, invalid, texts, unauthorized},
    query::Query,
    request::Request,
    token::{self, TOKEN_LIFETIME},
};
use arctic_api_types::{
    requests::{Body, GRANT, TokenForm, missing},
    responses::{AuthorizationServer, ErrorBody, Keys, OpenidConfiguration, Token, WebKey, key},
};
use arctic_core::{
    model::{ClientId, Code, Endpoint, Refused, Scope, ScopeSet, Secret, UnixTime, lock},
    wire::record::{CredentialBody, SecretDigest},
};
use base64::{
    Engine,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use hyper::{
    HeaderMap, StatusCode,
    header::{AUTHORIZATION, HOST, HeaderName, HeaderValue, PRAGMA, WWW_AUTHENTICATE},
};
use serde_json::json;
use std::net::Ipv6Addr;
use subtle::ConstantTimeEq;

/// The header in which a reverse proxy reports the URL scheme (http or https) that the client used.
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
/// The header with which a script in a browser, such as the dashboard, marks its requests.
const REQUESTED_WITH: HeaderName = HeaderName::from_static("x-requested-with");

/// An error of an OAuth token request, together with its RFC 6749 §5.2 error code.
#[derive(Debug)]
struct Denied(&'static str, Refused);

impl From<Refused> for Denied {
    fn from(refused: Refused) -> Self {
        Self(if refused.code == Code::Unauthorized { "invalid_client" } else { "invalid_request" }, refused)
    }
}

pub(crate) async fn token(r: Request) -> ApiResult {
    let request_id = r.request_id;
    let answer = match issue(&r) {
        Ok(answer) => answer,
        Err(Denied(_, refused)) if refused.code.http_status() >= 500 => return Err(refused),
        Err(Denied(word, refused)) => {
            let mut body = error_object(&refused, request_id)?;
            let text = body.insert(key!(ErrorBody.error).into(), json!(word)).unwrap_or_default();
            body.insert(key!(ErrorBody.error_description).into(), json!(described(text.as_str().unwrap_or_default())));
            let status = StatusCode::from_u16(refused.code.http_status()).map_err(Refused::internal)?;
            let answer = ApiAnswer::json(status, &body)?;
            match status {
                // A browser would answer a Basic challenge with its own prompt, and keep the response from the script.
                StatusCode::UNAUTHORIZED if r.headers.contains_key(REQUESTED_WITH) => {
                    answer.with(WWW_AUTHENTICATE, HeaderValue::from_static(CHALLENGE))
                }
                StatusCode::UNAUTHORIZED => {
                    answer.with(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"arctic\""))
                }
                _ => answer,
            }
        }
    };
    Ok(answer.uncached().with(PRAGMA, HeaderValue::from_static("no-cache")))
}

/// Replaces the characters that RFC 6749 §5.2 does not allow in `error_description` with `?`.
fn described(text: &str) -> String {
    let allowed = |c: char| matches!(c, ' '..='~') && c != '"' && c != '\\';
    text.chars().map(|c| if allowed(c) { c } else { '?' }).collect()
}

fn issue(r: &Request) -> Result<ApiAnswer, Denied> {
    let form = parse_form(&r.body)?;
    if form.grant_type != GRANT {
        let text = format!("unsupported grant_type `{}`: expected {GRANT}", clip(&form.grant_type));
        return Err(Denied("unsupported_grant_type", invalid(text)));
    }
    let (client_id, secret) = offered(&r.headers, &form)?;
    let credential = authenticate(r, &client_id, &secret)?;
    let scopes = granted(&credential.scopes, form.scope.as_deref()).map_err(|e| Denied("invalid_scope", e))?;
    lock(&r.api.used).note(credential.client_id, r.now());
    let (identity, cluster) = (r.identity()?, r.cluster()?);
    let mut rng = r.api.fork_rng();
    let token = token::issue(&identity, cluster.cluster_id, credential.client_id, &scopes, r.now(), &mut rng)?;
    let body = Token {
        access_token: token,
        token_type: "Bearer".to_owned(),
        expires_in: TOKEN_LIFETIME.as_secs(),
        scope: scopes.to_string(),
    };
    Ok(ApiAnswer::ok(&body)?)
}

/// Parses the form of a token request. Unknown parameters are ignored, as RFC 6749 §3.2 requires.
fn parse_form(body: &[u8]) -> Result<TokenForm, Refused> {
    let text = std::str::from_utf8(body).map_err(|_| invalid("the form body is not valid UTF-8"))?;
    Body::of_form(Query::parse(text)?.pairs()).read()
}

/// Reads the OAuth client id and secret from either HTTP Basic authentication or the form body. Using both is an error.
fn offered(headers: &HeaderMap, form: &TokenForm) -> Result<(String, Secret), Refused> {
    let Some(header) = headers.get(AUTHORIZATION) else {
        let id = form.client_id.as_deref().ok_or_else(|| missing("client_id"))?;
        let secret = form.client_secret.as_deref().ok_or_else(|| missing("client_secret"))?;
        return Ok((id.to_owned(), Secret::from_input(secret)));
    };
    // A parameter with an empty value counts as omitted (RFC 6749 §3.2).
    if form.client_secret.as_ref().is_some_and(|secret| !secret.is_empty()) {
        return Err(invalid("send the client secret either in the form or in the Authorization header, not in both"));
    }
    let (id, secret) =
        header.to_str().ok().and_then(basic).ok_or_else(|| unauthorized("malformed Basic credentials"))?;
    if form.client_id.as_ref().is_some_and(|in_form| !in_form.is_empty() && *in_form != id) {
        return Err(invalid("the client_id in the form differs from the one in the Authorization header"));
    }
    Ok((id, secret))
}

/// Parses HTTP Basic credentials. RFC 6749 §2.3.1 form-encodes both parts, but Arctic's ids and secrets contain no
/// characters that need decoding.
fn basic(header: &str) -> Option<(String, Secret)> {
    let (scheme, rest) = header.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let text = zeroize::Zeroizing::new(String::from_utf8(STANDARD.decode(rest.trim()).ok()?).ok()?);
    let (id, secret) = text.split_once(':')?;
    Some((id.to_owned(), Secret::from_input(secret)))
}

/// Verifies an OAuth client's secret and returns its credential. An unknown client id and a wrong secret go through the
/// same comparison and give the same error, so that an attacker cannot discover valid client ids.
fn authenticate(r: &Request, client_id: &str, secret: &Secret) -> Result<CredentialBody, Refused> {
    let found = match client_id.parse::<ClientId>() {
        Ok(id) => r.node().store().read(|v| v.credential_at(r.node().peer_id(), id))?.map(|(_, body)| body),
        Err(_) => None,
    };
    let nothing = [SecretDigest { sha256: "00".repeat(32), not_after: None }];
    let digests = found.as_ref().map_or(&nothing[..], |c| &c.secrets);
    let right = matching(secret, digests, r.now());
    if let (Some(credential), Some(digest)) = (&found, right) {
        lock(&r.api.old_secrets).note(credential.client_id, r.source, digest.not_after);
    }
    let is_right = right.is_some();
    found.filter(|_| is_right).ok_or_else(|| unauthorized("unknown client_id or wrong client_secret"))
}

fn matching<'a>(secret: &Secret, digests: &'a [SecretDigest], now: UnixTime) -> Option<&'a SecretDigest> {
    let offered = secret.digest_hex();
    digests.iter().fold(None, |found, digest| {
        let in_time = digest.not_after.is_none_or(|end| now <= end);
        let same = bool::from(offered.as_bytes().ct_eq(digest.sha256.as_bytes()));
        if same && in_time { Some(digest) } else { found }
    })
}

/// Returns the requested scopes if the credential covers them, or all of the credential's scopes if none are requested.
fn granted(held: &ScopeSet, requested: Option<&str>) -> Result<ScopeSet, Refused> {
    let Some(requested) = requested.filter(|s| !s.trim().is_empty()) else { return Ok(held.clone()) };
    let requested: ScopeSet =
        requested.parse().map_err(|e: arctic_core::model::UnknownScope| invalid(e.to_string()))?;
    if held.covers(&requested) {
        Ok(requested)
    } else {
        Err(invalid(format!("the requested scope {requested} exceeds the scopes of the credential ({held})")))
    }
}

/// Returns the base URL that the caller used to reach this agent. If the `Host` header has no port, none is added, so
/// the scheme's default port applies.
fn called_at(headers: &HeaderMap, is_tls: bool) -> Result<String, Refused> {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    let is_one = |host: &&str| host.parse::<Endpoint>().is_ok() && host.parse::<Ipv6Addr>().is_err();
    let host = host.filter(is_one).ok_or_else(|| invalid("the Host header is missing or malformed"))?;
    let is_secured = headers.get(FORWARDED_PROTO).is_some_and(|proto| proto.as_bytes().eq_ignore_ascii_case(b"https"));
    Ok(format!("{}://{host}", if is_tls || is_secured { "https" } else { "http" }))
}

/// Returns the OAuth authorization server metadata (RFC 8414). Its `issuer` is this agent's URL, whereas the `iss`
/// claim of an access token is the id of the peer that signed the token.
pub(crate) async fn server(r: Request) -> ApiResult {
    let agent = called_at(&r.headers, r.is_tls)?;
    ApiAnswer::ok(&AuthorizationServer {
        token_endpoint: format!("{agent}/v1/oauth/token"),
        jwks_uri: format!("{agent}/.well-known/jwks.json"),
        issuer: agent,
        response_types_supported: vec![],
        grant_types_supported: texts([GRANT]),
        scopes_supported: texts(Scope::ALL),
        token_endpoint_auth_methods_supported: texts(["client_secret_basic", "client_secret_post"]),
    })
}

pub(crate) async fn configuration(r: Request) -> ApiResult {
    let agent = called_at(&r.headers, r.is_tls)?;
    ApiAnswer::ok(&OpenidConfiguration {
        issuer: r.identity()?.peer_id.to_string(),
        token_endpoint: format!("{agent}/v1/oauth/token"),
        jwks_uri: format!("{agent}/.well-known/jwks.json"),
        grant_types_supported: texts([GRANT]),
        scopes_supported: texts(Scope::ALL),
        id_token_signing_alg_values_supported: texts(["EdDSA"]),
        token_endpoint_auth_methods_supported: texts(["client_secret_post", "client_secret_basic"]),
    })
}

/// Returns the JSON Web Key Set with which access tokens can be verified. It has the public key of every trusted peer,
/// because each peer signs the tokens that it issues.
pub(crate) async fn keys(r: Request) -> ApiResult {
    let peers = r.node().store().read(|v| v.trusted_peers())?;
    let keys: Vec<_> = peers
        .iter()
        .filter(|p| token::accepts_issuer(r.node().peer_id(), p.peer_id))
        .map(|p| WebKey {
            kty: "OKP".to_owned(),
            crv: "Ed25519".to_owned(),
            x: URL_SAFE_NO_PAD.encode(p.public_key.as_bytes()),
            kid: p.peer_id.to_string(),
            r#use: "sig".to_owned(),
            alg: "EdDSA".to_owned(),
        })
        .collect();
    ApiAnswer::ok(&Keys { keys })
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::Rng;

    #[test]
    fn a_secret_must_match_its_whole_digest_and_not_be_expired() {
        let (secret, now) = (Secret::mint(&mut Rng::from_seed([1; 32])), UnixTime::from_secs(100));
        let hex = secret.digest_hex();
        let digest = |sha256: &str, not_after| SecretDigest { sha256: sha256.to_owned(), not_after };
        assert!(matching(&secret, &[digest(&"00".repeat(32), None), digest(&hex, Some(now))], now).is_some());
        assert!(matching(&secret, &[digest(&hex, Some(UnixTime::from_secs(99)))], now).is_none());
        assert!(matching(&secret, &[digest(&hex[..62], None), digest("zz", None)], now).is_none());
        assert!(matching(&secret, &[], now).is_none());
    }

    #[test]
    fn a_token_may_have_fewer_scopes_than_its_credential_but_not_more() {
        let held: ScopeSet = "services.write".parse().unwrap();
        assert_eq!(granted(&held, None), Ok(held.clone()));
        assert_eq!(granted(&held, Some("services.read")).unwrap().to_string(), Scope::ServicesRead.to_string());
        assert!(granted(&held, Some("admin")).is_err() && granted(&held, Some("root")).is_err());
    }

    #[test]
    fn accepts_form_or_basic_authentication_but_not_both() {
        let form = |s: &str| parse_form(format!("grant_type={GRANT}&unknown=1&{s}").as_bytes()).unwrap();
        let basic_header: HeaderMap =
            [(AUTHORIZATION, format!("Basic {}", STANDARD.encode("cli_a:sec_b")).parse().unwrap())]
                .into_iter()
                .collect();
        let ok = |h: &HeaderMap, s: &str| offered(h, &form(s)).map(|(id, secret)| (id, secret.reveal().to_owned()));
        let pair = Ok(("cli_a".to_owned(), "sec_b".to_owned()));
        assert_eq!(ok(&HeaderMap::new(), "client_id=cli_a&client_secret=sec_b"), pair);
        assert_eq!(ok(&basic_header, ""), pair);
        assert_eq!(ok(&basic_header, "client_id=cli_a"), pair);
        assert!(ok(&basic_header, "client_id=cli_x").is_err());
        assert!(ok(&basic_header, "client_secret=sec_b").is_err());
        assert_eq!(ok(&HeaderMap::new(), "client_id=cli_a").unwrap_err().code, Code::MissingField);
    }

    #[test]
    fn the_base_url_comes_from_the_host_header_without_adding_a_port() {
        let at = |headers: &[(HeaderName, &'static str)]| {
            let headers = headers.iter().map(|(k, v)| (k.clone(), HeaderValue::from_static(v))).collect();
            called_at(&headers, false).ok()
        };
        assert_eq!(at(&[(HOST, "arctic.example")]).unwrap(), "http://arctic.example");
        assert_eq!(at(&[(HOST, "[fd00::1]:8080")]).unwrap(), "http://[fd00::1]:8080");
        assert_eq!(at(&[(HOST, "a.example"), (FORWARDED_PROTO, "https")]).unwrap(), "https://a.example");
        assert_eq!((at(&[]), at(&[(HOST, "fd00::1")]), at(&[(HOST, "a/b")])), (None, None, None));
    }
}
