//! Security of peer connections: always the shared secret (`secret`), and mutual TLS unless the
//! cluster runs without it.
//!
//! Certificates are reloaded when their files change and apply to new connections; open connections
//! stay. Both sides verify that a certificate is signed by the cluster's CA, is currently valid,
//! and has the cluster's name among its SAN DNS names. A certificate of another cluster with the
//! same CA is rejected. A node applies the same checks to its own certificate before it uses it,
//! because open connections would hide a wrong one until they close.

use std::fmt;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::client::Resumption;
use rustls::server::{NoServerSessionStorage, ParsedCertificate};
use rustls::{ClientConfig, ServerConfig};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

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
    /// Whether a node with TLS also works with peers that have none, so that a running cluster can
    /// turn it on. Two nodes that both have TLS always use it.
    pub is_tls_optional: bool,
}

impl Security {
    /// Returns a warning for each protection that this node does not require of its peers yet.
    pub(crate) fn transition_warnings(&self) -> Vec<&'static str> {
        let plain_text = self.is_tls_optional.then_some(
            "this node still admits plain text between nodes: once all nodes have TLS, restart it without \
             --cluster.transition=tls",
        );
        let no_secret = self.secret.is_optional().then_some(
            "this node still admits nodes without the secret: once all nodes have it, restart this one without \
             --cluster.transition=secret",
        );
        plain_text.into_iter().chain(no_secret).collect()
    }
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
    /// The earliest expiry time of the certificate, its intermediates and its CA, in Unix seconds.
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
    /// Loads the certificate, key and CA files. Fails if a file is missing, if a peer with the same
    /// CAs would reject the certificate, or if `cluster_name` is not a valid DNS name.
    pub fn from_files(files: TlsFiles, cluster_name: &str) -> Result<Arc<Self>, SetupError> {
        let cluster = ServerName::try_from(cluster_name.to_owned()).ok();
        let cluster = cluster.filter(|name| matches!(name, ServerName::DnsName(_))).ok_or_else(|| {
            SetupError::new(
                format!("cluster name {cluster_name:?}"),
                "with TLS it must be a DNS name (letters, digits, hyphens, dots), because it appears in certificates",
            )
        })?;

        let loaded_stamps = read_tls_file_metadata(&files).ok();
        let current = ArcSwap::from_pointee(load_tls_files(&files, &cluster)?);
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
        self.current
            .store(Arc::new(load_tls_files(&self.files, &self.cluster)?));
        *loaded_stamps = Some(current_stamps);
        Ok(true)
    }

    pub(crate) fn current_tls_configs(&self) -> Arc<LoadedTls> {
        self.current.load_full()
    }

    /// Returns the earliest expiry time of this node's certificate, its intermediates and its CA, in
    /// Unix seconds.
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
        check_cluster_name(first, &self.cluster)
    }
}

fn check_cluster_name(leaf: &CertificateDer<'_>, cluster: &ServerName<'_>) -> Result<(), String> {
    let parsed = ParsedCertificate::try_from(leaf).map_err(|error| error.to_string())?;
    rustls::client::verify_server_name(&parsed, cluster)
        .map_err(|error| format!("its certificate does not name this cluster: {error}"))
}

fn read_tls_file_metadata(files: &TlsFiles) -> Result<[FileStamp; 3], SetupError> {
    Ok([
        FileStamp::from_path(&files.cert)?,
        FileStamp::from_path(&files.key)?,
        FileStamp::from_path(&files.ca)?,
    ])
}

fn load_tls_files(files: &TlsFiles, cluster: &ServerName<'_>) -> Result<LoadedTls, SetupError> {
    let invalid = |path: &Path, reason: &str| SetupError::new(path.display().to_string(), reason);
    let read = |path: &Path| match std::fs::read(path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) => Err(invalid(path, &error.to_string())),
    };
    let (cert, key, ca) = (read(&files.cert)?, read(&files.key)?, read(&files.ca)?);

    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let roots = certs::Roots::from_pem(&ca).map_err(|reason| invalid(&files.ca, &reason))?;
    let own = certs::load_cert_and_key(&cert, &key, &provider).map_err(|reason| {
        let paths = format!("{} and {}", files.cert.display(), files.key.display());
        SetupError::new(paths, &reason)
    })?;
    let client_verifier = certs::client_verifier(roots.clone(), true, &provider);
    let server_verifier = certs::server_verifier(roots.clone(), &provider);

    let chain = Vec::from_iter(CertificateDer::pem_slice_iter(cert.as_bytes()).flatten());
    let verify_as_peer = |time: UnixTime| {
        let (leaf, intermediates) = chain.split_first().ok_or("there is no certificate")?;
        server_verifier
            .verify_server_cert(leaf, intermediates, cluster, &[], time)
            .and_then(|_| client_verifier.verify_client_cert(leaf, intermediates, time))
            .map_err(|error| certs::describe_rejection(&error))?;
        check_cluster_name(leaf, cluster)
    };
    let now = UnixTime::now();
    verify_as_peer(now).map_err(|reason| {
        let reason = format!(
            "other nodes would reject this certificate: {reason}. It needs the DNS name {:?}, must allow both server and \
             client authentication, and must be signed by a CA in {} that has not expired",
            cluster.to_str(),
            files.ca.display()
        );
        invalid(&files.cert, &reason)
    })?;

    // The file may have other CAs too, whose expiry does not matter to this node.
    let ends_the_trust = |expiry: &i64| {
        let after = u64::try_from(*expiry).unwrap_or(0) + 1;
        let after = UnixTime::since_unix_epoch(Duration::from_secs(after));
        after > now && verify_as_peer(after).is_err()
    };
    let expiries = roots.authority_expiries().filter(ends_the_trust);
    let expires_at = expiries
        .chain(certs::earliest_certificate_expiry(&cert))
        .fold(i64::MAX, i64::min);

    let mut server = require_tls13(ServerConfig::builder_with_provider(Arc::clone(&provider)))?
        .with_client_cert_verifier(client_verifier)
        .with_cert_resolver(Arc::clone(&own) as _);
    server.alpn_protocols = vec![ALPN.to_vec()];
    // TLS session resumption is disabled, because a resumed session would skip certificate
    // verification.
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;

    let mut client = require_tls13(ClientConfig::builder_with_provider(provider))?
        .dangerous()
        .with_custom_certificate_verifier(server_verifier)
        .with_client_cert_resolver(own);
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
