//! Selects the source of AWS keys: the configuration, a configured profile, the environment, a web
//! identity token, the environment's profile, the container's host, or the instance role.

use std::collections::BTreeSet;

use super::profiles::Profile;
use super::settings::Settings;
use super::sts::Role;
use super::{Keys, metadata, process};
use crate::api::{Api, ApiError};
use crate::auth::environment::first_non_empty_string;

/// The AWS profile properties that name a source of credentials. A profile can have at most one of
/// them.
const SOURCE_PROPERTIES: [&str; 4] = [
    "source_profile",
    "credential_source",
    "web_identity_token_file",
    "credential_process",
];
/// The properties of credential sources that need an interactive login.
const INTERACTIVE_PROPERTIES: [&str; 5] = [
    "sso_session",
    "sso_start_url",
    "sso_account_id",
    "sso_role_name",
    "login_session",
];

pub(super) struct CredentialChain<'a> {
    pub(super) api: &'a Api,
    pub(super) settings: &'a Settings<'a>,
    pub(super) region: &'a str,
    pub(super) fips_sts: Option<bool>,
}

impl CredentialChain<'_> {
    /// Returns the AWS keys found by the credential chain or, if a role is configured, the keys
    /// from assuming that role with them.
    pub(super) async fn resolve_aws_access_keys(&self) -> Result<Keys, ApiError> {
        let keys = self.resolve_aws_keys_before_assuming_role().await?;
        let account = self.settings.account;
        if account.role_arn.is_empty() {
            return Ok(keys);
        }
        self.assume_role(
            &Role {
                arn: &account.role_arn,
                external_id: &account.external_id,
                ..Role::default()
            },
            keys,
        )
        .await
    }

    async fn resolve_aws_keys_before_assuming_role(&self) -> Result<Keys, ApiError> {
        let settings = self.settings;
        if let Some((id, secret)) = &settings.account.keys {
            return Ok(Keys::new(id.expose(), secret.expose(), ""));
        }
        if settings.account.profile.is_empty() {
            if let Some(keys) = self.keys_from_environment() {
                return Ok(keys);
            }
            let [file, arn, session_name] = [
                "AWS_WEB_IDENTITY_TOKEN_FILE",
                "AWS_ROLE_ARN",
                "AWS_ROLE_SESSION_NAME",
            ]
            .map(|name| settings.environment_variable(name));
            if !file.is_empty() {
                if arn.is_empty() {
                    return Err(ApiError::from_message(
                        "AWS_WEB_IDENTITY_TOKEN_FILE is set without AWS_ROLE_ARN",
                    ));
                }
                return self
                    .assume_role_with_web_identity(
                        &Role {
                            arn,
                            session_name,
                            ..Role::default()
                        },
                        file,
                    )
                    .await;
            }
        }

        match settings.selected_profile_name() {
            "" => self.fetch_container_or_instance_credentials().await,
            name => self.keys_from_profile(name).await,
        }
    }

    fn keys_from_environment(&self) -> Option<Keys> {
        let either = |names: [&str; 2]| {
            first_non_empty_string(names.map(|name| self.settings.environment_variable(name)))
        };
        let id = either(["AWS_ACCESS_KEY_ID", "AWS_ACCESS_KEY"]);
        let secret = either(["AWS_SECRET_ACCESS_KEY", "AWS_SECRET_KEY"]);
        if id.is_empty() != secret.is_empty() {
            tracing::warn!(
                "ignoring AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY: only one of them is set"
            );
        }
        let token = self.settings.environment_variable("AWS_SESSION_TOKEN");
        (!id.is_empty() && !secret.is_empty()).then(|| Keys::new(id, secret, token))
    }

    async fn fetch_container_or_instance_credentials(&self) -> Result<Keys, ApiError> {
        if let Some(keys) = metadata::fetch_container_credentials(self.api, self.settings).await? {
            return Ok(keys);
        }
        let keys = metadata::fetch_instance_role_credentials(self.api, self.settings).await;
        keys.map_err(|error| error.map_message(|text| format!("found no AWS credentials: {text}")))
    }

    /// Follows the `source_profile` links to an AWS profile with credentials, then assumes the
    /// roles of the visited profiles in reverse order.
    async fn keys_from_profile(&self, selected: &str) -> Result<Keys, ApiError> {
        let mut name = selected;
        let mut seen = BTreeSet::new();
        let mut roles = Vec::new();
        let mut keys = loop {
            let profile = self.settings.find_profile(name)?;
            let error =
                |reason: String| ApiError::from_message(format!("profile {name:?}: {reason}"));
            let is_source = !seen.is_empty();
            let static_keys = validate_aws_profile_and_read_static_keys(profile).map_err(error)?;
            if !seen.insert(name) {
                // A profile can name itself as `source_profile`; its static keys are then used to
                // assume its role.
                break static_keys.ok_or_else(|| error("source_profile forms a cycle".into()))?;
            }

            let role = Role {
                arn: profile.get("role_arn"),
                external_id: profile.get("external_id"),
                session_name: profile.get("role_session_name"),
                duration_seconds: profile.get("duration_seconds"),
            };
            if static_keys.is_none() && profile.has_nonempty_property("web_identity_token_file") {
                break self
                    .assume_role_with_web_identity(&role, profile.get("web_identity_token_file"))
                    .await?;
            }

            roles.extend(profile.has_nonempty_property("role_arn").then_some(role));
            match static_keys {
                Some(keys) if is_source || !profile.has_nonempty_property("source_profile") => {
                    break keys;
                }
                _ if profile.has_nonempty_property("source_profile") => {
                    name = profile.get("source_profile")
                }
                _ => {
                    break self
                        .fetch_profile_external_credentials(profile, is_source)
                        .await
                        .map_err(|e| e.map_message(|text| format!("profile {name:?}: {text}")))?;
                }
            }
        };

        for role in roles.iter().rev() {
            keys = self.assume_role(role, keys).await?;
        }
        Ok(keys)
    }

    /// Returns the keys of a profile that has neither static keys nor a source profile.
    async fn fetch_profile_external_credentials(
        &self,
        profile: &Profile,
        is_source: bool,
    ) -> Result<Keys, ApiError> {
        let missing =
            |what: &str| ApiError::from_message(format!("credential_source needs {what}"));
        match profile.get("credential_source") {
            "" => {}
            "Environment" => {
                return self
                    .keys_from_environment()
                    .ok_or_else(|| missing("AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"));
            }
            "EcsContainer" => {
                let keys = metadata::fetch_container_credentials(self.api, self.settings).await?;
                return keys
                    .ok_or_else(|| missing("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI or _FULL_URI"));
            }
            "Ec2InstanceMetadata" => {
                return metadata::fetch_instance_role_credentials(self.api, self.settings).await;
            }
            _ => {
                return Err(missing(
                    "the value EcsContainer, Ec2InstanceMetadata or Environment",
                ));
            }
        }

        if let Some(key) = INTERACTIVE_PROPERTIES
            .into_iter()
            .find(|key| profile.has_nonempty_property(key))
        {
            let hint = "use credential_process with `aws configure export-credentials`";
            return Err(ApiError::from_message(format!(
                "{key} is not supported; {hint}"
            )));
        }
        match profile.get("credential_process") {
            "" if is_source => Err(ApiError::from_message(
                "it is a source_profile without credentials",
            )),
            "" => self.fetch_container_or_instance_credentials().await,
            command => process::aws_keys_from_credential_process(command).await,
        }
    }
}

/// Validates a profile, and returns its static keys.
fn validate_aws_profile_and_read_static_keys(profile: &Profile) -> Result<Option<Keys>, String> {
    let sources: Vec<&str> = SOURCE_PROPERTIES
        .into_iter()
        .filter(|key| profile.has_nonempty_property(key))
        .collect();
    match sources[..] {
        [_, _, ..] => return Err(format!("only one of {} can be set", sources.join(" and "))),
        [key] if key != "credential_process" && !profile.has_nonempty_property("role_arn") => {
            return Err(format!("{key} requires role_arn"));
        }
        _ if profile.has_nonempty_property("role_arn")
            && profile.has_nonempty_property("mfa_serial") =>
        {
            return Err("mfa_serial is not supported".into());
        }
        _ => {}
    }

    match (
        profile.get("aws_access_key_id"),
        profile.get("aws_secret_access_key"),
    ) {
        ("", "") => Ok(None),
        ("", _) | (_, "") => {
            Err("aws_access_key_id and aws_secret_access_key must be set together".into())
        }
        (id, secret) => Ok(Some(Keys::new(
            id,
            secret,
            profile.get("aws_session_token"),
        ))),
    }
}
