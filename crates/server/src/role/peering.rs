//! The peer port: binding it, and the rules for when plaintext is allowed.

use anyhow::{Context as _, Result, bail};
use config::flags::{Bytes, ClusterFlags, ServeFlags, Transition};
use replication::{PeerSecret, PeerTls, Peering};
use tokio::net::TcpListener;

/// Binds the peer port and selects the peer secret and TLS files. A non-loopback address requires a
/// secret, and also TLS unless `--cluster.insecure` is set.
pub(super) async fn bind_peer_port(flags: &ServeFlags) -> Result<Peering> {
    let cluster = &flags.cluster;
    check_peer_security(cluster)?;
    let listener = TcpListener::bind(cluster.peer_listen)
        .await
        .with_context(|| {
            format!(
                "listening for other nodes on {} (--cluster.listen-address)",
                cluster.peer_listen
            )
        })?;

    let bound = listener
        .local_addr()
        .context("the address of the peer port")?;
    let advertise = match &cluster.advertise {
        Some(address) => address.clone(),
        None if bound.ip().is_unspecified() && !cluster.join.is_empty() => bail!(
            "--cluster.listen-address={} is not an address at which other nodes can reach this node: set \
             --cluster.advertise-address",
            cluster.peer_listen
        ),
        None => bound.to_string(),
    };

    let secret = match &cluster.secret_file {
        Some(file) if cluster.transition.contains(&Transition::Secret) => {
            PeerSecret::OptionalFile(file.clone())
        }
        Some(file) => PeerSecret::File(file.clone()),
        // If the HTTP port requires authentication, so does the peer port: a process of the same
        // user, such as a sidecar or a tunnel, may have no access to the data directory.
        None if requires_client_auth(flags)? => PeerSecret::Own,
        None => PeerSecret::None,
    };
    let tls = match (&cluster.tls_cert, &cluster.tls_key, &cluster.tls_ca) {
        (Some(cert), Some(key), Some(ca)) => Some(PeerTls {
            cert: cert.clone(),
            key: key.clone(),
            ca: ca.clone(),
            is_optional: cluster.transition.contains(&Transition::Tls),
        }),
        _ => None,
    };

    tracing::info!(address = %bound, advertised = %advertise, "listening for other nodes");
    let Bytes(snapshot_bytes_per_second) = cluster.snapshot_rate;
    let replace = cluster.replace;
    Ok(Peering {
        listener,
        advertise,
        secret,
        tls,
        snapshot_bytes_per_second,
        replace,
    })
}

/// Returns whether HTTP clients must present a password or a certificate.
fn requires_client_auth(flags: &ServeFlags) -> Result<bool> {
    let Some(file) = &flags.web_config else {
        return Ok(false);
    };
    let web = config::load_web_config(file)?;
    let settings = web.settings();
    Ok(settings.requires_credentials()
        || settings
            .tls
            .as_ref()
            .is_some_and(|tls| !tls.client_ca.is_empty()))
}

fn check_peer_security(cluster: &ClusterFlags) -> Result<()> {
    if cluster.transition.contains(&Transition::Tls) && cluster.tls_cert.is_none() {
        bail!(
            "--cluster.transition=tls needs --cluster.tls.cert-file, --cluster.tls.key-file and --cluster.tls.ca-file"
        );
    }
    if cluster.transition.contains(&Transition::Secret) && cluster.secret_file.is_none() {
        bail!("--cluster.transition=secret needs --cluster.secret-file");
    }
    if cluster.peer_listen.ip().is_loopback() {
        return Ok(());
    }

    if cluster.secret_file.is_none() {
        bail!(
            "--cluster.listen-address={} is reachable from other machines: set --cluster.secret-file, a file with a secret that \
             all nodes of the cluster share",
            cluster.peer_listen
        );
    }

    if cluster.tls_cert.is_none() && !cluster.insecure {
        bail!(
            "--cluster.listen-address={} is reachable from other machines: set --cluster.tls.cert-file, --cluster.tls.key-file \
             and --cluster.tls.ca-file, or --cluster.insecure for plain text",
            cluster.peer_listen
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    fn parse_cluster_flags(args: &[&str]) -> ClusterFlags {
        ServeFlags::try_parse_from(std::iter::once("isobar").chain(args.iter().copied()))
            .unwrap()
            .cluster
    }

    #[test]
    fn non_loopback_peer_address_requires_a_secret_and_tls_or_the_insecure_flag() {
        assert!(check_peer_security(&parse_cluster_flags(&[])).is_ok());
        let public = "--cluster.listen-address=0.0.0.0:9095";
        let error_for = |args: &[&str]| {
            check_peer_security(&parse_cluster_flags(args))
                .unwrap_err()
                .to_string()
        };
        assert!(error_for(&["--cluster.transition=tls"]).contains("--cluster.tls.cert-file"));
        assert!(error_for(&["--cluster.transition=secret"]).contains("--cluster.secret-file"));
        assert!(error_for(&[public]).contains("--cluster.secret-file"));
        assert!(error_for(&[public, "--cluster.secret-file=s"]).contains("--cluster.insecure"));
        assert!(
            check_peer_security(&parse_cluster_flags(&[
                public,
                "--cluster.secret-file=s",
                "--cluster.insecure"
            ]))
            .is_ok()
        );
        let tls = [
            "--cluster.tls.cert-file=c",
            "--cluster.tls.key-file=k",
            "--cluster.tls.ca-file=a",
        ];
        assert!(
            check_peer_security(&parse_cluster_flags(
                &[&[public, "--cluster.secret-file=s"], &tls[..]].concat()
            ))
            .is_ok()
        );
    }
}
