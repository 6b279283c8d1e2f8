//! Alert and notification metrics, with upstream's names.

use std::sync::{Arc, LazyLock};

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;

use crate::Integration;
use crate::dropped::DropCounters;

/// The version of Alertmanager that Isobar follows. The karma dashboard selects its API client by
/// this version.
const ALERTMANAGER_VERSION: &str = "0.35.0";

/// Counts failed template executions. Process-wide, because templates are also executed without an
/// `Alerting` instance.
pub(crate) static TEMPLATE_FAILURES: LazyLock<Counter> = LazyLock::new(Counter::default);

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct IntegrationLabel {
    /// The type of the integration, such as `slack`.
    pub(crate) integration: String,
}

impl IntegrationLabel {
    pub(crate) fn new(integration: &Integration) -> Self {
        let kind = integration.name.split('[').next().unwrap_or_default();
        Self {
            integration: kind.to_owned(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct StateLabel {
    pub(crate) state: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct StatusLabel {
    pub(crate) status: &'static str,
}

/// The metrics of this crate. Clones share the same values.
#[derive(Clone, Debug)]
pub(crate) struct Metrics {
    pub(crate) notifications: Family<IntegrationLabel, Counter>,
    pub(crate) failed: Family<IntegrationLabel, Counter>,
    /// Failed notifications to tenants' own receivers, by tenant and integration.
    pub(crate) tenant_failures: Family<[(&'static str, String); 2], Counter>,
    pub(crate) requests: Family<IntegrationLabel, Counter>,
    pub(crate) latency: Family<IntegrationLabel, Histogram, fn() -> Histogram>,
    pub(crate) received: Family<StatusLabel, Counter>,
    pub(crate) invalid: Counter,
    pub(crate) alerts: Family<StateLabel, Gauge>,
    pub(crate) silences: Family<StateLabel, Gauge>,
    pub(crate) groups: Gauge,
    pub(crate) holds_lease: Gauge,
    pub(crate) fallback_deliveries: Counter,
    pub(crate) abandoned_incidents: Counter,
    pub(crate) dropped: Arc<DropCounters>,
}

impl Metrics {
    /// Exports the metrics of an integration from 0, so that `rate` sees its first failure.
    pub(crate) fn init_integration(&self, integration: &Integration) {
        let label = IntegrationLabel::new(integration);
        for family in [&self.notifications, &self.failed, &self.requests] {
            drop(family.get_or_create(&label));
        }
        drop(self.latency.get_or_create(&label));
    }

    /// Creates the metrics and registers them in `registry`.
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self {
            notifications: Family::default(),
            failed: Family::default(),
            tenant_failures: Family::default(),
            requests: Family::default(),
            latency: Family::new_with_constructor(|| Histogram::new([1.0, 5.0, 10.0, 15.0, 20.0])),
            received: Family::default(),
            invalid: Counter::default(),
            alerts: Family::default(),
            silences: Family::default(),
            groups: Gauge::default(),
            holds_lease: Gauge::default(),
            fallback_deliveries: Counter::default(),
            abandoned_incidents: Counter::default(),
            dropped: Arc::new(DropCounters::new(registry)),
        };

        for status in ["firing", "resolved"] {
            drop(metrics.received.get_or_create(&StatusLabel { status }));
        }

        let counters = [
            (
                "alertmanager_notifications",
                "The total number of attempted notifications",
                &metrics.notifications,
            ),
            (
                "alertmanager_notifications_failed",
                "The total number of failed notifications",
                &metrics.failed,
            ),
            (
                "alertmanager_notification_requests",
                "The total number of attempted notification requests",
                &metrics.requests,
            ),
        ];
        for (name, help, family) in counters {
            registry.register(name, help, family.clone());
        }

        registry.register(
            "alertmanager_notification_latency_seconds",
            "The latency of notifications in seconds",
            metrics.latency.clone(),
        );
        registry.register(
            "alertmanager_alerts_received",
            "The total number of received alerts",
            metrics.received.clone(),
        );
        registry.register(
            "alertmanager_alerts_invalid",
            "The total number of received alerts that were invalid",
            metrics.invalid.clone(),
        );

        registry.register(
            "alertmanager_alerts",
            "How many alerts by state",
            metrics.alerts.clone(),
        );
        registry.register(
            "alertmanager_silences",
            "How many silences by state",
            metrics.silences.clone(),
        );
        registry.register(
            "alertmanager_dispatcher_aggregation_groups",
            "Number of active aggregation groups",
            metrics.groups.clone(),
        );

        registry.register(
            "isobar_alerting_here",
            "1 on the node that holds the cluster's alerting lease",
            metrics.holds_lease.clone(),
        );
        registry.register(
            "isobar_alerting_stand_ins",
            "Notifications delivered to a fallback receiver because the original receiver failed",
            metrics.fallback_deliveries.clone(),
        );
        registry.register(
            "isobar_alerting_tenant_notifications_failed",
            "Failed notifications to receivers in a tenant's own Alertmanager configuration",
            metrics.tenant_failures.clone(),
        );

        registry.register(
            "isobar_alerting_abandoned_incidents",
            "Incidents left open because their receiver was removed or did not accept the resolved notification for a day",
            metrics.abandoned_incidents.clone(),
        );

        let help = "Failed executions of notification templates";
        registry.register(
            "isobar_alerting_template_failures",
            help,
            TEMPLATE_FAILURES.clone(),
        );
        registry.register(
            "alertmanager_build",
            "A constant 1, labelled with the version of Alertmanager that Isobar follows",
            Info::new([("version", ALERTMANAGER_VERSION)]),
        );

        metrics
    }
}
