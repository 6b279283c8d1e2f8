//! Google's Application Default Credentials for `object_store`, which cannot read those of Workload
//! Identity Federation itself.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http_client::api::Api;
use http_client::auth::environment::Environment;
use http_client::auth::google::GoogleIam;
use http_client::{ConnectionContext, Firewall, HttpConfig, ProxyConfig};
use model::seam::SystemClock;
use object_store::CredentialProvider;
use object_store::gcp::GcpCredential;

const SCOPE: &str = "https://www.googleapis.com/auth/cloud-platform";
const TOKEN_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct DefaultCredentials {
    identity: GoogleIam,
    api: Api,
}

impl DefaultCredentials {
    pub(crate) fn new(environment: &Environment, proxy: Option<ProxyConfig>) -> Self {
        let http = HttpConfig {
            proxy,
            ..HttpConfig::default()
        };
        let context = ConnectionContext {
            user_agent: http_client::user_agent(http_client::USER_AGENT),
            clock: Arc::new(SystemClock::new()),
            firewall: Firewall::default(),
        };
        let identity = GoogleIam {
            credentials_file: None,
            scope: SCOPE,
            environment: environment.clone(),
        };
        let api = Api::new(&http, &context, TOKEN_TIMEOUT);
        Self { identity, api }
    }
}

impl fmt::Debug for DefaultCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DefaultCredentials")
    }
}

#[async_trait::async_trait]
impl CredentialProvider for DefaultCredentials {
    type Credential = GcpCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<GcpCredential>> {
        match self.identity.access_token(&self.api).await {
            Ok((token, _)) => Ok(Arc::new(GcpCredential {
                bearer: token.expose().to_owned(),
            })),
            Err(error) => Err(object_store::Error::Generic {
                store: "GCS",
                source: format!("failed to get credentials: {error}").into(),
            }),
        }
    }
}
