//! Security of peer connections: always the shared secret (`secret`), and mutual TLS unless the
//! cluster runs without it.
//!
//! Certificates are reloaded when their files change and apply to new connections; open connections
//! stay. Both sides verify that a certificate is signed by the cluster's CA, is currently valid,
//! and has the cluster's name among its SAN DNS names. A certificate of another cluster with the
//! same CA is rejected.

use std::fmt;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::client::Resumption;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};

use crate::SetupError;
use crate::secret::Secret;

/// The ALPN protocol id that both sides negotiate in TLS.
const ALPN: &[u8] = b"isobar-peer";

/// The credentials that protect peer connections.
#[derive(Clone, Debug)]
pub struct Security {
    /// The cluster's secret.
    pub secret: Secret,
    /// The mutual TLS configuration, or `None` for plain text.
    pub tls: Option<Arc<Tls>>,
}

/// The paths of the PEM files for mutual TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// This node's certificate, followed by any intermediate certificates.
    pub cert: PathBuf,
    /// The private key of this node's certificate.
    pub key: PathBuf,
    /// The CAs that sign the cluster's certificates.
    pub ca: PathBuf,
}

/// A mutual TLS configuration that is reloaded when its files change.
pub struct Tls {
    files: TlsFiles,
    cluster: ServerName<'static>,
    current: ArcSwap<LoadedTls>,
    loaded_stamps: Mutex<Option<[FileStamp; 3]>>,
}

/// The client and server TLS configurations built from one version of the PEM files.
pub(crate) struct LoadedTls {
    pub(crate) server: Arc<ServerConfig>,
    pub(crate) client: Arc<ClientConfig>,
    /// The earliest expiry time of any certificate in the chain, in Unix seconds.
    expires_at: i64,
}

/// The metadata of a certificate, key or secret file that is compared to detect a change to the
/// file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileStamp {
    modified: Option<SystemTime>,
    len: u64,
    inode: u64,
}

impl FileStamp {
    pub(crate) fn from_path(path: &Path) -> Result<Self, SetupError> {
        let metadata = std::fs::metadata(path)
            .map_err(|error| SetupError::new(path.display().to_string(), &error))?;
        Ok(Self {
            modified: metadata.modified().ok(),
            len: metadata.len(),
            inode: metadata.ino(),
        })
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tls({:?})", self.files)
    }
}

impl Tls {
    /// Loads the certificate, key and CA files. Fails if a file is missing or does not match the
    /// others, or if `cluster_name` is not a valid DNS name for a certificate.
    pub fn from_files(files: TlsFiles, cluster_name: &str) -> Result<Arc<Self>, SetupError> {
        let cluster = ServerName::try_from(cluster_name.to_owned()).ok();
        let cluster = cluster.filter(|name| matches!(name, ServerName::DnsName(_))).ok_or_else(|| {
            SetupError::new(
                format!("cluster name {cluster_name:?}"),
                "with TLS it must be a DNS name (letters, digits, hyphens, dots), because it appears in certificates",
            )
        })?;

        let loaded_stamps = read_tls_file_metadata(&files).ok();
        let current = ArcSwap::from_pointee(load_tls_files(&files)?);
        Ok(Arc::new(Self {
            files,
            cluster,
            current,
            loaded_stamps: Mutex::new(loaded_stamps),
        }))
    }

    /// Reloads the certificate, key and CA files if they have changed, and returns whether they
    /// had. On an error the previous certificates stay in use, and the next call retries. Blocks on
    /// the file system.
    pub fn reload_certificates_if_changed(&self) -> Result<bool, SetupError> {
        let mut loaded_stamps = self.loaded_stamps.lock();
        let current_stamps = read_tls_file_metadata(&self.files)?;
        if *loaded_stamps == Some(current_stamps) {
            return Ok(false);
        }
        self.current.store(Arc::new(load_tls_files(&self.files)?));
        *loaded_stamps = Some(current_stamps);
        Ok(true)
    }

    pub(crate) fn current_tls_configs(&self) -> Arc<LoadedTls> {
        self.current.load_full()
    }

    /// Returns the earliest expiry time of this node's certificate and its intermediates, in Unix
    /// seconds.
    pub fn certificate_expiry(&self) -> i64 {
        self.current.load().expires_at
    }

    /// Returns the DNS name that a peer's server certificate must contain: the cluster name.
    pub(crate) fn server_name(&self) -> ServerName<'static> {
        self.cluster.clone()
    }

    /// Checks that a client's certificate names this cluster.
    pub(crate) fn verify_client_name(
        &self,
        chain: Option<&[CertificateDer<'_>]>,
    ) -> Result<(), String> {
        let first = chain
            .and_then(<[_]>::first)
            .ok_or("it presented no certificate")?;
        let parsed = ParsedCertificate::try_from(first).map_err(|error| error.to_string())?;
        rustls::client::verify_server_name(&parsed, &self.cluster)
            .map_err(|error| format!("its certificate does not name this cluster: {error}"))
    }
}

fn read_tls_file_metadata(files: &TlsFiles) -> Result<[FileStamp; 3], SetupError> {
    Ok([
        FileStamp::from_path(&files.cert)?,
        FileStamp::from_path(&files.key)?,
        FileStamp::from_path(&files.ca)?,
    ])
}

/// Returns the earliest expiry time of any certificate in `chain`, in Unix seconds.
fn earliest_certificate_expiry(chain: &[CertificateDer<'_>]) -> Result<i64, String> {
    let mut earliest = i64::MAX;
    for certificate in chain {
        let (_, parsed) =
            x509_parser::parse_x509_certificate(certificate).map_err(|error| error.to_string())?;
        earliest = earliest.min(parsed.validity().not_after.timestamp());
    }
    Ok(earliest)
}

fn load_tls_files(files: &TlsFiles) -> Result<LoadedTls, SetupError> {
    let path_text = |path: &PathBuf| path.display().to_string();
    let read_certificates = |path: &PathBuf| {
        let read: Result<Vec<_>, _> =
            CertificateDer::pem_file_iter(path).and_then(|found| found.collect());
        match read {
            Ok(certificates) if certificates.is_empty() => {
                Err(SetupError::new(path_text(path), "it holds no certificate"))
            }
            Ok(certificates) => Ok(certificates),
            Err(error) => Err(SetupError::new(path_text(path), &error)),
        }
    };

    let chain = read_certificates(&files.cert)?;
    let key = PrivateKeyDer::from_pem_file(&files.key)
        .map_err(|error| SetupError::new(path_text(&files.key), &error))?;
    let mut roots = RootCertStore::empty();
    for ca in read_certificates(&files.ca)? {
        roots
            .add(ca)
            .map_err(|error| SetupError::new(path_text(&files.ca), &error))?;
    }
    let expires_at = earliest_certificate_expiry(&chain)
        .map_err(|reason| SetupError::new(path_text(&files.cert), &reason))?;

    let roots = Arc::new(roots);
    let provider = || Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider())
        .build()
        .map_err(|error| SetupError::new(path_text(&files.ca), &error))?;

    let mut server = require_tls13(ServerConfig::builder_with_provider(provider()))?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain.clone(), key.clone_key())
        .map_err(|error| SetupError::new(path_text(&files.cert), &error))?;
    server.alpn_protocols = vec![ALPN.to_vec()];
    // TLS session resumption is disabled, because a resumed session would skip certificate
    // verification.
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;

    let mut client = require_tls13(ClientConfig::builder_with_provider(provider()))?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)
        .map_err(|error| SetupError::new(path_text(&files.cert), &error))?;
    client.alpn_protocols = vec![ALPN.to_vec()];
    client.resumption = Resumption::disabled();

    Ok(LoadedTls {
        server: Arc::new(server),
        client: Arc::new(client),
        expires_at,
    })
}

fn require_tls13<S: rustls::ConfigSide>(
    builder: rustls::ConfigBuilder<S, rustls::WantsVersions>,
) -> Result<rustls::ConfigBuilder<S, rustls::WantsVerifier>, SetupError> {
    builder
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| SetupError::new("TLS", &error))
}
