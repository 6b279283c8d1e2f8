//! Discovery in clouds whose credentials also come from the environment: Amazon, Azure, Google,
//! OpenStack.

use discovery::aws::ec2::Ec2;
use discovery::aws::lightsail::Lightsail;
use discovery::azure::{Azure, Method};
use discovery::gce::Gce;
use discovery::openstack::{Identity, OpenStack, Role};
use discovery::{Discovery, Kind, Refreshed};
use http_client::HttpConfig;
use http_client::auth::aws::Account;
use http_client::auth::azure::Cloud;

use super::{
    duration_from_ms, read_polled_sd_configs, read_polled_sd_configs_without_http, read_port,
    read_required_text, read_sd_filters, read_sd_role,
};
use crate::http;
use crate::section::Section;

/// Reads the discovery configurations of Amazon, Azure, Google and OpenStack.
pub(super) fn read_cloud_sd(section: &mut Section<'_>, sources: &mut Vec<Discovery>) {
    read_polled_sd_configs(section, sources, ("ec2", 60_000), |item, _| {
        read_ec2_sd(item)
    });
    read_polled_sd_configs(section, sources, ("lightsail", 60_000), |item, _| {
        read_lightsail_sd(item)
    });
    read_polled_sd_configs(section, sources, ("aws", 60_000), |item, _| {
        read_aws_sd(item)
    });
    read_polled_sd_configs(section, sources, ("azure", 300_000), |item, _| {
        read_azure_sd(item)
    });
    read_polled_sd_configs_without_http(section, sources, ("gce", 60_000), read_gce_sd);
    read_openstack_sd(section, sources);
}

fn read_aws_account(item: &mut Section<'_>) -> Account {
    let mut account = Account::new(item.reader.env);
    account.region = item.read_text("region").unwrap_or_default();
    account.endpoint = item.read_text("endpoint").unwrap_or_default();

    let access_key = item.read_secret("access_key");
    let secret_key = item.read_secret("secret_key");
    account.keys = access_key.zip(secret_key);
    if account.keys.is_none() {
        // As in Prometheus, `access_key` and `secret_key` have an effect only together.
        item.record_key_without_effect("access_key");
        item.record_key_without_effect("secret_key");
    }

    account.profile = item.read_text("profile").unwrap_or_default();
    account.role_arn = item.read_text("role_arn").unwrap_or_default();
    account.external_id = item.read_text("external_id").unwrap_or_default();
    if account.role_arn.is_empty() {
        item.record_key_without_effect("external_id");
    }
    mark_client_auth_as_ignored(item);
    account
}

/// Marks the HTTP client's authentication keys inactive, because the cloud's own credentials occupy
/// the `Authorization` header.
fn mark_client_auth_as_ignored(item: &Section<'_>) {
    http::AUTH_KEYS
        .iter()
        .for_each(|key| item.record_key_without_effect(key));
}

fn read_ec2_sd(item: &mut Section<'_>) -> Option<Kind> {
    let filters = read_sd_filters(item);
    if filters.iter().any(|filter| filter.values.is_empty()) {
        item.report_validation_error(
            "filters",
            "EC2 SD configuration filter values cannot be empty",
        );
    }
    Some(Kind::Ec2(Ec2 {
        account: read_aws_account(item),
        port: read_port(item, 80),
        filters,
    }))
}

fn read_lightsail_sd(item: &mut Section<'_>) -> Option<Kind> {
    Some(Kind::Lightsail(Lightsail {
        account: read_aws_account(item),
        port: read_port(item, 80),
    }))
}

/// Reads an item of `aws_sd_configs`, whose `role` selects the AWS service.
fn read_aws_sd(item: &mut Section<'_>) -> Option<Kind> {
    let position = item.value_position("role");
    let unsupported_roles = ["ecs", "elasticache", "msk", "rds"];
    let roles: Vec<(&str, &str)> = ["ec2", "lightsail"]
        .into_iter()
        .chain(unsupported_roles)
        .map(|name| (name, name))
        .collect();
    let kind = match read_sd_role(item, &roles, None)? {
        "ec2" => return read_ec2_sd(item),
        "lightsail" => return read_lightsail_sd(item),
        other => other,
    };

    // The keys of an unsupported role are still read, so that they are not reported as unknown.
    read_aws_account(item);
    read_port(item, 80);
    item.read_unvalidated_value("filters");
    item.read_unvalidated_value("clusters");

    let message = format!(
        "{}: role {kind} is not supported: it discovers no targets",
        item.path
    );
    item.reader.report_unsupported(position, &message);
    item.reader.record_key_without_effect(message);
    None
}

fn read_azure_sd(item: &mut Section<'_>) -> Option<Kind> {
    let name = item.read_text_or("environment", "AzurePublicCloud");
    let cloud = Cloud::from_name(&name);
    if cloud.is_none() {
        item.report_validation_error(
            "environment",
            format!("there is no cloud configuration matching the name {name:?}"),
        );
    }

    let method = item.read_text_or("authentication_method", "OAuth");
    let method = match method.as_str() {
        "OAuth" => Method::OAuth,
        "ManagedIdentity" => Method::ManagedIdentity,
        "SDK" => Method::Sdk,
        "WorkloadIdentity" => Method::WorkloadIdentity,
        other => {
            let supported = "\"OAuth\", \"ManagedIdentity\", \"SDK\" or \"WorkloadIdentity\"";
            let message =
                format!("unknown authentication_type {other:?}. Supported types are {supported}");
            item.report_validation_error("authentication_method", message);
            Method::OAuth
        }
    };

    if method == Method::OAuth {
        for key in ["tenant_id", "client_id", "client_secret"] {
            if !item.has_value(key) {
                item.report_validation_error(
                    key,
                    format!("azure SD configuration requires a {key}"),
                );
            }
        }
    } else {
        item.record_key_without_effect("client_secret");
    }
    mark_client_auth_as_ignored(item);

    Some(Kind::Azure(Azure {
        cloud: cloud?,
        subscription_id: read_required_text(
            item,
            "subscription_id",
            "azure SD configuration requires a subscription_id",
        ),
        tenant_id: item.read_text("tenant_id").unwrap_or_default(),
        client_id: item.read_text("client_id").unwrap_or_default(),
        client_secret: item.read_secret("client_secret").unwrap_or_default(),
        method,
        resource_group: item.read_text("resource_group").unwrap_or_default(),
        port: read_port(item, 80),
        environment: http_client::auth::azure::read_azure_environment_variables(item.reader.env),
    }))
}

fn read_gce_sd(item: &mut Section<'_>) -> Option<Kind> {
    let project = read_required_text(item, "project", "GCE SD configuration requires a project");
    let zone = read_required_text(item, "zone", "GCE SD configuration requires a zone");
    let mut gce = Gce::new(project, zone, item.reader.env);
    gce.filter = item.read_text("filter").unwrap_or_default();
    gce.port = read_port(item, 80);
    gce.tag_separator = item.read_text_or("tag_separator", ",");
    Some(Kind::Gce(gce))
}

fn read_openstack_sd(section: &mut Section<'_>, sources: &mut Vec<Discovery>) {
    section.read_subsections(
        "openstack_sd_configs",
        "empty or null section in openstack_sd_configs",
        |mut item| {
            let http = HttpConfig {
                tls: http::read_tls_config(&mut item),
                ..HttpConfig::default()
            };
            let refresh = duration_from_ms(item.read_duration_or("refresh_interval", 60_000));
            let identity = read_openstack_identity(&mut item);
            let roles = [
                ("instance", Role::Instance),
                ("hypervisor", Role::Hypervisor),
                ("loadbalancer", Role::LoadBalancer),
            ];
            let role = read_sd_role(&mut item, &roles, None);
            let region = read_required_text(
                &mut item,
                "region",
                "openstack SD configuration requires a region",
            );

            let availability = item.read_text_or("availability", "public");
            if !["public", "internal", "admin"].contains(&availability.as_str()) {
                let message = format!(
                    "unknown availability {availability}, must be one of admin, internal or public"
                );
                item.report_validation_error("availability", message);
            }

            let port = read_port(&mut item, 80);
            let all_tenants = item.read_bool_or_false("all_tenants");
            if let Some(role) = role {
                let openstack = OpenStack {
                    identity,
                    role,
                    region,
                    port,
                    all_tenants,
                    availability,
                };
                let kind = Kind::OpenStack(openstack);
                sources.push(Discovery::Refreshed(Box::new(Refreshed {
                    kind,
                    refresh,
                    http,
                })));
            }
            item.into_effective_config()
        },
    );
}

/// Reads the OpenStack credentials. Without `identity_endpoint`, they come from the environment
/// variables of OpenStack's own client.
fn read_openstack_identity(item: &mut Section<'_>) -> Identity {
    let mut text = |key: &str| item.read_text(key).unwrap_or_default();
    let mut identity = Identity {
        endpoint: text("identity_endpoint"),
        username: text("username"),
        userid: text("userid"),
        project_name: text("project_name"),
        project_id: text("project_id"),
        domain_name: text("domain_name"),
        domain_id: text("domain_id"),
        application_credential_name: text("application_credential_name"),
        application_credential_id: text("application_credential_id"),
        ..Identity::default()
    };
    identity.password = item.read_secret("password").unwrap_or_default();
    identity.application_credential_secret = item
        .read_secret("application_credential_secret")
        .unwrap_or_default();

    if identity.endpoint.is_empty() {
        let is_identity = |key: &str| {
            ["user", "password", "project_", "domain_", "application_"]
                .iter()
                .any(|p| key.starts_with(p))
        };
        item.keys_matching(is_identity)
            .into_iter()
            .for_each(|key| item.record_key_without_effect(key));

        let env = |name: &str| (item.reader.env)(name).unwrap_or_default();
        let first_set = |names: [&str; 2]| {
            names
                .into_iter()
                .map(env)
                .find(|value| !value.is_empty())
                .unwrap_or_default()
        };
        identity = Identity {
            endpoint: env("OS_AUTH_URL"),
            username: env("OS_USERNAME"),
            userid: env("OS_USERID"),
            password: http_client::Secret::new(env("OS_PASSWORD")),
            project_name: first_set(["OS_PROJECT_NAME", "OS_TENANT_NAME"]),
            project_id: first_set(["OS_PROJECT_ID", "OS_TENANT_ID"]),
            domain_name: first_set(["OS_DOMAIN_NAME", "OS_USER_DOMAIN_NAME"]),
            domain_id: first_set(["OS_DOMAIN_ID", "OS_USER_DOMAIN_ID"]),
            application_credential_name: env("OS_APPLICATION_CREDENTIAL_NAME"),
            application_credential_id: env("OS_APPLICATION_CREDENTIAL_ID"),
            application_credential_secret: http_client::Secret::new(env(
                "OS_APPLICATION_CREDENTIAL_SECRET",
            )),
        };

        if identity.endpoint.is_empty() {
            let message = "identity_endpoint is missing, and OS_AUTH_URL is not set";
            item.report_validation_error("identity_endpoint", message);
        }
    }
    identity
}
