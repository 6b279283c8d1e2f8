//! The features of the scenario. Each computes its expected results from its own input, never from the cluster.

mod aggregation;
mod alerting;
mod deltas;
mod ha_pair;
pub(super) mod history;
mod prometheus;
mod samples;
mod scrapes;
mod slo;
mod tenants;

use anyhow::Result;

use super::Plan;
use super::client::Api;
use super::config::Config;
use crate::cluster::Cluster;
use crate::tls::Security;

/// The configuration, the input and the oracle of one feature.
pub(super) trait Workload {
    /// Adds to the configuration of all nodes, before they start.
    fn configure(&self, _config: &mut Config) -> Result<()> {
        Ok(())
    }

    /// Starts sending.
    fn start(&mut self, _cluster: &Cluster) -> Result<()> {
        Ok(())
    }

    /// Waits for progress since the previous call, and may send further input. A zone may be down.
    fn advance(&mut self, _api: &Api) -> Result<()> {
        Ok(())
    }

    /// Checks that all data acknowledged before `as_of_ms` is stored, and no data that was not
    /// sent. It must not write or wait for results, because `api` may belong to a restored backup.
    fn check(&self, api: &Api, as_of_ms: i64) -> Result<()>;

    /// Waits for the final results on the healthy cluster, and returns a summary.
    fn finish(&mut self, api: &Api) -> Result<String>;
}

pub(super) fn create_all(plan: &Plan, security: &Security) -> Result<Vec<Box<dyn Workload>>> {
    let mut workloads: Vec<Box<dyn Workload>> = vec![
        Box::new(history::History::new(plan)),
        Box::new(samples::Samples::new(plan.seed)),
        Box::new(tenants::Tenants::default()),
        Box::new(scrapes::Scrapes::new()?),
        Box::new(ha_pair::HaPair::default()),
        Box::new(deltas::Deltas::default()),
        Box::new(aggregation::Aggregation::default()),
        Box::new(slo::Slo::default()),
        Box::new(alerting::Alerting::new()?),
    ];
    if let Some(binary) = &plan.prometheus {
        workloads.push(Box::new(prometheus::Prometheus::new(binary, security)?));
    }
    Ok(workloads)
}
