//! Security of peer connections: always the shared secret (`secret`), and mutual TLS unless the cluster runs without it.
//!
//! Certificates are reloaded when their files change and apply to new connections; open connections stay. Both sides verify
//! that a certificate is signed by the cluster's CA, is currently valid, and has the cluster's name among its SAN DNS names.
//! A certificate of another cluster with the same CA is rejected.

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

/// What both ends say they speak inside TLS.
const ALPN: &[u8] = b"isobar-peer";

/// What connections are protected by.
#[derive(Clone, Debug)]
pub struct Security {
    /// The cluster's secret.
    pub secret: Secret,
    /// `None` = plain text on the wire.
    pub tls: Option<Arc<Tls>>,
}

/// Where the certificates are; PEM files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// This node's certificate, and those between it and the CA.
    pub cert: PathBuf,
    /// Its key.
    pub key: PathBuf,
    /// The CAs that sign the cluster's certificates.
    pub ca: PathBuf,
}

/// Mutual TLS, kept current with its files.
pub struct Tls {
    files: TlsFiles,
    cluster: ServerName<'static>,
    current: ArcSwap<LoadedTls>,
    seen: Mutex<Option<[FileStamp; 3]>>,
}

/// One reading of the files.
pub(crate) struct LoadedTls {
    pub(crate) server: Arc<ServerConfig>,
    pub(crate) client: Arc<ClientConfig>,
    /// When the first of the chain's certificates runs out, s since 1970.
    until: i64,
}

/// What tells that a file changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileStamp {
    modified: Option<SystemTime>,
    len: u64,
    inode: u64,
}

impl FileStamp {
    pub(crate) fn of(path: &Path) -> Result<Self, SetupError> {
        let data =
            std::fs::metadata(path).map_err(|error| SetupError::new(path.display().to_string(), &error))?;
        Ok(Self { modified: data.modified().ok(), len: data.len(), inode: data.ino() })
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tls({:?})", self.files)
    }
}

impl Tls {
    /// Reads the files. Fails when one is missing or does not fit the others, or when `cluster_name` cannot stand in a
    /// certificate.
    pub fn load(files: TlsFiles, cluster_name: &str) -> Result<Arc<Self>, SetupError> {
        let cluster = ServerName::try_from(cluster_name.to_owned()).ok();
        let cluster = cluster.filter(|name| matches!(name, ServerName::DnsName(_))).ok_or_else(|| {
            SetupError::new(
                format!("cluster name {cluster_name:?}"),
                "with TLS it must be a DNS name (letters, digits, hyphens, dots), because it appears in certificates",
            )
        })?;
        let seen = stamps(&files).ok();
        let current = ArcSwap::from_pointee(read(&files)?);
        Ok(Arc::new(Self { files, cluster, current, seen: Mutex::new(seen) }))
    }

    /// Reads the files again if they changed; whether they did. On an error what was read before stays in use, and the
    /// next call tries again. Blocks on the file system.
    pub fn refresh(&self) -> Result<bool, SetupError> {
        let mut seen = self.seen.lock();
        let now = stamps(&self.files)?;
        if *seen == Some(now) {
            return Ok(false);
        }
        self.current.store(Arc::new(read(&self.files)?));
        *seen = Some(now);
        Ok(true)
    }

    pub(crate) fn current(&self) -> Arc<LoadedTls> {
        self.current.load_full()
    }

    /// When this node's certificate, or one between it and the CA, runs out, s since 1970.
    pub fn until(&self) -> i64 {
        self.current.load().until
    }

    /// The name that servers' certificates must have.
    pub(crate) fn name(&self) -> ServerName<'static> {
        self.cluster.clone()
    }

    /// Whether a caller's certificate names the cluster.
    pub(crate) fn check_caller(&self, chain: Option<&[CertificateDer<'_>]>) -> Result<(), String> {
        let first = chain.and_then(<[_]>::first).ok_or("it presented no certificate")?;
        let parsed = ParsedCertificate::try_from(first).map_err(|error| error.to_string())?;
        rustls::client::verify_server_name(&parsed, &self.cluster)
            .map_err(|error| format!("its certificate does not name this cluster: {error}"))
    }
}

fn stamps(files: &TlsFiles) -> Result<[FileStamp; 3], SetupError> {
    Ok([FileStamp::of(&files.cert)?, FileStamp::of(&files.key)?, FileStamp::of(&files.ca)?])
}

/// When the first of `chain` runs out, s since 1970.
fn runs_out(chain: &[CertificateDer<'_>]) -> Result<i64, String> {
    let mut until = i64::MAX;
    for certificate in chain {
        let (_, parsed) =
            x509_parser::parse_x509_certificate(certificate).map_err(|error| error.to_string())?;
        until = until.min(parsed.validity().not_after.timestamp());
    }
    Ok(until)
}

fn read(files: &TlsFiles) -> Result<LoadedTls, SetupError> {
    let at = |path: &PathBuf| path.display().to_string();
    let certificates = |path: &PathBuf| {
        let read: Result<Vec<_>, _> = CertificateDer::pem_file_iter(path).and_then(|found| found.collect());
        match read {
            Ok(certificates) if certificates.is_empty() => {
                Err(SetupError::new(at(path), "it holds no certificate"))
            }
            Ok(certificates) => Ok(certificates),
            Err(error) => Err(SetupError::new(at(path), &error)),
        }
    };
    let chain = certificates(&files.cert)?;
    let key =
        PrivateKeyDer::from_pem_file(&files.key).map_err(|error| SetupError::new(at(&files.key), &error))?;
    let mut roots = RootCertStore::empty();
    for ca in certificates(&files.ca)? {
        roots.add(ca).map_err(|error| SetupError::new(at(&files.ca), &error))?;
    }
    let until = runs_out(&chain).map_err(|reason| SetupError::new(at(&files.cert), &reason))?;
    let roots = Arc::new(roots);
    let provider = || Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider())
        .build()
        .map_err(|error| SetupError::new(at(&files.ca), &error))?;
    let mut server = versions(ServerConfig::builder_with_provider(provider()))?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain.clone(), key.clone_key())
        .map_err(|error| SetupError::new(at(&files.cert), &error))?;
    server.alpn_protocols = vec![ALPN.to_vec()];
    // A resumed session would skip the look at certificates.
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    let mut client = versions(ClientConfig::builder_with_provider(provider()))?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)
        .map_err(|error| SetupError::new(at(&files.cert), &error))?;
    client.alpn_protocols = vec![ALPN.to_vec()];
    client.resumption = Resumption::disabled();
    Ok(LoadedTls { server: Arc::new(server), client: Arc::new(client), until })
}

fn versions<S: rustls::ConfigSide>(
    builder: rustls::ConfigBuilder<S, rustls::WantsVersions>,
) -> Result<rustls::ConfigBuilder<S, rustls::WantsVerifier>, SetupError> {
    builder.with_protocol_versions(&[&rustls::version::TLS13]).map_err(|error| SetupError::new("TLS", &error))
}
