//! `isobar cluster create-secret`: generates the peer credentials of a cluster as a Kubernetes
//! Secret, once.
//!
//! The Helm chart cannot generate the credentials in a template: without access to the Kubernetes
//! cluster, each rendering would generate new ones.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use discovery::kubernetes::ApiClient;
use http_client::api::percent_encode;
use model::seam::{Clock as _, SystemClock};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::{Value, json};

const DAY: Duration = Duration::from_secs(86_400);
/// The annotation of the Secret that records for which cluster name its certificate was issued.
const CLUSTER_NAME_ANNOTATION: &str = "isobar/cluster-name";

#[derive(clap::Args, Debug)]
pub(super) struct SecretOptions {
    /// Name of the Secret.
    name: String,
    /// Namespace of the Secret.
    #[arg(long)]
    namespace: String,
    /// Name of the cluster, for its certificate.
    #[arg(long = "cluster.name", value_name = "NAME", default_value = "isobar")]
    cluster: String,
    /// Label of the Secret; may be repeated.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = super::parse_key_value_argument)]
    labels: Vec<(String, String)>,
    /// Kubeconfig file; defaults to the pod's service account.
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Print the Secret as JSON instead of creating it.
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn create_secret(options: &SecretOptions) -> anyhow::Result<String> {
    let SecretOptions {
        name,
        namespace,
        cluster,
        labels,
        kubeconfig,
        dry_run,
    } = options;
    let labels: BTreeMap<_, _> = labels.iter().cloned().collect();
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": name, "namespace": namespace, "labels": labels, "annotations": {CLUSTER_NAME_ANNOTATION: cluster}},
        "data": generate_credentials(cluster)?,
    });
    if *dry_run {
        return Ok(format!("{secret:#}\n"));
    }

    let client = ApiClient::from_environment(kubeconfig.as_deref())?;
    let path = format!("/api/v1/namespaces/{}/secrets", percent_encode(namespace));
    if client.create_kubernetes_object(&path, &secret).await? {
        return Ok(format!("created Secret {namespace}/{name}\n"));
    }

    let existing = client
        .get(&format!("{path}/{}", percent_encode(name)))
        .await?;
    match existing["metadata"]["annotations"][CLUSTER_NAME_ANNOTATION].as_str() {
        Some(other) if other != cluster => anyhow::bail!(
            "Secret {namespace}/{name} belongs to cluster {other:?}, not {cluster:?}; delete it if that cluster no longer exists"
        ),
        _ => Ok(format!(
            "Secret {namespace}/{name} exists and is unchanged\n"
        )),
    }
}

/// Generates the Secret's data: a cluster secret, a CA certificate and a node certificate with its
/// key. The CA's key is discarded, so no other certificate can be issued.
fn generate_credentials(cluster: &str) -> anyhow::Result<Value> {
    let now = UNIX_EPOCH + Duration::from_millis(SystemClock::new().now_ms().unsigned_abs());
    let parameters = |subject: &str, names: Vec<String>| {
        let mut parameters = CertificateParams::new(names)?;
        parameters
            .distinguished_name
            .push(DnType::CommonName, subject);
        (parameters.not_before, parameters.not_after) =
            ((now - DAY).into(), (now + 3650 * DAY).into());
        anyhow::Ok(parameters)
    };

    let mut ca = parameters("isobar peers", Vec::new())?;
    ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let ca =
        CertifiedIssuer::self_signed(ca, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)?;
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate = parameters("isobar node", vec![cluster.to_owned()])?.signed_by(&key, &ca)?;

    let mut secret = [0; 32];
    aws_lc_rs::rand::fill(&mut secret)?;

    let files = [
        ("secret", STANDARD.encode(secret)),
        ("ca.crt", ca.pem()),
        ("tls.crt", certificate.pem()),
        ("tls.key", key.serialize_pem()),
    ];
    Ok(files
        .into_iter()
        .map(|(name, text)| (name, STANDARD.encode(text)))
        .collect())
}
