//! AWS discovery: request signing, credentials, and the individual services.

pub mod ec2;
pub mod lightsail;

use http_client::api::{Api, ApiError, Request, query};
use http_client::auth::aws::{Account, Keys, default_endpoint};
use http_client::auth::sigv4::{SigningInput, sign};
use http_client::xml;
use serde_json::Value;

/// An account in a region, with keys that are good now.
struct Session<'a> {
    api: &'a Api,
    region: String,
    endpoint: String,
    keys: Keys,
}

impl<'a> Session<'a> {
    async fn open(api: &'a Api, account: &Account, service: &str) -> Result<Self, ApiError> {
        let region = account.region(api).await?;
        let keys = account.keys(api, &region).await?;
        let endpoint = match account.endpoint.trim_end_matches('/') {
            "" => default_endpoint(service, &region),
            given if given.contains("://") => given.to_owned(),
            given => format!("https://{given}"),
        };
        Ok(Self { api, region, endpoint, keys })
    }

    /// Asks a service that takes forms and answers in XML.
    async fn query(&self, service: &str, fields: &[(&str, &str)]) -> Result<Value, ApiError> {
        let form = query(fields.iter().copied());
        let content_type = "application/x-www-form-urlencoded; charset=utf-8";
        let body = self.send(service, content_type, None, form).await?;
        xml::parse(&String::from_utf8_lossy(&body))
            .map_err(|reason| ApiError::other(format!("{}: {reason}", self.endpoint)))
    }

    async fn send(
        &self,
        service: &str,
        content_type: &'static str,
        target: Option<&str>,
        body: String,
    ) -> Result<Vec<u8>, ApiError> {
        let url = format!("{}/", self.endpoint);
        let mut headers = vec![("content-type", content_type)];
        headers.extend(target.map(|target| ("x-amz-target", target)));
        let signed = SigningInput { method: "POST", url: &url, headers: &headers, body: body.as_bytes() };
        let now = self.api.now_ms();
        let mut request = Request::post(&url, content_type, body.clone());
        if let Some(target) = target {
            request = request.header("x-amz-target", target)?;
        }
        for (name, value) in sign(&signed, &self.keys, (&self.region, service), now) {
            request = request.header(name, &value)?;
        }
        Ok(self.api.send(request).await?.body)
    }
}
