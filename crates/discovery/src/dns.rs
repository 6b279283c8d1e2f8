//! Targets that the domain name system knows (`dns_sd_configs`): SRV records, or addresses with a port.
//!
//! Source: upstream `discovery/dns/dns.go`. A name that cannot be looked up keeps its targets; one that does not exist has
//! none.

mod message;
mod resolver;

use std::path::Path;

use futures::future::join_all;
use http_client::api::ApiError;

use crate::config::TargetGroup;
use crate::meta_labels::{MetaLabels, join_host_port};
use crate::refresh::Parts;
use message::Record;
pub use message::RecordType;
use resolver::Resolver;

/// Where the system says which servers to ask.
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// What to look up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dns {
    /// The names.
    pub names: Vec<String>,
    /// The records wanted.
    pub kind: RecordType,
    /// The port of targets; SRV records have their own.
    pub port: u16,
}

impl Dns {
    pub(crate) async fn parts(&self) -> Result<Parts, ApiError> {
        // Read each time: it changes with the network.
        let resolver = Resolver::from_file(Path::new(RESOLV_CONF)).await?;
        Ok(self.asked(&resolver).await)
    }

    async fn asked(&self, resolver: &Resolver) -> Parts {
        let one = |name: &String| {
            let name = name.clone();
            async move {
                let records = resolver.look_up(&name, self.kind).await;
                let found = records
                    .map(|records| records.iter().filter_map(|record| self.target(&name, record)).collect());
                (name, found)
            }
        };
        join_all(self.names.iter().map(one)).await
    }

    fn target(&self, name: &str, record: &Record) -> Option<TargetGroup> {
        let mut labels = MetaLabels::new("__meta_dns_");
        labels.set("name", name);
        let host = |name: &String| name.trim_end_matches('.').to_owned();
        let address = match record {
            Record::A(ip) => join_host_port(&ip.to_string(), self.port),
            Record::Aaaa(ip) => join_host_port(&ip.to_string(), self.port),
            Record::Srv { target, port } => {
                labels.set("srv_record_target", target).set("srv_record_port", port.to_string());
                join_host_port(&host(target), port)
            }
            Record::Mx(target) => {
                labels.set("mx_record_target", target);
                join_host_port(&host(target), self.port)
            }
            Record::Ns(target) => {
                labels.set("ns_record_target", target);
                join_host_port(&host(target), self.port)
            }
            // Aliases stand before the addresses that they lead to.
            Record::Other => return None,
        };
        Some(labels.target(address, name))
    }
}

#[cfg(test)]
mod tests;
