//! `POST /v1/bootstrap` (api.md §3).

use crate::{
    answer::{ApiAnswer, ApiResult, invalid},
    request::Request,
};
use arctic_api_types::{
    requests::{Body, Bootstrap, missing},
    responses::Bootstrapped,
};
use arctic_core::model::{Endpoint, Invitation, Refused};
use arctic_node::BootstrapRequest;
use hyper::header::HOST;

pub(crate) async fn bootstrap(r: Request) -> ApiResult {
    let founder = super::founder::admit(&r).await?;
    r.query.only(r.endpoint.query.names)?;
    let (mut request, invitation) = read(&r.body)?;
    request.called_at = called_at(&r);
    request.founder = founder;
    if let Some(invitation) = invitation {
        if r.dry_run {
            return Err(invalid(
                "a dry run is not possible with an invitation, because checking the invitation would use it up",
            ));
        }
        request.license = r.node().cluster().membership.license_by(&invitation).await?;
    }
    if r.dry_run {
        let license = r.node().cluster().membership.check_bootstrap(&request)?;
        return ApiAnswer::ok(&Bootstrapped {
            peer_id: None,
            peer_public_key: None,
            client_id: None,
            client_secret: None,
            cluster_id: None,
            license_id: license.license_id().to_string(),
            expires_at: license.expires_at().to_string(),
            max_nodes: license.max_nodes(),
            max_services: license.max_services(),
        });
    }
    let made = r.node().cluster().membership.bootstrap(request).await?;
    let body = Bootstrapped {
        peer_id: Some(made.peer_id.to_string()),
        peer_public_key: Some(made.peer_public_key.to_string()),
        client_id: Some(made.client_id.to_string()),
        client_secret: Some(made.client_secret.reveal().to_owned()),
        cluster_id: Some(made.cluster_id.to_string()),
        license_id: made.license_id.to_string(),
        expires_at: made.expires_at.to_string(),
        max_nodes: made.max_nodes,
        max_services: made.max_services,
    };
    Ok(ApiAnswer::created(&body)?.uncached())
}

/// Parses the body of a bootstrap request, which is either a bare license document or an object that contains a license
/// or an invitation.
fn read(body: &[u8]) -> Result<(BootstrapRequest, Option<Invitation>), Refused> {
    let body = Body::parse(body)?;
    let none = BootstrapRequest {
        license: serde_json::Value::Null,
        name: None,
        description: None,
        endpoints: Vec::new(),
        called_at: None,
        founder: None,
    };
    if !body.has("license") && body.has("signature") {
        return Ok((BootstrapRequest { license: body.into_value(), ..none }, None));
    }

    let Bootstrap { license, name, description, endpoints, invitation } = body.read()?;
    match (&invitation, &license) {
        (Some(_), Some(_)) => {
            Err(invalid("send either `invitation` or `license`, not both; an invitation supplies the license"))
        }
        (None, None) => Err(missing("license")),
        _ => {
            let (license, endpoints) = (license.unwrap_or_default(), endpoints.unwrap_or_default());
            Ok((BootstrapRequest { license, name, description, endpoints, ..none }, invitation))
        }
    }
}

/// Returns the host and port that the client used to reach this agent, according to the `Host` header. Returns `None`
/// if other hosts could not use that address, as with `localhost`.
pub(super) fn called_at(r: &Request) -> Option<Endpoint> {
    let host = r.headers.get(HOST)?.to_str().ok()?;
    let has_port = host.rsplit_once(':').is_some_and(|(h, _)| !h.contains(':') || h.ends_with(']'));
    let endpoint: Endpoint = host.parse().ok()?;
    let endpoint = if has_port { endpoint } else { endpoint.with_port(r.node().config().api_bind.port()) };
    let elsewhere = match endpoint.ip() {
        Some(ip) => !(ip.is_loopback() || ip.is_unspecified() || ip.is_multicast()),
        None => endpoint.host() != "localhost" && !endpoint.host().ends_with(".localhost"),
    };
    elsewhere.then_some(endpoint)
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::Code;
    use serde_json::json;

    // accepts: 000-07
    #[test]
    fn accepts_a_wrapped_or_bare_license_and_leaves_it_unchanged() {
        let document = json!({"license_id": "lic_x", "signature": "AA==", "extra": [1, 2]});
        let (bare, _) = read(document.to_string().as_bytes()).unwrap();
        assert_eq!((bare.license, bare.name), (document.clone(), None));
        let body = json!({"license": document, "name": "new-agent", "endpoints": ["10.0.0.1"]});
        let (wrapped, _) = read(body.to_string().as_bytes()).unwrap();
        assert_eq!((wrapped.license, wrapped.name.as_deref()), (document, Some("new-agent")));
        assert_eq!(wrapped.endpoints, ["10.0.0.1:8080".parse().unwrap()]);
    }

    #[test]
    fn rejects_a_body_without_a_valid_license_or_invitation() {
        let code = |body: &str| read(body.as_bytes()).err().unwrap().code;
        assert_eq!(code("{}"), Code::MissingField);
        assert_eq!(code(r#"{"license":null}"#), Code::MissingField);
        assert_eq!(code(r#"{"license":"text"}"#), Code::InvalidRequest);
        assert_eq!(code(r#"{"licence":{}}"#), Code::InvalidRequest);
        assert_eq!(code("license"), Code::InvalidRequest);
        assert_eq!(code(r#"{"invitation":"inv_AAAA"}"#), Code::InvalidRequest);
    }
}
