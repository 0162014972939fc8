//! The certificate that the API presents to browsers and `curl`: the operator's, or a self-signed one that the agent
//! keeps in its data directory (operations.md §1).

use arctic_core::model::decode_lossy;
use arctic_node::Config;
use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, SanType};
use rustls::{
    InconsistentKeys,
    crypto::aws_lc_rs::default_provider,
    pki_types::{
        CertificateDer, DnsName, PrivateKeyDer, PrivatePkcs8KeyDer,
        pem::{self, PemObject},
    },
    sign::CertifiedKey,
};
use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::Arc,
};
use zeroize::Zeroizing;

const OWN_CERTIFICATE_FILE: &str = "api.crt";
const OWN_KEY_FILE: &str = "api.key";
/// The size limit of a certificate or key file. It is generous, because even a long certificate chain has only about 10 KiB.
const FILE_MAX_BYTES: u64 = 256 << 10;

#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("setting {variable}={path}: {reason}")]
    File { variable: &'static str, path: PathBuf, reason: String },
    #[error("cannot create a TLS certificate for the API")]
    Create(#[from] rcgen::Error),
    #[error("cannot use the TLS certificate that the agent created for the API")]
    Use(#[from] rustls::Error),
}

/// Loads the certificate that the settings name, if they name one.
pub fn supplied_certificate(config: &Config) -> Result<Option<Arc<CertifiedKey>>, CertificateError> {
    let alone = |variable, path: &Path, other: &str| {
        Err(CertificateError::File { variable, path: path.into(), reason: format!("set {other} too") })
    };
    match (&config.api_tls_cert, &config.api_tls_key) {
        (Some(certificate), Some(key)) => load(certificate, key).map(Some),
        (Some(certificate), None) => alone("API_TLS_CERT", certificate, "API_TLS_KEY"),
        (None, Some(key)) => alone("API_TLS_KEY", key, "API_TLS_CERT"),
        (None, None) => Ok(None),
    }
}

/// Returns the supplied certificate, or else the agent's own. The first call creates that one for the host's name and
/// its `addresses`. It is never replaced while it is usable, because clients have been told to trust it.
pub fn api_certificate(
    config: &Config,
    addresses: impl IntoIterator<Item = IpAddr>,
) -> Result<Arc<CertifiedKey>, CertificateError> {
    if let Some(supplied) = supplied_certificate(config)? {
        return Ok(supplied);
    }
    let (certificate_path, key_path) = (config.data_dir.join(OWN_CERTIFICATE_FILE), config.data_dir.join(OWN_KEY_FILE));
    match load(&certificate_path, &key_path) {
        Ok(own) => return Ok(own),
        Err(CertificateError::File { path, reason, .. }) if certificate_path.exists() => {
            tracing::warn!(path = %path.display(), reason, "replacing the API's TLS certificate, which is unusable");
        }
        Err(_) => {}
    }
    let key = KeyPair::generate()?;
    let subject = format!("Arctic agent {}", config.default_name);
    let certificate = self_signed(&key, subject.trim_end(), names(config, addresses))?;
    let saved = save(&key_path, "PRIVATE KEY", key.serialized_der(), 0o600)
        .and_then(|()| save(&certificate_path, "CERTIFICATE", &certificate, 0o644));
    // A full or read-only disk must not keep the agent from carrying traffic.
    if let Err(e) = saved {
        tracing::warn!(error = %e, "cannot save the API's TLS certificate, so it will change at the next start");
    }
    certified(certificate, &key)
}

/// Returns the names and addresses under which clients may reach this agent.
fn names(config: &Config, addresses: impl IntoIterator<Item = IpAddr>) -> Vec<SanType> {
    let advertised = &config.advertise_endpoints;
    let hosts = advertised.iter().filter(|endpoint| endpoint.ip().is_none()).map(|endpoint| endpoint.host());
    let hosts: BTreeSet<&str> = hosts.chain(["localhost", &config.default_name]).collect();
    let hosts = hosts.into_iter().filter(|host| DnsName::try_from(*host).is_ok());
    let loopback = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    let addresses: BTreeSet<IpAddr> =
        addresses.into_iter().chain(loopback).chain(advertised.iter().filter_map(|endpoint| endpoint.ip())).collect();
    let hosts = hosts.filter_map(|host| host.try_into().ok().map(SanType::DnsName));
    hosts.chain(addresses.into_iter().map(SanType::IpAddress)).collect()
}

/// Creates a server certificate that does not expire. It is not a CA, so trusting it extends to no other name.
pub(super) fn self_signed(
    key: &KeyPair,
    subject: &str,
    names: Vec<SanType>,
) -> Result<CertificateDer<'static>, rcgen::Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, subject);
    params.subject_alt_names = names;
    params.is_ca = IsCa::ExplicitNoCa;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    // Hosts may share a name. This extension lets a client that trusts several of them find the right certificate by its key.
    params.use_authority_key_identifier_extension = true;
    Ok(params.self_signed(key)?.into())
}

pub(super) fn certified(
    certificate: CertificateDer<'static>,
    key: &KeyPair,
) -> Result<Arc<CertifiedKey>, CertificateError> {
    let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
    Ok(Arc::new(CertifiedKey::from_der(vec![certificate], key, &default_provider())?))
}

fn load(certificate_path: &Path, key_path: &Path) -> Result<Arc<CertifiedKey>, CertificateError> {
    let of_certificate =
        |reason: String| CertificateError::File { variable: "API_TLS_CERT", path: certificate_path.into(), reason };
    let of_key = |reason: String| CertificateError::File { variable: "API_TLS_KEY", path: key_path.into(), reason };
    let chain = chain_in(&read(certificate_path).map_err(of_certificate)?).map_err(of_certificate)?;
    let key = key_in(&read(key_path).map_err(of_key)?).map_err(of_key)?;
    let key = default_provider().key_provider.load_private_key(key).map_err(|_| {
        of_key("the key is damaged or of an unsupported type; use ECDSA, Ed25519, or RSA with 2048 bits or more".into())
    })?;
    let certified = CertifiedKey::new(chain, key);
    match certified.keys_match() {
        Ok(()) => Ok(Arc::new(certified)),
        Err(rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => Err(of_key(format!(
            "the key does not belong to the first certificate in {}; put the server's certificate first, and name its key",
            certificate_path.display()
        ))),
        Err(e) => {
            Err(of_certificate(format!("the first certificate is not a valid X.509 version 3 certificate ({e})")))
        }
    }
}

fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>, String> {
    let unreadable = |e: io::Error| format!("cannot read the file: {e}; it must be readable by the agent's user");
    // Opening a FIFO would block the agent's start.
    if !fs::metadata(path).map_err(unreadable)?.is_file() {
        return Err("this is not a regular file; name a PEM file".into());
    }
    let mut bytes = Zeroizing::new(vec![]);
    File::open(path).and_then(|file| file.take(FILE_MAX_BYTES + 1).read_to_end(&mut bytes)).map_err(unreadable)?;
    if bytes.len() as u64 > FILE_MAX_BYTES {
        return Err(format!("the file is larger than {FILE_MAX_BYTES} bytes; name the PEM file of this server only"));
    }
    // Files that were joined with `cat` have a byte-order mark for each part.
    let text = Zeroizing::new(decode_lossy(&bytes).replace('\u{feff}', ""));
    // Restore the newline that may be missing between two joined files, and remove the indentation of text copied from YAML.
    let parted = Zeroizing::new(text.replace("----------BEGIN", "-----\n-----BEGIN"));
    Ok(Zeroizing::new(parted.lines().flat_map(|line| line.trim().bytes().chain(*b"\n")).collect()))
}

fn chain_in(text: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let chain: Vec<_> = CertificateDer::pem_slice_iter(text).collect::<Result<_, _>>().map_err(|_| DAMAGED)?;
    if chain.is_empty() {
        return Err("the file has no `BEGIN CERTIFICATE` line; name a certificate in PEM format".into());
    }
    Ok(chain)
}

fn key_in(text: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    let is_encrypted = [&b"BEGIN ENCRYPTED"[..], b"4,ENCRYPTED"].iter().any(|m| text.windows(m.len()).any(|w| w == *m));
    PrivateKeyDer::from_pem_slice(text).map_err(|e| match e {
        _ if is_encrypted => "the key has a passphrase; remove it with `openssl pkey -in FILE -out NEW`".into(),
        pem::Error::NoItemsFound => {
            "the file holds no private key in PEM format; name the key file of the certificate".into()
        }
        _ => DAMAGED.into(),
    })
}

/// The parser's own messages are not shown, because they may quote a private key.
const DAMAGED: &str = "the PEM data is incomplete or damaged; copy the file again";

/// Atomically writes `der` as a PEM file (RFC 7468).
fn save(path: &Path, label: &str, der: &[u8], mode: u32) -> io::Result<()> {
    let partial = path.with_added_extension("new");
    let mut file = File::options().write(true).create(true).truncate(true).mode(mode).open(&partial)?;
    writeln!(file, "-----BEGIN {label}-----")?;
    for line in der.chunks(48) {
        writeln!(file, "{}", BASE64.encode(line))?;
    }
    writeln!(file, "-----END {label}-----")?;
    file.sync_all()?;
    fs::rename(partial, path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;
    use tempfile::TempDir;

    /// Returns a directory with a new certificate, and the texts of the certificate and its key.
    fn created() -> (TempDir, String, String) {
        let dir = tempfile::tempdir().unwrap();
        own(dir.path());
        let text = |name| fs::read_to_string(dir.path().join(name)).unwrap();
        let (certificate, key) = (text(OWN_CERTIFICATE_FILE), text(OWN_KEY_FILE));
        (dir, certificate, key)
    }

    fn own(dir: &Path) -> Vec<CertificateDer<'static>> {
        api_certificate(&Config { data_dir: dir.into(), ..Config::default() }, []).unwrap().cert.clone()
    }

    fn supplied(certificate: impl AsRef<[u8]>, key: &str) -> Result<Vec<CertificateDer<'static>>, String> {
        let dir = tempfile::tempdir().unwrap();
        let files = (dir.path().join("certificate"), dir.path().join("key"));
        fs::write(&files.0, certificate).unwrap();
        fs::write(&files.1, key).unwrap();
        let config = Config { api_tls_cert: Some(files.0), api_tls_key: Some(files.1), ..Config::default() };
        api_certificate(&config, []).map(|loaded| loaded.cert.clone()).map_err(|e| e.to_string())
    }

    #[test]
    fn the_own_certificate_is_kept_until_it_is_unusable() {
        let (dir, ..) = created();
        let (first, key) = (own(dir.path()), dir.path().join(OWN_KEY_FILE));
        assert_eq!(own(dir.path()), first);
        assert_eq!(fs::metadata(&key).unwrap().permissions().mode() & 0o777, 0o600);
        fs::write(key, "").unwrap();
        let second = own(dir.path());
        assert!(second != first && second == own(dir.path()));
    }

    #[test]
    fn a_directory_that_cannot_be_written_does_not_prevent_https() {
        assert_eq!(own(&tempfile::tempdir().unwrap().path().join("missing")).len(), 1);
    }

    #[test]
    fn supplied_files_may_have_byte_order_marks_and_crlf_and_may_be_one_file() {
        let ((dir, certificate, key), (_, issuer, _)) = (created(), created());
        let windows = |text: &str| format!("\u{feff}{}", text.replace('\n', "\r\n"));
        assert_eq!(supplied(windows(&certificate), &windows(&key)).unwrap(), own(dir.path()));
        let all = [&certificate, &issuer, &key].map(String::as_str).map(windows).concat();
        assert_eq!(supplied(&all, &all).unwrap().len(), 2);
    }

    #[test]
    fn supplied_files_may_be_indented_in_utf16_or_joined_without_a_newline() {
        let ((_, certificate, key), (_, issuer, _)) = (created(), created());
        let chain = [certificate.trim_end(), &issuer].concat();
        let utf16 = Vec::from_iter(format!("\u{feff}{chain}").encode_utf16().flat_map(u16::to_le_bytes));
        for bytes in [format!("  {}", chain.replace('\n', "\n  ")).into_bytes(), utf16, chain.into_bytes()] {
            assert_eq!(supplied(bytes, &key).unwrap().len(), 2);
        }
    }

    #[test]
    fn the_error_for_a_bad_file_names_its_setting_and_the_cause() {
        let ((_, certificate, key), (_, _, other_key)) = (created(), created());
        let pem = |label| format!("-----BEGIN {label}-----\nAAAA\n-----END {label}-----\n");
        let cases = [
            ("", key.as_str(), "API_TLS_CERT", "no `BEGIN CERTIFICATE`"),
            (&key, &certificate, "API_TLS_CERT", "no `BEGIN CERTIFICATE`"),
            (&certificate[..100], &key, "API_TLS_CERT", "incomplete"),
            (&pem("CERTIFICATE"), &key, "API_TLS_CERT", "not a valid X.509"),
            (&"#".repeat(300_000), &key, "API_TLS_CERT", "larger than"),
            (&certificate, &certificate, "API_TLS_KEY", "holds no private key in PEM format"),
            (&certificate, &pem("ENCRYPTED PRIVATE KEY"), "API_TLS_KEY", "passphrase"),
            (&certificate, &pem("PRIVATE KEY"), "API_TLS_KEY", "unsupported type"),
            (&certificate, &other_key, "API_TLS_KEY", "does not belong"),
        ];
        for (certificate, key, variable, cause) in cases {
            let error = supplied(certificate, key).unwrap_err();
            assert!(error.starts_with(&format!("setting {variable}=")) && error.contains(cause), "{error}");
        }
        let dir = tempfile::tempdir().unwrap();
        let half = supplied_certificate(&Config { api_tls_cert: Some("/a".into()), ..Config::default() });
        assert_eq!(half.unwrap_err().to_string(), "setting API_TLS_CERT=/a: set API_TLS_KEY too");
        assert!(read(dir.path()).unwrap_err().contains("not a regular file"));
        assert!(read(&dir.path().join("missing")).unwrap_err().contains("No such file"));
    }
}
