//! The interface that a node that evaluates rules offers to the handlers.

use std::collections::BTreeMap;
use std::sync::Arc;

use alert::Alerting;
use model::seam::BoxFuture;
use model::{Failure, TenantId};
use ruler::GroupSpec;

/// The rules of a node, and who tells people of their alerts.
#[derive(Clone)]
pub struct Rules {
    /// The rules.
    pub rules: Arc<ruler::Manager>,
    /// Alerts, silences, notifications.
    pub alerting: Alerting,
    /// Groups stored over HTTP.
    pub store: Arc<dyn RuleStore>,
    /// The Alertmanager configurations of tenants.
    pub configs: Arc<dyn AlertmanagerConfigStore>,
    /// URLs of alertmanagers outside: those that are told, and those that relabelling dropped.
    pub alertmanagers: Arc<dyn Fn() -> (Vec<String>, Vec<String>) + Send + Sync>,
    /// The node that knows of them, when it is not this one.
    pub holder: Arc<dyn AlertingLeaseHolder>,
}

/// Groups by namespace.
pub type Namespaces = BTreeMap<String, Vec<GroupSpec>>;

/// Rule groups that were stored over HTTP.
pub trait RuleStore: Send + Sync {
    /// All groups of `tenant`.
    fn list(&self, tenant: &TenantId) -> Result<Namespaces, Failure>;

    /// Stores a group, in the place of one with its name. Fails with [`model::Code::Invalid`] when it cannot be used.
    fn set<'a>(
        &'a self,
        tenant: &'a TenantId,
        namespace: &'a str,
        group: GroupSpec,
    ) -> BoxFuture<'a, Result<(), Failure>>;

    /// Removes a group, or all of the namespace; false when there is none.
    fn remove<'a>(
        &'a self,
        tenant: &'a TenantId,
        namespace: &'a str,
        group: Option<&'a str>,
    ) -> BoxFuture<'a, Result<bool, Failure>>;
}

/// The Alertmanager configurations that tenants have stored, as documents of Mimir's API.
pub trait AlertmanagerConfigStore: Send + Sync {
    /// The document of `tenant`, with its secrets.
    fn get(&self, tenant: &TenantId) -> Result<Option<Vec<u8>>, Failure>;

    /// Stores or deletes it. Fails with [`model::Code::Invalid`] when it cannot be used.
    fn set(
        self: Arc<Self>,
        tenant: TenantId,
        document: Option<Vec<u8>>,
    ) -> BoxFuture<'static, Result<(), Failure>>;
}

/// The node that does the alerting, when it is another one.
pub trait AlertingLeaseHolder: Send + Sync {
    /// Has it answer a question made by [`question`](crate::question).
    fn ask(&self, question: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>>;
}
