//! Discovery in clouds whose credentials also come from the environment: Amazon, Azure, Google, OpenStack.

use discovery::aws::ec2::Ec2;
use discovery::aws::lightsail::Lightsail;
use discovery::azure::{Azure, Method};
use discovery::gce::Gce;
use discovery::openstack::{Identity, OpenStack, Role};
use discovery::{Discovery, Kind, Refreshed};
use http_client::HttpConfig;
use http_client::auth::aws::Account;
use http_client::auth::azure::Cloud;

use super::{filters, ms, needed, port, refreshed, refreshed_without_client, role};
use crate::http;
use crate::section::Section;

/// Reads the items of these kinds.
pub(super) fn clouds(section: &mut Section<'_>, found: &mut Vec<Discovery>) {
    refreshed(section, found, ("ec2", 60_000), |item, _| ec2(item));
    refreshed(section, found, ("lightsail", 60_000), |item, _| lightsail(item));
    refreshed(section, found, ("aws", 60_000), |item, _| aws(item));
    refreshed(section, found, ("azure", 300_000), |item, _| azure(item));
    refreshed_without_client(section, found, ("gce", 60_000), gce);
    openstack(section, found);
}

fn account(item: &mut Section<'_>) -> Account {
    let mut account = Account::new(item.reader.env);
    account.region = item.text("region").unwrap_or_default();
    account.endpoint = item.text("endpoint").unwrap_or_default();
    let (id, secret) = (item.secret("access_key"), item.secret("secret_key"));
    account.keys = id.zip(secret);
    if account.keys.is_none() {
        // As in Prometheus, one without the other has no effect.
        item.not_active("access_key");
        item.not_active("secret_key");
    }
    account.profile = item.text("profile").unwrap_or_default();
    account.role_arn = item.text("role_arn").unwrap_or_default();
    account.external_id = item.text("external_id").unwrap_or_default();
    if account.role_arn.is_empty() {
        item.not_active("external_id");
    }
    no_client_credentials(item);
    account
}

/// The cloud's own credentials occupy the `Authorization` header.
fn no_client_credentials(item: &Section<'_>) {
    http::WAYS.iter().for_each(|key| item.not_active(key));
}

fn ec2(item: &mut Section<'_>) -> Option<Kind> {
    let filters = filters(item);
    if filters.iter().any(|filter| filter.values.is_empty()) {
        item.problem("filters", "EC2 SD configuration filter values cannot be empty");
    }
    Some(Kind::Ec2(Ec2 { account: account(item), port: port(item, 80), filters }))
}

fn lightsail(item: &mut Section<'_>) -> Option<Kind> {
    Some(Kind::Lightsail(Lightsail { account: account(item), port: port(item, 80) }))
}

/// One key for all of Amazon's services, of which a role says which.
fn aws(item: &mut Section<'_>) -> Option<Kind> {
    let at = item.place("role");
    let others = ["ecs", "elasticache", "msk", "rds"];
    let roles: Vec<(&str, &str)> =
        ["ec2", "lightsail"].into_iter().chain(others).map(|name| (name, name)).collect();
    let kind = match role(item, &roles, None)? {
        "ec2" => return ec2(item),
        "lightsail" => return lightsail(item),
        other => other,
    };
    // Its keys are known all the same.
    account(item);
    port(item, 80);
    item.opaque("filters");
    item.opaque("clusters");
    let message = format!("{}: role {kind} is not supported: it discovers no targets", item.path);
    item.reader.unsupported(at, &message);
    item.reader.not_active(message);
    None
}

fn azure(item: &mut Section<'_>) -> Option<Kind> {
    let name = item.text_or("environment", "AzurePublicCloud");
    let cloud = Cloud::named(&name);
    if cloud.is_none() {
        item.problem("environment", format!("there is no cloud configuration matching the name {name:?}"));
    }
    let method = item.text_or("authentication_method", "OAuth");
    let method = match method.as_str() {
        "OAuth" => Method::OAuth,
        "ManagedIdentity" => Method::ManagedIdentity,
        "SDK" => Method::Sdk,
        "WorkloadIdentity" => Method::WorkloadIdentity,
        other => {
            let known = "\"OAuth\", \"ManagedIdentity\", \"SDK\" or \"WorkloadIdentity\"";
            let message = format!("unknown authentication_type {other:?}. Supported types are {known}");
            item.problem("authentication_method", message);
            Method::OAuth
        }
    };
    if method == Method::OAuth {
        for key in ["tenant_id", "client_id", "client_secret"] {
            if !item.has(key) {
                item.problem(key, format!("azure SD configuration requires a {key}"));
            }
        }
    } else {
        item.not_active("client_secret");
    }
    no_client_credentials(item);
    Some(Kind::Azure(Azure {
        cloud: cloud?,
        subscription_id: needed(item, "subscription_id", "azure SD configuration requires a subscription_id"),
        tenant_id: item.text("tenant_id").unwrap_or_default(),
        client_id: item.text("client_id").unwrap_or_default(),
        client_secret: item.secret("client_secret").unwrap_or_default(),
        method,
        resource_group: item.text("resource_group").unwrap_or_default(),
        port: port(item, 80),
        environment: http_client::auth::azure::environment(item.reader.env),
    }))
}

fn gce(item: &mut Section<'_>) -> Option<Kind> {
    let project = needed(item, "project", "GCE SD configuration requires a project");
    let zone = needed(item, "zone", "GCE SD configuration requires a zone");
    let mut gce = Gce::new(project, zone, item.reader.env);
    gce.filter = item.text("filter").unwrap_or_default();
    gce.port = port(item, 80);
    gce.tag_separator = item.text_or("tag_separator", ",");
    Some(Kind::Gce(gce))
}

fn openstack(section: &mut Section<'_>, found: &mut Vec<Discovery>) {
    section.sections("openstack_sd_configs", "empty or null section in openstack_sd_configs", |mut item| {
        let http = HttpConfig { tls: http::tls(&mut item), ..HttpConfig::default() };
        let refresh = ms(item.duration_or("refresh_interval", 60_000));
        let identity = identity(&mut item);
        let roles = [
            ("instance", Role::Instance),
            ("hypervisor", Role::Hypervisor),
            ("loadbalancer", Role::LoadBalancer),
        ];
        let role = role(&mut item, &roles, None);
        let region = needed(&mut item, "region", "openstack SD configuration requires a region");
        let availability = item.text_or("availability", "public");
        if !["public", "internal", "admin"].contains(&availability.as_str()) {
            let message =
                format!("unknown availability {availability}, must be one of admin, internal or public");
            item.problem("availability", message);
        }
        let (port, all_tenants) = (port(&mut item, 80), item.flag("all_tenants"));
        if let Some(role) = role {
            let openstack = OpenStack { identity, role, region, port, all_tenants, availability };
            let kind = Kind::OpenStack(openstack);
            found.push(Discovery::Refreshed(Box::new(Refreshed { kind, refresh, http })));
        }
        item.finish()
    });
}

/// Who asks. Without an endpoint the environment says it, in the variables of OpenStack's own client.
fn identity(item: &mut Section<'_>) -> Identity {
    let mut text = |key: &str| item.text(key).unwrap_or_default();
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
    identity.password = item.secret("password").unwrap_or_default();
    identity.application_credential_secret = item.secret("application_credential_secret").unwrap_or_default();
    if identity.endpoint.is_empty() {
        let is_identity = |key: &str| {
            ["user", "password", "project_", "domain_", "application_"].iter().any(|p| key.starts_with(p))
        };
        item.keys(is_identity).into_iter().for_each(|key| item.not_active(key));
        let env = |name: &str| (item.reader.env)(name).unwrap_or_default();
        let either =
            |names: [&str; 2]| names.into_iter().map(env).find(|value| !value.is_empty()).unwrap_or_default();
        identity = Identity {
            endpoint: env("OS_AUTH_URL"),
            username: env("OS_USERNAME"),
            userid: env("OS_USERID"),
            password: http_client::Secret::new(env("OS_PASSWORD")),
            project_name: either(["OS_PROJECT_NAME", "OS_TENANT_NAME"]),
            project_id: either(["OS_PROJECT_ID", "OS_TENANT_ID"]),
            domain_name: either(["OS_DOMAIN_NAME", "OS_USER_DOMAIN_NAME"]),
            domain_id: either(["OS_DOMAIN_ID", "OS_USER_DOMAIN_ID"]),
            application_credential_name: env("OS_APPLICATION_CREDENTIAL_NAME"),
            application_credential_id: env("OS_APPLICATION_CREDENTIAL_ID"),
            application_credential_secret: http_client::Secret::new(env("OS_APPLICATION_CREDENTIAL_SECRET")),
        };
        if identity.endpoint.is_empty() {
            let message = "identity_endpoint is missing, and OS_AUTH_URL is not set";
            item.problem("identity_endpoint", message);
        }
    }
    identity
}
