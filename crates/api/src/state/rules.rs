//! The interface that a node that evaluates rules offers to the handlers.

use std::collections::BTreeMap;
use std::sync::Arc;

use alert::Alerting;
use model::seam::BoxFuture;
use model::{Failure, TenantId};
use ruler::{Defaults, Group, GroupSpec, Slo};

/// The rule evaluation and alerting components of a node.
#[derive(Clone)]
pub struct Rules {
    /// The manager that evaluates the rule groups.
    pub rules: Arc<ruler::Manager>,
    /// The built-in Alertmanager, which manages alerts, silences and notifications.
    pub alerting: Alerting,
    /// The store of the rule groups that were created through the HTTP API.
    pub store: Arc<dyn RuleStore>,
    /// The Alertmanager configurations of tenants.
    pub configs: Arc<dyn AlertmanagerConfigStore>,
    /// Returns the URLs of the external Alertmanagers: the active ones, and those that relabelling
    /// dropped.
    pub alertmanagers: Arc<dyn Fn() -> (Vec<String>, Vec<String>) + Send + Sync>,
    /// Forwards requests to the holder of the alerting lease when that is another node.
    pub lease_holder: Arc<dyn AlertingLeaseHolder>,
}

/// Rule groups, keyed by namespace.
pub type Namespaces = BTreeMap<String, Vec<GroupSpec>>;

/// What a tenant has stored through the HTTP API.
#[derive(Debug, Default)]
pub struct StoredRules {
    /// The namespace and the name of each rule group.
    pub groups: Vec<(String, String)>,
    /// The text of each SLO, by ID.
    pub slos: BTreeMap<String, String>,
}

impl StoredRules {
    /// The `file` of the rule group of a stored SLO.
    pub const SLO_FILE: &str = "stored SLOs";
}

/// The store of the rule groups and SLOs that are managed through the HTTP API.
pub trait RuleStore: Send + Sync {
    /// Lists the rule groups and SLOs of `tenant` without parsing them.
    fn list_stored_rules(&self, tenant: &TenantId) -> Result<StoredRules, Failure>;

    /// Stores `text`, which defines `slo`, in place of any SLO with the same ID.
    fn store_slo<'a>(
        &'a self,
        tenant: &'a TenantId,
        slo: &'a Slo,
        text: &'a str,
    ) -> BoxFuture<'a, Result<(), Failure>>;

    /// Removes an SLO. Returns false if there is none with this ID.
    fn remove_slo<'a>(
        &'a self,
        tenant: &'a TenantId,
        id: &'a str,
    ) -> BoxFuture<'a, Result<bool, Failure>>;

    /// Returns all rule groups of `tenant`.
    fn list_rule_groups(&self, tenant: &TenantId) -> Result<Namespaces, Failure>;

    /// Returns the interval and query offset of groups that set none.
    fn rule_group_defaults(&self) -> Result<Defaults, Failure>;

    /// Returns the group as it would be evaluated if it were stored.
    fn build_rule_group(
        &self,
        tenant: &TenantId,
        namespace: &str,
        group: GroupSpec,
    ) -> Result<Group, Failure>;

    /// Stores a rule group, replacing any group with the same name. Fails with
    /// [`model::Code::Invalid`] if the group is invalid. With `by_operator`, the group is exempt
    /// from `allowed_source_tenants`.
    fn store_rule_group<'a>(
        &'a self,
        tenant: &'a TenantId,
        namespace: &'a str,
        group: GroupSpec,
        by_operator: bool,
    ) -> BoxFuture<'a, Result<(), Failure>>;

    /// Removes a rule group, or the whole namespace if `group` is `None`. Returns false if there is
    /// nothing to remove.
    fn remove_rule_groups<'a>(
        &'a self,
        tenant: &'a TenantId,
        namespace: &'a str,
        group: Option<&'a str>,
    ) -> BoxFuture<'a, Result<bool, Failure>>;
}

/// The Alertmanager configurations that tenants have stored, as documents of Mimir's API.
pub trait AlertmanagerConfigStore: Send + Sync {
    /// Returns the configuration document of `tenant`, including its secrets.
    fn get_alertmanager_config(&self, tenant: &TenantId) -> Result<Option<Vec<u8>>, Failure>;

    /// Stores the configuration document of `tenant`, or deletes it with `None`. Fails with
    /// [`model::Code::Invalid`] if the document is invalid.
    fn set_alertmanager_config(
        self: Arc<Self>,
        tenant: TenantId,
        document: Option<Vec<u8>>,
    ) -> BoxFuture<'static, Result<(), Failure>>;
}

/// A client for the node that holds the alerting lease.
pub trait AlertingLeaseHolder: Send + Sync {
    /// Returns whether this node sees the quorum that a lease needs.
    fn has_quorum(&self) -> bool;

    /// Sends the lease holder a request encoded by
    /// [`encode_forwarded_alertmanager_request`](crate::encode_forwarded_alertmanager_request), and
    /// returns the encoded response.
    fn send_to_lease_holder(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>>;
}
