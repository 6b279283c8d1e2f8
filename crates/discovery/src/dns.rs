//! DNS discovery (`dns_sd_configs`): SRV records, or address records combined with a configured
//! port.
//!
//! Source: upstream `discovery/dns/dns.go`. A name whose lookup fails keeps its targets; a name
//! that does not exist has no targets.

mod message;
mod resolver;

use std::path::Path;

use hickory_proto::rr::{Name, RData};
use http_client::api::ApiError;

use crate::config::TargetGroup;
use crate::lookups::{ItemKind, Lookups};
use crate::meta_labels::{MetaLabels, join_host_port};
pub use message::RecordType;
use resolver::Resolver;

const NAME: ItemKind = ItemKind {
    name: "name",
    label: "__meta_dns_name",
};

/// The system file that lists the name servers.
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The settings of one `dns_sd_configs` entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dns {
    /// The domain names to look up.
    pub names: Vec<String>,
    /// The record type to query.
    pub kind: RecordType,
    /// The port to scrape on each target, except for SRV records, which include a port.
    pub port: u16,
}

impl Dns {
    pub(crate) async fn fetch_targets(
        &self,
        lookups: &Lookups<'_>,
    ) -> Result<Vec<TargetGroup>, ApiError> {
        // Read `resolv.conf` at each refresh, because it changes with the network.
        let resolver = Resolver::from_file(Path::new(RESOLV_CONF)).await?;
        Ok(self.resolve_dns_names_to_targets(&resolver, lookups).await)
    }

    async fn resolve_dns_names_to_targets(
        &self,
        resolver: &Resolver,
        lookups: &Lookups<'_>,
    ) -> Vec<TargetGroup> {
        let resolve = |name: String| async move {
            let records = resolver.look_up_records(&name, self.kind).await?;
            let targets = records
                .iter()
                .filter_map(|record| self.build_target_from_dns_record(&name, record));
            Ok(targets.collect::<Vec<_>>())
        };
        let names = self.names.iter().cloned().collect();
        let results = lookups.look_up_each(NAME, names, resolve).await;
        results.into_iter().flat_map(|(_, groups)| groups).collect()
    }

    fn build_target_from_dns_record(&self, name: &str, record: &RData) -> Option<TargetGroup> {
        let mut labels = MetaLabels::new("__meta_dns_");
        labels.set("name", name);
        let host = |name: &Name| format_name(name).trim_end_matches('.').to_owned();

        let address = match record {
            RData::A(ip) => join_host_port(&ip.to_string(), self.port),
            RData::AAAA(ip) => join_host_port(&ip.to_canonical().to_string(), self.port),
            RData::SRV(srv) => {
                labels
                    .set("srv_record_target", format_name(&srv.target))
                    .set("srv_record_port", srv.port.to_string());
                join_host_port(&host(&srv.target), srv.port)
            }
            RData::MX(mx) => {
                labels.set("mx_record_target", format_name(&mx.exchange));
                join_host_port(&host(&mx.exchange), self.port)
            }
            RData::NS(target) => {
                labels.set("ns_record_target", format_name(target));
                join_host_port(&host(target), self.port)
            }
            // Skip other DNS record types, such as the CNAME records that precede the addresses
            // that they resolve to.
            _ => return None,
        };
        Some(labels.into_target_group(address, name))
    }
}

/// Returns `name` with a trailing dot. Separators and unprintable bytes inside a label are escaped
/// as in zone files. `Name::to_ascii` would also escape a leading `-`, which Prometheus does not.
fn format_name(name: &Name) -> String {
    let format_byte = |byte: &u8| match byte {
        b'.' | b'\\' => format!("\\{}", char::from(*byte)),
        0x21..=0x7e => char::from(*byte).to_string(),
        _ => format!("\\{byte:03}"),
    };
    let labels = (name.iter()).map(|label| String::from_iter(label.iter().map(format_byte)));
    Vec::from_iter(labels).join(".") + "."
}

#[cfg(test)]
mod tests;
