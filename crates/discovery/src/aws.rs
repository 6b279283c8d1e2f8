//! The request signing shared by the AWS discovery mechanisms (EC2 and Lightsail).

pub mod ec2;
pub mod lightsail;

use http_client::api::{Api, ApiError, Request, encode_url_query_string};
use http_client::auth::aws::Account;
use http_client::xml;
use serde_json::Value;

/// A client that signs requests to one AWS service with valid credentials.
struct Session<'a> {
    api: &'a Api,
    account: &'a Account,
    service: &'static str,
    region: String,
    endpoint: String,
}

impl<'a> Session<'a> {
    async fn authenticate(
        api: &'a Api,
        account: &'a Account,
        service: &'static str,
    ) -> Result<Self, ApiError> {
        let credentials = api
            .retry(|| account.discovery_credentials(api, service))
            .await?;
        Ok(Self {
            api,
            account,
            service,
            region: credentials.region,
            endpoint: credentials.endpoint,
        })
    }

    /// Posts `fields` as a signed form to the AWS service and parses its XML response.
    async fn post_form(&self, fields: &[(&str, &str)]) -> Result<Value, ApiError> {
        let form = encode_url_query_string(fields.iter().copied());
        let body = self
            .send_signed_request(
                "application/x-www-form-urlencoded; charset=utf-8",
                None,
                form,
            )
            .await?;
        xml::parse_xml_to_json(&String::from_utf8_lossy(&body))
            .map_err(|reason| ApiError::from_message(format!("{}: {reason}", self.endpoint)))
    }

    async fn send_signed_request(
        &self,
        content_type: &'static str,
        target: Option<&str>,
        body: String,
    ) -> Result<Vec<u8>, ApiError> {
        let sign = || async {
            let credentials = self
                .account
                .discovery_credentials(self.api, self.service)
                .await?;
            let url = format!("{}/", self.endpoint);
            let mut request = Request::post(url, content_type, body.clone());
            if let Some(target) = target {
                request = request.with_header("x-amz-target", target)?;
            }
            request.with_aws_signature(&credentials, self.service, self.api.now_ms())
        };
        Ok(self.api.send_authorized(sign).await?.body)
    }
}
