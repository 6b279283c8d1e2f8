//! Loads the credentials of the peer port: the cluster secret, from whichever source is configured,
//! and the TLS certificates.

use std::path::Path;

use crate::ReplicationError;
use crate::config::{PeerSecret, PeerTls};

/// The file in which a node keeps the secret that it generates itself.
const GENERATED_SECRET_FILE: &str = "cluster.secret";

/// Loads the secret and TLS certificates for the peer connections of the node with the data
/// directory `dir`.
pub(crate) fn load_peer_security(
    secret: &PeerSecret,
    tls: Option<&PeerTls>,
    dir: &Path,
    cluster_name: &str,
) -> Result<rpc::Security, ReplicationError> {
    let secret = match secret {
        PeerSecret::None => rpc::Secret::same_user(),
        PeerSecret::Text(text) => rpc::Secret::new(text)?,
        PeerSecret::File(file) => rpc::Secret::from_file(file.clone())?,
        PeerSecret::OptionalFile(file) => rpc::Secret::from_file_or_same_user(file.clone())?,
        PeerSecret::Own => {
            let file = std::path::absolute(dir.join(GENERATED_SECRET_FILE))
                .unwrap_or_else(|_| dir.join(GENERATED_SECRET_FILE));
            let secret = rpc::Secret::load_or_create(file.clone())?;
            tracing::info!(
                file = %file.display(),
                "client passwords are configured without --cluster.secret-file: other nodes need the secret in this file to join"
            );
            secret
        }
    };

    let is_tls_optional = tls.is_some_and(|tls| tls.is_optional);
    let tls = tls.cloned().map(|PeerTls { cert, key, ca, .. }| {
        rpc::Tls::from_files(rpc::TlsFiles { cert, key, ca }, cluster_name)
    });
    Ok(rpc::Security {
        secret,
        tls: tls.transpose()?,
        is_tls_optional,
    })
}
