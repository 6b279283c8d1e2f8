//! Converts the TLS settings of the web configuration to a rustls server configuration.

use std::fmt;
use std::sync::Arc;

use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::crypto::{CryptoProvider, aws_lc_rs};
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    SignatureScheme, SupportedProtocolVersion, version,
};

/// A TLS version, as named in the web configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    /// TLS 1.0, named `TLS10` in the web configuration. It is not supported.
    Tls10,
    /// TLS 1.1, named `TLS11` in the web configuration. It is not supported.
    Tls11,
    /// TLS 1.2, named `TLS12` in the web configuration.
    Tls12,
    /// TLS 1.3, named `TLS13` in the web configuration.
    Tls13,
}

/// The policy for client certificates, as named in the web configuration file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientAuth {
    /// No client certificate is requested.
    #[default]
    NoClientCert,
    /// A client certificate is requested, but neither required nor verified.
    RequestClientCert,
    /// A client certificate is required but not verified.
    RequireAnyClientCert,
    /// A client certificate is optional, and verified if it is sent.
    VerifyClientCertIfGiven,
    /// A client certificate is required and verified.
    RequireAndVerifyClientCert,
}

/// The TLS section of the web configuration file, including the files that it references.
#[derive(Clone, PartialEq)]
pub struct TlsServerSettings {
    /// The server's certificate chain in PEM format.
    pub cert: String,
    /// The server's private key in PEM format. It is a secret.
    pub key: String,
    /// The CA certificates for verifying clients, in PEM format. Empty if there are none.
    pub client_ca: String,
    /// Whether TLS client certificates are requested, required and verified.
    pub client_auth: ClientAuth,
    /// The subject alternative names of which a client certificate must have one. `None` allows
    /// any.
    pub client_allowed_sans: Option<Vec<String>>,
    /// The minimum TLS version. Versions below 1.2 are never used, whatever this is set to.
    pub min_version: TlsVersion,
    /// The maximum TLS version.
    pub max_version: TlsVersion,
    /// The TLS 1.2 cipher suites by their Go names, in order of preference. Empty means all secure
    /// suites.
    pub cipher_suites: Vec<String>,
    /// Whether the server's order of cipher suites takes precedence over the client's.
    pub prefer_server_cipher_suites: bool,
    /// The key exchange groups by their Go names, in order of preference. Empty means the rustls
    /// defaults.
    pub curve_preferences: Vec<String>,
}

impl Default for TlsServerSettings {
    fn default() -> Self {
        Self {
            cert: String::new(),
            key: String::new(),
            client_ca: String::new(),
            client_auth: ClientAuth::NoClientCert,
            client_allowed_sans: None,
            min_version: TlsVersion::Tls12,
            max_version: TlsVersion::Tls13,
            cipher_suites: Vec::new(),
            prefer_server_cipher_suites: true,
            curve_preferences: Vec::new(),
        }
    }
}

impl fmt::Debug for TlsServerSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsServerSettings")
            .field("client_auth", &self.client_auth)
            .finish_non_exhaustive()
    }
}

/// The supported TLS 1.2 cipher suites, as pairs of Go name and rustls name.
const SUITES: [(&str, &str); 8] = [
    (
        "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
        "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    ),
    (
        "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
        "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    ),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
    ),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    ),
];

/// Go cipher suites that are accepted but ignored: those of TLS 1.3 are always enabled, and the
/// others are unsupported.
const OTHER_SUITES: [&str; 8] = [
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
];

/// Whether `name` is a TLS cipher suite that the web configuration file may list.
pub fn is_known_cipher_suite(name: &str) -> bool {
    SUITES.iter().any(|(go_name, _)| *go_name == name) || OTHER_SUITES.contains(&name)
}

/// Builds a crypto provider restricted to the configured cipher suites and key exchange groups.
fn build_crypto_provider(settings: &TlsServerSettings) -> Result<CryptoProvider, String> {
    let mut provider = aws_lc_rs::default_provider();
    if !settings.cipher_suites.is_empty() {
        let available = std::mem::take(&mut provider.cipher_suites);
        let names: Vec<String> = available
            .iter()
            .map(|suite| format!("{:?}", suite.suite()))
            .collect();
        let is_tls13 = |name: &str| name.starts_with("TLS13_");
        let mut kept: Vec<usize> = (0..available.len())
            .filter(|index| is_tls13(&names[*index]))
            .collect();
        let tls13_count = kept.len();

        for configured in &settings.cipher_suites {
            let Some((_, rustls_name)) = SUITES.iter().find(|(go_name, _)| go_name == configured)
            else {
                if is_known_cipher_suite(configured) {
                    continue;
                }
                return Err(format!("unknown cipher: {configured}"));
            };
            kept.extend(names.iter().position(|name| name == rustls_name));
        }

        if kept.len() == tls13_count && settings.max_version < TlsVersion::Tls13 {
            return Err("cipher_suites: none of them is supported".into());
        }
        provider.cipher_suites = kept.into_iter().map(|index| available[index]).collect();
    }

    if !settings.curve_preferences.is_empty() {
        let mut kept = Vec::new();
        for configured in &settings.curve_preferences {
            kept.push(match configured.as_str() {
                "CurveP256" => aws_lc_rs::kx_group::SECP256R1,
                "CurveP384" => aws_lc_rs::kx_group::SECP384R1,
                "X25519" => aws_lc_rs::kx_group::X25519,
                "X25519MLKEM768" => aws_lc_rs::kx_group::X25519MLKEM768,
                // Skip the P-521 curve, which Go supports but rustls does not. The other configured
                // curves still apply.
                "CurveP521" => continue,
                _ => return Err(format!("unknown curve: {configured}")),
            });
        }
        if kept.is_empty() {
            return Err("curve_preferences: none of them is supported".into());
        }
        provider.kx_groups = kept;
    }
    Ok(provider)
}

/// Builds the rustls server configuration for `settings`.
pub(super) fn build_tls_server_config(
    settings: &TlsServerSettings,
    http2: bool,
) -> Result<ServerConfig, String> {
    let provider = Arc::new(build_crypto_provider(settings)?);
    let mut versions: Vec<&'static SupportedProtocolVersion> = Vec::new();
    for (name, supported) in [
        (TlsVersion::Tls12, &version::TLS12),
        (TlsVersion::Tls13, &version::TLS13),
    ] {
        if settings.min_version <= name && name <= settings.max_version {
            versions.push(supported);
        }
    }
    if versions.is_empty() {
        return Err(
            "min_version and max_version leave no supported TLS version (1.2 and 1.3)".into(),
        );
    }

    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&versions)
        .map_err(|error| format!("TLS versions and cipher suites: {error}"))?;
    let builder = match build_client_cert_verifier(settings, &provider)? {
        None => builder.with_no_client_auth(),
        Some(verifier) => builder.with_client_cert_verifier(verifier),
    };

    let certificate = certs::load_cert_and_key(&settings.cert, &settings.key, &provider)?;
    let mut config = builder.with_cert_resolver(certificate);
    config.ignore_client_order = settings.prefer_server_cipher_suites;
    let protocols: &[&[u8]] = if http2 {
        &[b"h2", b"http/1.1"]
    } else {
        &[b"http/1.1"]
    };
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    Ok(config)
}

fn build_client_cert_verifier(
    settings: &TlsServerSettings,
    provider: &Arc<CryptoProvider>,
) -> Result<Option<Arc<dyn ClientCertVerifier>>, String> {
    let has_ca = !settings.client_ca.is_empty();
    let verified = |mandatory: bool| {
        if !has_ca {
            return Err("client_ca_file is needed to verify client certificates".to_owned());
        }
        let roots = certs::Roots::from_pem(&settings.client_ca)
            .map_err(|error| format!("client_ca: {error}"))?;
        Ok(certs::client_verifier(roots, mandatory, provider))
    };
    let any = |mandatory: bool| certs::accept_any_client_cert(mandatory, provider);

    let verifier = match settings.client_auth {
        ClientAuth::NoClientCert if has_ca => {
            return Err("client CA's have been configured without a Client Auth Policy".into());
        }
        ClientAuth::NoClientCert => return Ok(None),
        ClientAuth::RequestClientCert => any(false),
        ClientAuth::RequireAnyClientCert => any(true),
        ClientAuth::VerifyClientCertIfGiven => verified(false)?,
        ClientAuth::RequireAndVerifyClientCert => verified(true)?,
    };
    Ok(Some(match &settings.client_allowed_sans {
        None => verifier,
        Some(allowed) => Arc::new(SanVerifier {
            inner: verifier,
            allowed: allowed.clone(),
        }),
    }))
}

/// A client certificate verifier that also requires one of the allowed subject alternative names.
#[derive(Debug)]
struct SanVerifier {
    inner: Arc<dyn ClientCertVerifier>,
    allowed: Vec<String>,
}

impl ClientCertVerifier for SanVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        cert: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.inner.verify_client_cert(cert, chain, now)?;
        if certs::certificate_subject_alt_names(cert)
            .iter()
            .any(|name| self.allowed.contains(name))
        {
            return Ok(verified);
        }
        Err(Error::InvalidCertificate(
            CertificateError::ApplicationVerificationFailure,
        ))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, cert, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, cert, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
