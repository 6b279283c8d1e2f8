//! Settings that come from the configuration, the environment or the selected profile, in this
//! order.

use std::collections::BTreeMap;

use super::Account;
use super::profiles::{self, Profile};
use crate::api::ApiError;
use crate::auth::environment::first_non_empty_string;

/// The region prefix, domain and dual-stack domain of each AWS partition other than the standard
/// one.
const PARTITIONS: [(&str, &str, &str); 6] = [
    ("cn-", "amazonaws.com.cn", "api.amazonwebservices.com.cn"),
    ("eusc-", "amazonaws.eu", "api.amazonwebservices.eu"),
    ("us-iso-", "c2s.ic.gov", "api.aws.ic.gov"),
    ("us-isob-", "sc2s.sgov.gov", "api.aws.scloud"),
    ("us-isof-", "csp.hci.ic.gov", "api.aws.hci.ic.gov"),
    ("eu-isoe-", "cloud.adc-e.uk", "api.cloud-aws.adc-e.uk"),
];

pub(super) struct Settings<'a> {
    pub(super) account: &'a Account,
    profiles: BTreeMap<String, Profile>,
}

impl<'a> Settings<'a> {
    /// Reads the AWS config and credentials files. Fails if they lack the configured profile.
    pub(super) async fn load(account: &'a Account) -> Result<Self, ApiError> {
        let settings = Self {
            account,
            profiles: profiles::load_profiles(&account.environment).await,
        };
        if !account.profile.is_empty() {
            settings.find_profile(&account.profile)?;
        }
        Ok(settings)
    }

    pub(super) fn environment_variable(&self, name: &str) -> &str {
        self.account.environment.get(name)
    }

    pub(super) fn find_profile(&self, name: &str) -> Result<&Profile, ApiError> {
        let missing = || {
            ApiError::from_message(format!(
                "profile {name:?} is not in the AWS config or credentials file"
            ))
        };
        self.profiles.get(name).ok_or_else(missing)
    }

    /// Returns the name of the selected profile, or an empty string if none is selected and there
    /// is no default one.
    pub(super) fn selected_profile_name(&self) -> &str {
        let default = if self.profiles.contains_key("default") {
            "default"
        } else {
            ""
        };
        first_non_empty_string([
            &self.account.profile,
            self.environment_variable("AWS_PROFILE"),
            self.environment_variable("AWS_DEFAULT_PROFILE"),
            default,
        ])
    }

    fn aws_config_section_value(&self, section: &str, key: &str) -> &str {
        self.profiles
            .get(section)
            .map_or("", |profile| profile.get(key))
    }

    /// Returns the variable `AWS_<KEY>`, or else the property `key` of the selected profile.
    pub(super) fn env_variable_or_profile_property(&self, key: &str) -> &str {
        let variable = self.environment_variable(&format!("AWS_{}", key.to_ascii_uppercase()));
        first_non_empty_string([
            variable,
            self.aws_config_section_value(self.selected_profile_name(), key),
        ])
    }

    pub(super) fn is_enabled(&self, key: &str) -> bool {
        self.env_variable_or_profile_property(key)
            .eq_ignore_ascii_case("true")
    }

    /// Returns the region, or an empty string if none is set.
    pub(super) fn region(&self) -> &str {
        let variables = first_non_empty_string([
            self.environment_variable("AWS_REGION"),
            self.environment_variable("AWS_DEFAULT_REGION"),
        ]);
        first_non_empty_string([
            &self.account.region,
            variables,
            self.env_variable_or_profile_property("region"),
        ])
    }

    /// Returns the URL of `service`, without a trailing slash. `fips` overrides the setting
    /// `use_fips_endpoint`.
    pub(super) fn service_endpoint(
        &self,
        service: &str,
        region: &str,
        fips: Option<bool>,
    ) -> String {
        let services = format!(
            "services {}",
            self.env_variable_or_profile_property("services")
        );
        let configured = first_non_empty_string([
            self.environment_variable(&format!(
                "AWS_ENDPOINT_URL_{}",
                service.to_ascii_uppercase()
            )),
            self.environment_variable("AWS_ENDPOINT_URL"),
            self.aws_config_section_value(&services, &format!("{service}.endpoint_url")),
            self.env_variable_or_profile_property("endpoint_url"),
        ]);
        if !configured.is_empty() && !self.is_enabled("ignore_configured_endpoint_urls") {
            return configured.trim_end_matches('/').to_owned();
        }

        let partition = PARTITIONS
            .into_iter()
            .find(|(prefix, ..)| region.starts_with(prefix));
        let (_, domain, dual_domain) = partition.unwrap_or(("", "amazonaws.com", "api.aws"));
        let is_dual = self.is_enabled("use_dualstack_endpoint");
        let wants_fips = fips.unwrap_or_else(|| self.is_enabled("use_fips_endpoint"));
        // S3's dual-stack endpoints are in the standard domain of the partition, not in its
        // dual-stack domain.
        if service == "s3" {
            let suffix = if wants_fips { "-fips" } else { "" };
            let stack = if is_dual { ".dualstack" } else { "" };
            return format!("https://s3{suffix}{stack}.{region}.{domain}");
        }

        // GovCloud's standard endpoints are its FIPS endpoints.
        let is_fips = wants_fips && (is_dual || !region.starts_with("us-gov-"));
        let suffix = if is_fips { "-fips" } else { "" };
        let domain = if is_dual { dual_domain } else { domain };
        format!("https://{service}{suffix}.{region}.{domain}")
    }
}
