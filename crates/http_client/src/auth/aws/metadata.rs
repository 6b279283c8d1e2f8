//! Credentials from the host: the container credentials endpoint, and the instance metadata service
//! (IMDS).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::time::Duration;

use super::Keys;
use super::settings::Settings;
use crate::api::{Api, ApiError, Request, parse_json_response, percent_encode};
use crate::auth::environment::read_credentials_file;
use crate::auth::token::redact_secrets_in_error;
use crate::url::Url;

const IMDS_IPV4: &str = "http://169.254.169.254";
const IMDS_IPV6: &str = "http://[fd00:ec2::254]";
/// The credentials endpoints of ECS and EKS.
const CONTAINER_HOSTS: [IpAddr; 3] = [
    IpAddr::V4(Ipv4Addr::new(169, 254, 170, 2)),
    IpAddr::V4(Ipv4Addr::new(169, 254, 170, 23)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x23)),
];
const TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a session token is short because, with a hop limit of 1, the response never
/// reaches a container.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(1);

/// Fetches keys from the container credentials endpoint. Returns `None` if the environment names no
/// such endpoint.
pub(super) async fn fetch_container_credentials(
    api: &Api,
    settings: &Settings<'_>,
) -> Result<Option<Keys>, ApiError> {
    let variable = |name: &str| settings.environment_variable(&format!("AWS_CONTAINER_{name}"));
    let url = match (
        variable("CREDENTIALS_RELATIVE_URI"),
        variable("CREDENTIALS_FULL_URI"),
    ) {
        ("", "") => return Ok(None),
        ("", url) => {
            let invalid = |reason| {
                ApiError::from_message(format!("AWS_CONTAINER_CREDENTIALS_FULL_URI: {reason}"))
            };
            check_credentials_url(url).await.map_err(invalid)?;
            url.to_owned()
        }
        (path, _) => format!("http://{}{path}", CONTAINER_HOSTS[0]),
    };

    let token = match variable("AUTHORIZATION_TOKEN_FILE") {
        "" => variable("AUTHORIZATION_TOKEN").to_owned(),
        file => read_credentials_file(Path::new(file)).await?,
    };
    let mut request = Request::get(&url);
    if !token.is_empty() {
        request = request.with_header("authorization", token.trim())?;
    }

    // The relative URI is a secret too: on ECS, knowing the path is enough to obtain the
    // credentials.
    let secrets = [token.trim(), variable("CREDENTIALS_RELATIVE_URI")];
    let response = api
        .cloud_metadata_client(TIMEOUT)
        .send_once_for_json(request)
        .await
        .map_err(|error| redact_secrets_in_error(&error, &secrets))?;
    Keys::from_credentials_response(&response, "Token").map(Some)
}

/// Fails unless `url` uses HTTPS or a local host, because credentials must not cross the network
/// unencrypted.
async fn check_credentials_url(url: &str) -> Result<(), String> {
    let url = Url::parse(url)?;
    if url.is_https() {
        return Ok(());
    }
    let mut addresses = tokio::net::lookup_host((url.host(), url.port()))
        .await
        .map_err(|e| e.to_string())?;
    if addresses.all(|address| is_loopback_or_aws_container_credentials_host(address.ip())) {
        return Ok(());
    }
    Err("without https, only loopback, ECS and EKS hosts are allowed".into())
}

pub(super) fn is_loopback_or_aws_container_credentials_host(address: IpAddr) -> bool {
    address.is_loopback() || CONTAINER_HOSTS.contains(&address)
}

/// Fetches the keys of the instance role.
pub(super) async fn fetch_instance_role_credentials(
    api: &Api,
    settings: &Settings<'_>,
) -> Result<Keys, ApiError> {
    let mut imds = Imds::open_imds_session(api, settings).await?;
    let roles = imds.fetch_metadata("iam/security-credentials/").await?;
    let role = roles
        .lines()
        .next()
        .ok_or_else(|| ApiError::from_message("the instance has no role"))?;
    let response = imds
        .fetch_metadata(&format!(
            "iam/security-credentials/{}",
            percent_encode_role_name(role.trim())
        ))
        .await?;
    let mut keys = Keys::from_credentials_response(
        &parse_json_response(&imds.server, response.as_bytes())?,
        "Token",
    )?;
    // While IMDS cannot renew keys, it returns expired ones, which AWS keeps accepting.
    keys.expiry = keys.expiry.filter(|expiry| *expiry > api.now_ms());
    Ok(keys)
}

/// Percent-encodes a role name, except for `+=,@`, which role names can contain and which are valid
/// in a path.
fn percent_encode_role_name(role: &str) -> String {
    role.chars()
        .map(|c| {
            if "+=,@".contains(c) {
                c.to_string()
            } else {
                percent_encode(&c.to_string())
            }
        })
        .collect()
}

/// Fetches the region of the instance.
pub(super) async fn fetch_instance_region(
    api: &Api,
    settings: &Settings<'_>,
) -> Result<String, ApiError> {
    let region = Imds::open_imds_session(api, settings)
        .await?
        .fetch_metadata("placement/region")
        .await?;
    Ok(region.trim().to_owned())
}

struct Imds {
    api: Api,
    server: String,
    /// The session token of IMDSv2; `None` for IMDSv1.
    token: Option<String>,
}

impl Imds {
    async fn open_imds_session(api: &Api, settings: &Settings<'_>) -> Result<Self, ApiError> {
        if settings
            .environment_variable("AWS_EC2_METADATA_DISABLED")
            .eq_ignore_ascii_case("true")
        {
            return Err(ApiError::from_message(
                "the instance metadata service is disabled by AWS_EC2_METADATA_DISABLED",
            ));
        }

        let server =
            match settings.env_variable_or_profile_property("ec2_metadata_service_endpoint") {
                "" if settings
                    .env_variable_or_profile_property("ec2_metadata_service_endpoint_mode")
                    .eq_ignore_ascii_case("ipv6") =>
                {
                    IMDS_IPV6
                }
                "" => IMDS_IPV4,
                configured => configured.trim_end_matches('/'),
            };

        let may_fall_back = !settings.is_enabled("ec2_metadata_v1_disabled");
        let timeout = if may_fall_back {
            TOKEN_TIMEOUT
        } else {
            TIMEOUT
        };
        let token = match fetch_session_token(&api.cloud_metadata_client(timeout), server).await {
            Err(error) if may_fall_back && error.status() != Some(400) => {
                tracing::warn!(%error, "got no session token from the instance metadata service; falling back to IMDSv1");
                None
            }
            outcome => Some(outcome?),
        };
        Ok(Self {
            api: api.cloud_metadata_client(TIMEOUT),
            server: server.to_owned(),
            token,
        })
    }

    async fn fetch_metadata(&mut self, path: &str) -> Result<String, ApiError> {
        loop {
            let mut request =
                Request::get(format!("{}/latest/meta-data/{path}", self.server)).with_accept("*/*");
            if let Some(token) = &self.token {
                request = request.with_header("x-aws-ec2-metadata-token", token)?;
            }
            match self.api.send_once(request).await {
                // The instance requires an IMDSv2 session token. The first token request may only
                // have timed out, so request a token again.
                Err(error) if error.status() == Some(401) && self.token.is_none() => {
                    let hint = "the instance requires IMDSv2; a container needs a hop limit of 2";
                    let token = fetch_session_token(&self.api, &self.server).await;
                    self.token =
                        Some(token.map_err(|error| {
                            error.map_message(|text| format!("{text} ({hint})"))
                        })?);
                }
                outcome => return Ok(String::from_utf8_lossy(&outcome?.body).into_owned()),
            }
        }
    }
}

async fn fetch_session_token(api: &Api, server: &str) -> Result<String, ApiError> {
    let request = Request::put(format!("{server}/latest/api/token")).with_accept("*/*");
    let request = request.with_header("x-aws-ec2-metadata-token-ttl-seconds", "300")?;
    Ok(String::from_utf8_lossy(&api.send_once(request).await?.body)
        .trim()
        .to_owned())
}
