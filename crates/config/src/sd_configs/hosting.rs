//! Discovery at hosting providers.

use discovery::hosting::digitalocean::{self, DigitalOcean};
use discovery::hosting::hetzner::{self, Hetzner};
use discovery::hosting::ionos::{self, Ionos};
use discovery::hosting::linode::{self, Linode};
use discovery::hosting::ovhcloud::{self, OvhCloud};
use discovery::hosting::scaleway::{self, Scaleway};
use discovery::hosting::vultr::{self, Vultr};
use discovery::{Discovery, Kind};
use http_client::{HttpConfig, Source};

use super::{needed, needed_secret, port, refreshed, refreshed_without_client, role};
use crate::section::Section;

/// Reads the items of these kinds.
pub(super) fn hosting(section: &mut Section<'_>, found: &mut Vec<Discovery>) {
    refreshed(section, found, ("digitalocean", 60_000), |item, _| {
        use digitalocean::Role::{Databases, Droplets};
        let role = role(item, &[("droplets", Droplets), ("databases", Databases)], Some("droplets"));
        let server = digitalocean::SERVER.to_owned();
        Some(Kind::DigitalOcean(DigitalOcean { server, port: port(item, 80), role: role? }))
    });
    refreshed(section, found, ("hetzner", 60_000), |item, _| {
        use hetzner::Role::{Cloud, Robot};
        let role = role(item, &[("robot", Robot), ("hcloud", Cloud)], None);
        let label_selector = item.text("label_selector").unwrap_or_default();
        let (port, role) = (port(item, 80), role?);
        Some(Kind::Hetzner(Hetzner { server: role.server().to_owned(), role, port, label_selector }))
    });
    refreshed(section, found, ("ionos", 60_000), |item, _| {
        let datacenter_id = needed(item, "datacenter_id", "datacenter id can't be empty");
        Some(Kind::Ionos(Ionos { server: ionos::SERVER.to_owned(), datacenter_id, port: port(item, 80) }))
    });
    refreshed(section, found, ("linode", 60_000), |item, _| {
        Some(Kind::Linode(Linode {
            server: linode::SERVER.to_owned(),
            region: item.text("region").unwrap_or_default(),
            port: port(item, 80),
            tag_separator: item.text_or("tag_separator", ","),
        }))
    });
    refreshed_without_client(section, found, ("ovhcloud", 60_000), ovhcloud);
    refreshed(section, found, ("scaleway", 60_000), scaleway);
    refreshed(section, found, ("vultr", 60_000), |item, _| {
        Some(Kind::Vultr(Vultr { server: vultr::SERVER.to_owned(), port: port(item, 80) }))
    });
}

fn ovhcloud(item: &mut Section<'_>) -> Option<Kind> {
    use ovhcloud::Service::{DedicatedServer, Vps};
    let endpoint = item.text_or("endpoint", "ovh-eu");
    let server = ovhcloud::server(&endpoint);
    if server.is_none() {
        item.problem("endpoint", format!("unknown endpoint {endpoint:?}"));
    }
    let application_key = needed_secret(item, "application_key", "application key can not be empty");
    let application_secret = needed_secret(item, "application_secret", "application secret can not be empty");
    let consumer_key = needed_secret(item, "consumer_key", "consumer key can not be empty");
    let service = match item.text("service").as_deref() {
        Some("vps") => Vps,
        Some("dedicated_server") => DedicatedServer,
        other => {
            let message =
                format!("unknown service: {} (one of: vps, dedicated_server)", other.unwrap_or_default());
            item.problem("service", message);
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

fn scaleway(item: &mut Section<'_>, http: &mut HttpConfig) -> Option<Kind> {
    use scaleway::Role::{Baremetal, Instance};
    let role = role(item, &[("instance", Instance), ("baremetal", Baremetal)], None);
    needed(item, "project_id", "project_id is mandatory");
    needed_secret(item, "access_key", "access_key is mandatory");
    let (secret, file) = (item.secret("secret_key"), item.file("secret_key_file", "scaleway secret key"));
    let secret = match (secret, file) {
        (Some(_), Some(_)) => {
            item.problem("secret_key_file", "at most one of secret_key & secret_key_file must be configured");
            return None;
        }
        (Some(secret), None) => Source::Inline(secret),
        (None, Some(file)) => Source::File(file),
        (None, None) => {
            item.problem("secret_key", "one of secret_key & secret_key_file must be configured");
            return None;
        }
    };
    http.headers.insert("X-Auth-Token".into(), vec![secret]);
    let scaleway = Scaleway {
        server: item.text_or("api_url", scaleway::SERVER).trim_end_matches('/').to_owned(),
        zone: item.text_or("zone", "fr-par-1"),
        name_filter: item.text("name_filter").unwrap_or_default(),
        tags_filter: item.texts("tags_filter"),
        port: port(item, 80),
        role: role?,
    };
    Some(Kind::Scaleway(scaleway))
}
