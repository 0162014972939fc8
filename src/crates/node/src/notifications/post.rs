//! Posts one message to a webhook. No error repeats the URL's path, which is the secret, or the server's response.

use crate::reachability::peer_client::HttpConnection;
use arctic_core::model::{Endpoint, VERSION, with_causes};
use arctic_host::env::{BoxStream, Net};
use arctic_store::allowed_to_block;
use http_body_util::Full;
use hyper::{
    Request, Uri,
    header::{CONTENT_TYPE, HOST, USER_AGENT},
};
use rustls::{
    ClientConfig, RootCertStore,
    crypto::aws_lc_rs::default_provider,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use serde_json::json;
use std::{error::Error, path::PathBuf, sync::Arc, time::Duration};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

const TIMEOUT: Duration = Duration::from_secs(10);
const URL_MAX_BYTES: usize = 2048;
/// Where Debian, Red Hat, Fedora, SUSE and Alpine keep the certificate authorities that the host trusts.
const CA_BUNDLES: [&str; 5] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

type Failure = Box<dyn Error + Send + Sync>;

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Url {
    is_tls: bool,
    server: Endpoint,
    authority: String,
    path: String,
}

impl Url {
    /// Parses a webhook URL. The error describes the form that the URL must have.
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        const FORM: &str =
            "a URL such as https://chat.example.com/hooks/SECRET, of at most 2048 ASCII characters and without spaces";
        let uri: Uri = text.parse().ok().filter(|_| text.len() <= URL_MAX_BYTES && text.is_ascii()).ok_or(FORM)?;
        let (Some(scheme @ ("http" | "https")), Some(authority)) = (uri.scheme_str(), uri.authority()) else {
            return Err(FORM);
        };
        if authority.as_str().contains('@') {
            return Err("a URL without a user name and password; put the secret in its path or query");
        }
        let (is_tls, host) = (scheme == "https", authority.host());
        let port = if authority.as_str() == host { Some(if is_tls { 443 } else { 80 }) } else { authority.port_u16() };
        let server = Endpoint::new(host.trim_matches(['[', ']']), port.ok_or(FORM)?).map_err(|_| FORM)?;
        let path = uri.query().map_or_else(|| uri.path().to_owned(), |query| format!("{}?{query}", uri.path()));
        Ok(Self { is_tls, server, authority: authority.to_string(), path })
    }

    /// Returns the part of the URL that is no secret.
    pub(crate) fn origin(&self) -> String {
        format!("{}://{}", if self.is_tls { "https" } else { "http" }, self.authority)
    }

    pub(crate) async fn post(&self, net: &dyn Net, text: &str) -> Result<(), String> {
        match timeout(TIMEOUT, self.exchange(net, text)).await {
            Ok(Ok(200..300)) => Ok(()),
            Ok(Ok(status @ 300..400)) => {
                Err(format!("it redirects with HTTP status {status}; add the final URL instead"))
            }
            Ok(Ok(status)) => Err(format!("it responds with HTTP status {status}")),
            Ok(Err(e)) => Err(with_causes(&*e)),
            Err(_) => Err(format!("it does not respond within {} s", TIMEOUT.as_secs())),
        }
    }

    async fn exchange(&self, net: &dyn Net, text: &str) -> Result<u16, Failure> {
        let mut stream: BoxStream = net.connect_to_server(&self.server).await?;
        if self.is_tls {
            let (name, connector) =
                (ServerName::try_from(self.server.host().to_owned())?, allowed_to_block(connector)?);
            let secured = connector.connect(name, stream).await;
            stream = Box::new(secured.map_err(|e| format!("the TLS 1.3 handshake failed: {e}"))?);
        }
        // Some services refuse a body with any other field.
        let body = Full::from(json!({ "text": text }).to_string());
        let request = Request::post(&self.path)
            .header(HOST, &self.authority)
            .header(CONTENT_TYPE, "application/json")
            .header(USER_AGENT, format!("arctic/{VERSION}"))
            .body(body)?;
        let mut connection = HttpConnection::over(stream).await?;
        Ok(connection.requests.send_request(request).await?.status().as_u16())
    }
}

fn connector() -> Result<TlsConnector, Failure> {
    let usual = || CA_BUNDLES.into_iter().map(PathBuf::from).find(|path| path.exists());
    let bundle = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from).or_else(usual);
    let bundle = bundle.ok_or("this host trusts no certificate authority; install the package ca-certificates")?;
    let certificates =
        CertificateDer::pem_file_iter(&bundle).map_err(|e| format!("cannot read {}: {e}", bundle.display()))?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates.map_while(Result::ok));
    let config =
        ClientConfig::builder_with_provider(Arc::new(default_provider())).with_safe_default_protocol_versions()?;
    Ok(Arc::new(config.with_root_certificates(roots).with_no_client_auth()).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_http_or_https_url_is_accepted() {
        for (text, server, path) in [
            ("https://example.com/a/b?c=d", "example.com:443", "/a/b?c=d"),
            ("http://[2001:db8::1]:81?k", "[2001:db8::1]:81", "/?k"),
        ] {
            let url = Url::parse(text).unwrap();
            assert_eq!((&*url.server.to_string(), &*url.path), (server, path));
        }
        for text in [
            "",
            "example.com/a",
            "ftp://example.com",
            "http://",
            "http://a:b@example.com",
            "http://example.com:99999/",
            "http://example.com/a b",
            "http://example.com/\r\nX: y",
        ] {
            assert!(Url::parse(text).is_err(), "{text}");
        }
    }
}
