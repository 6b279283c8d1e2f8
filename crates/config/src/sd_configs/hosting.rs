//! Reads the service discovery configurations of hosting providers: DigitalOcean, Hetzner, IONOS,
//! Linode, OVHcloud, Scaleway and Vultr.

use discovery::hosting::digitalocean::{self, DigitalOcean};
use discovery::hosting::hetzner::{self, Hetzner};
use discovery::hosting::ionos::{self, Ionos};
use discovery::hosting::linode::{self, Linode};
use discovery::hosting::ovhcloud::{self, OvhCloud};
use discovery::hosting::scaleway::{self, Scaleway};
use discovery::hosting::vultr::{self, Vultr};
use discovery::{Discovery, Kind};
use http_client::{HttpConfig, Source};

use super::{
    read_polled_sd_configs, read_polled_sd_configs_without_http, read_port, read_required_secret,
    read_required_text, read_sd_role,
};
use crate::section::Section;

/// Reads the discovery configurations of all hosting providers.
pub(super) fn read_hosting_sd(section: &mut Section<'_>, sources: &mut Vec<Discovery>) {
    read_polled_sd_configs(section, sources, ("digitalocean", 60_000), |item, _| {
        use digitalocean::Role::{Databases, Droplets};
        let role = read_sd_role(
            item,
            &[("droplets", Droplets), ("databases", Databases)],
            Some("droplets"),
        );
        let server = digitalocean::SERVER.to_owned();
        Some(Kind::DigitalOcean(DigitalOcean {
            server,
            port: read_port(item, 80),
            role: role?,
        }))
    });
    read_polled_sd_configs(section, sources, ("hetzner", 60_000), |item, _| {
        use hetzner::Role::{Cloud, Robot};
        let role = read_sd_role(item, &[("robot", Robot), ("hcloud", Cloud)], None);
        let label_selector = item.read_text("label_selector").unwrap_or_default();
        let port = read_port(item, 80);
        let role = role?;
        Some(Kind::Hetzner(Hetzner {
            server: role.api_url().to_owned(),
            role,
            port,
            label_selector,
        }))
    });
    read_polled_sd_configs(section, sources, ("ionos", 60_000), |item, _| {
        let datacenter_id =
            read_required_text(item, "datacenter_id", "datacenter id can't be empty");
        Some(Kind::Ionos(Ionos {
            server: ionos::SERVER.to_owned(),
            datacenter_id,
            port: read_port(item, 80),
        }))
    });
    read_polled_sd_configs(section, sources, ("linode", 60_000), |item, _| {
        Some(Kind::Linode(Linode {
            server: linode_api_url((item.reader.env)("LINODE_URL").as_deref()),
            region: item.read_text("region").unwrap_or_default(),
            port: read_port(item, 80),
            tag_separator: item.read_text_or("tag_separator", ","),
        }))
    });
    read_polled_sd_configs_without_http(section, sources, ("ovhcloud", 60_000), read_ovhcloud_sd);
    read_polled_sd_configs(section, sources, ("scaleway", 60_000), read_scaleway_sd);
    read_polled_sd_configs(section, sources, ("vultr", 60_000), |item, _| {
        Some(Kind::Vultr(Vultr {
            server: vultr::SERVER.to_owned(),
            port: read_port(item, 80),
        }))
    });
}

/// Returns the URL of Linode's API. Its SDK takes a URL or a host from `LINODE_URL`.
fn linode_api_url(variable: Option<&str>) -> String {
    match variable.unwrap_or_default().trim_end_matches('/') {
        "" => linode::SERVER.to_owned(),
        url if url.contains("://") => url.to_owned(),
        host => format!("https://{host}"),
    }
}

fn read_ovhcloud_sd(item: &mut Section<'_>) -> Option<Kind> {
    use ovhcloud::Service::{DedicatedServer, Vps};
    let endpoint = item.read_text_or("endpoint", "ovh-eu");
    let server = ovhcloud::resolve_endpoint(&endpoint);
    if server.is_none() {
        item.report_validation_error("endpoint", format!("unknown endpoint {endpoint:?}"));
    }

    let application_key =
        read_required_secret(item, "application_key", "application key can not be empty");
    let application_secret = read_required_secret(
        item,
        "application_secret",
        "application secret can not be empty",
    );
    let consumer_key = read_required_secret(item, "consumer_key", "consumer key can not be empty");

    let service = match item.read_text("service").as_deref() {
        Some("vps") => Vps,
        Some("dedicated_server") => DedicatedServer,
        other => {
            let message = format!(
                "unknown service: {} (one of: vps, dedicated_server)",
                other.unwrap_or_default()
            );
            item.report_validation_error("service", message);
            return None;
        }
    };

    Some(Kind::OvhCloud(OvhCloud {
        server: server?,
        service,
        application_key,
        application_secret,
        consumer_key,
    }))
}

fn read_scaleway_sd(item: &mut Section<'_>, http: &mut HttpConfig) -> Option<Kind> {
    use scaleway::Role::{Baremetal, Instance};
    let role = read_sd_role(
        item,
        &[("instance", Instance), ("baremetal", Baremetal)],
        None,
    );
    read_required_text(item, "project_id", "project_id is mandatory");
    read_required_secret(item, "access_key", "access_key is mandatory");

    let secret = item.read_secret("secret_key");
    let file = item.read_file_path("secret_key_file", "scaleway secret key");
    let secret = match (secret, file) {
        (Some(_), Some(_)) => {
            item.report_validation_error(
                "secret_key_file",
                "at most one of secret_key & secret_key_file must be configured",
            );
            return None;
        }
        (Some(secret), None) => Source::Inline(secret),
        (None, Some(file)) => Source::File(file),
        (None, None) => {
            item.report_validation_error(
                "secret_key",
                "one of secret_key & secret_key_file must be configured",
            );
            return None;
        }
    };
    http.headers.insert("X-Auth-Token".into(), vec![secret]);

    let scaleway = Scaleway {
        server: item
            .read_text_or("api_url", scaleway::SERVER)
            .trim_end_matches('/')
            .to_owned(),
        zone: item.read_text_or("zone", "fr-par-1"),
        name_filter: item.read_text("name_filter").unwrap_or_default(),
        tags_filter: item.read_text_list("tags_filter"),
        port: read_port(item, 80),
        role: role?,
    };
    Some(Kind::Scaleway(scaleway))
}
