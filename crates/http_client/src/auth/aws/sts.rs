//! Assumes roles through the Security Token Service.

use std::path::Path;

use serde_json::Value;

use super::chain::CredentialChain;
use super::{Credentials, Keys};
use crate::api::{ApiError, Request, encode_url_query_string};
use crate::auth::environment::{first_non_empty_string, read_credentials_file};
use crate::auth::token::{redact_secrets_in_error, transient_error};
use crate::retry::Cause;
use crate::xml;

/// A role to assume. Empty fields are not sent.
#[derive(Default)]
pub(super) struct Role<'a> {
    pub(super) arn: &'a str,
    pub(super) external_id: &'a str,
    pub(super) session_name: &'a str,
    pub(super) duration_seconds: &'a str,
}

impl CredentialChain<'_> {
    pub(super) async fn assume_role(&self, role: &Role<'_>, keys: Keys) -> Result<Keys, ApiError> {
        let request = self.build_sts_request("AssumeRole", role, ("ExternalId", role.external_id));
        let credentials = Credentials {
            region: self.region.to_owned(),
            endpoint: String::new(),
            keys,
        };
        let request = request.with_aws_signature(&credentials, "sts", self.api.now_ms())?;
        self.send_sts_request(request, role, credentials.keys.token.expose())
            .await
    }

    /// Assumes `role` with the web identity token in `file`. The file is read each time, because
    /// Kubernetes rotates the token.
    pub(super) async fn assume_role_with_web_identity(
        &self,
        role: &Role<'_>,
        file: &str,
    ) -> Result<Keys, ApiError> {
        let token = read_credentials_file(Path::new(file)).await?;
        let request = self.build_sts_request(
            "AssumeRoleWithWebIdentity",
            role,
            ("WebIdentityToken", token.trim()),
        );
        let keys = self.send_sts_request(request, role, token.trim()).await;
        keys.map_err(|error| match error.cause() {
            // The token has expired, and the next attempt may find its successor in the file.
            Cause::Credentials => transient_error(error.to_string()),
            _ => error,
        })
    }

    fn build_sts_request(&self, action: &str, role: &Role<'_>, extra: (&str, &str)) -> Request {
        // STS rejects durations of less than 15 minutes.
        let is_valid = role
            .duration_seconds
            .parse::<u32>()
            .is_ok_and(|seconds| seconds >= 900);
        let fields = [
            ("Action", action),
            ("Version", "2011-06-15"),
            ("RoleArn", role.arn),
            (
                "RoleSessionName",
                first_non_empty_string([role.session_name, "isobar"]),
            ),
            (
                "DurationSeconds",
                if is_valid { role.duration_seconds } else { "" },
            ),
            extra,
        ];
        let body =
            encode_url_query_string(fields.into_iter().filter(|(_, value)| !value.is_empty()));
        let url = format!(
            "{}/",
            self.settings
                .service_endpoint("sts", self.region, self.fips_sts)
        );
        Request::post(
            url,
            "application/x-www-form-urlencoded; charset=utf-8",
            body,
        )
        .with_accept("text/xml")
    }

    async fn send_sts_request(
        &self,
        request: Request,
        role: &Role<'_>,
        secret: &str,
    ) -> Result<Keys, ApiError> {
        let keys = self.api.send_once(request).await.and_then(|page| {
            let response = xml::parse_xml_to_json(&String::from_utf8_lossy(&page.body))
                .map_err(transient_error)?;
            let mut results = response.as_object().into_iter().flatten();
            let credentials = results.find_map(|(_, result)| result.get("Credentials"));
            Keys::from_credentials_response(credentials.unwrap_or(&Value::Null), "SessionToken")
        });
        keys.map_err(|e| {
            redact_secrets_in_error(&e, &[secret])
                .map_message(|text| format!("failed to assume role {}: {text}", role.arn))
        })
    }
}
