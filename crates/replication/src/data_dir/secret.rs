//! Credentials of the peer port: the cluster secret, from any of its locations, and certificates.

use std::path::Path;

use crate::ReplicationError;
use crate::config::{PeerSecret, PeerTls};

/// Where a node keeps a secret that nobody gave it.
const OWN: &str = "cluster.secret";

/// What connections of the node with the data folder `dir` are protected by.
pub(crate) fn security(
    secret: &PeerSecret,
    tls: Option<&PeerTls>,
    dir: &Path,
    cluster_name: &str,
) -> Result<rpc::Security, ReplicationError> {
    let secret = match secret {
        PeerSecret::None => rpc::Secret::none(),
        PeerSecret::Text(text) => rpc::Secret::new(text)?,
        PeerSecret::File(file) => rpc::Secret::file(file.clone())?,
        PeerSecret::Own => {
            let file = std::path::absolute(dir.join(OWN)).unwrap_or_else(|_| dir.join(OWN));
            let secret = rpc::Secret::own(file.clone())?;
            tracing::info!(
                file = %file.display(),
                "client passwords are configured without --cluster.secret-file: other nodes need the secret in this file to join"
            );
            secret
        }
    };
    let tls = tls
        .cloned()
        .map(|PeerTls { cert, key, ca }| rpc::Tls::load(rpc::TlsFiles { cert, key, ca }, cluster_name));
    Ok(rpc::Security { secret, tls: tls.transpose()? })
}
