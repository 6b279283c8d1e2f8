//! Builds a client's TLS configuration, and reloads its certificate and key files when they change.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use certs::Roots;
use parking_lot::Mutex;
use rustls::crypto::aws_lc_rs;
use rustls::{ClientConfig, SupportedProtocolVersion};

use crate::config::{Pem, TlsConfig, TlsVersion};
use crate::error::ClientError;
use crate::secret::{Secret, Source};

/// How often the TLS files are checked for changes.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The PEM texts of the CA, the client certificate and the client key of a TLS configuration.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct TlsFiles {
    ca: Option<String>,
    cert: Option<String>,
    key: Option<Secret>,
}

impl TlsFiles {
    /// Reads the certificates and the key that `config` contains or names.
    pub(crate) fn read(config: &TlsConfig) -> Result<Self, ClientError> {
        let pem = |pem: &Option<Pem>, what| match pem {
            None => Ok(None),
            Some(Pem::Inline(text)) => Ok(Some(text.clone())),
            Some(Pem::File(path)) => read_pem_file(path, what).map(Some),
        };
        let key = match &config.key {
            None => None,
            Some(Source::Inline(key)) => Some(key.clone()),
            Some(Source::File(path)) => Some(Secret::new(read_pem_file(path, "client key")?)),
        };
        Ok(Self {
            ca: pem(&config.ca, "CA cert")?,
            cert: pem(&config.cert, "client cert")?,
            key,
        })
    }
}

pub(crate) fn read_pem_file(path: &PathBuf, what: &'static str) -> Result<String, ClientError> {
    let bytes = std::fs::read(path).map_err(|source| ClientError::File {
        what,
        path: path.clone(),
        source,
    })?;
    // Only the PEM blocks matter; the comments around them may be in any encoding.
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn has_tls_file_paths(config: &TlsConfig) -> bool {
    matches!(config.ca, Some(Pem::File(_)))
        || matches!(config.cert, Some(Pem::File(_)))
        || matches!(config.key, Some(Source::File(_)))
}

/// A value that is built from TLS files, and rebuilt when they change.
pub(crate) struct Reloading<T> {
    state: Mutex<State<T>>,
}

struct State<T> {
    files: TlsFiles,
    built: T,
    last_checked: Duration,
}

impl<T: Clone> Reloading<T> {
    /// Creates a reloadable value from `built`, which was built from the TLS files `files` at the
    /// time `now`.
    pub(crate) fn new(files: TlsFiles, built: T, now: Duration) -> Self {
        Self {
            state: Mutex::new(State {
                files,
                built,
                last_checked: now,
            }),
        }
    }

    /// Returns the value built from the TLS files, rebuilding it if they have changed. Fails if the
    /// files have become unusable.
    pub(crate) async fn get_or_reload_from_tls_files(
        &self,
        now: Duration,
        config: &TlsConfig,
        build: impl FnOnce(&TlsFiles) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        {
            let mut state = self.state.lock();
            if !has_tls_file_paths(config) || now < state.last_checked + RECHECK_INTERVAL {
                return Ok(state.built.clone());
            }
            state.last_checked = now;
        }

        let owned = config.clone();
        let read = tokio::task::spawn_blocking(move || TlsFiles::read(&owned)).await;
        let result = read
            .map_err(|e| ClientError::Tls(e.to_string()))
            .and_then(|files| {
                let files = files?;
                let mut state = self.state.lock();
                if files != state.files {
                    state.built = build(&files)?;
                    state.files = files;
                }
                Ok(state.built.clone())
            });

        if result.is_err() {
            // After a failure, reread the TLS files on the next use, so that the recheck interval
            // never hides the error.
            self.state.lock().last_checked = Duration::ZERO;
        }
        result
    }
}

/// Builds the rustls settings for `config`.
pub(crate) fn build_rustls_config(
    config: &TlsConfig,
    files: &TlsFiles,
) -> Result<ClientConfig, ClientError> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&allowed_tls_versions(config)?)
        .map_err(|e| ClientError::Tls(e.to_string()))?;

    let unusable = |reason| ClientError::Pem {
        what: "CA cert",
        reason,
    };
    let verifier = match &files.ca {
        _ if config.insecure_skip_verify => certs::accept_any_server_cert(&provider),
        Some(ca) => certs::server_verifier(Roots::from_pem(ca).map_err(unusable)?, &provider),
        None => certs::server_verifier(system_roots(), &provider),
    };
    let builder = builder
        .dangerous()
        .with_custom_certificate_verifier(verifier);

    match (&files.cert, &files.key) {
        (Some(cert), Some(key)) => {
            let resolver =
                certs::load_cert_and_key(cert, key.expose(), &provider).map_err(|reason| {
                    ClientError::Pem {
                        what: "client cert and key",
                        reason,
                    }
                })?;
            Ok(builder.with_client_cert_resolver(resolver))
        }
        (None, None) => Ok(builder.with_no_client_auth()),
        _ => Err(ClientError::Tls(
            "client certificate and key must be configured together".into(),
        )),
    }
}

fn allowed_tls_versions(
    config: &TlsConfig,
) -> Result<Vec<&'static SupportedProtocolVersion>, ClientError> {
    let min = config.min_version.unwrap_or(TlsVersion::Tls12);
    let max = config.max_version.unwrap_or(TlsVersion::Tls13);
    let supported = [
        (TlsVersion::Tls12, &rustls::version::TLS12),
        (TlsVersion::Tls13, &rustls::version::TLS13),
    ];
    let allowed: Vec<_> = supported
        .into_iter()
        .filter(|(v, _)| (min..=max).contains(v))
        .map(|(_, v)| v)
        .collect();
    if allowed.is_empty() {
        return Err(ClientError::Tls(
            "min_version and max_version allow neither TLS 1.2 nor 1.3".into(),
        ));
    }
    Ok(allowed)
}

/// Returns the system's certificate authorities, which are loaded once. A machine without any can
/// still scrape plain HTTP.
fn system_roots() -> Roots {
    static ROOTS: OnceLock<Roots> = OnceLock::new();
    let load = || {
        let roots = Roots::from_system(&rustls_native_certs::load_native_certs().certs);
        if roots.authority_expiries().next().is_none() {
            tracing::warn!(
                "no certificate authorities found on this machine: HTTPS targets need tls_config.ca_file"
            );
        }
        roots
    };
    ROOTS.get_or_init(load).clone()
}
