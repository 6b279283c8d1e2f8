//! What a process without multi-tenancy knows of the name of its one tenant.

use std::sync::{Arc, OnceLock};

use model::seam::BoxFuture;
use model::{Failure, TenantId};

/// Keeps the tenant name that the first write had. Once set, it never changes.
pub trait TenantNameRecord: Send + Sync {
    /// Returns the name, if one is recorded.
    fn read_name(&self) -> BoxFuture<'_, Result<Option<String>, Failure>>;

    /// Durably records `name` unless there is one already. Returns the recorded name.
    fn record_first_name<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<String, Failure>>;
}

/// The names by which requests may call the one tenant.
#[derive(Clone)]
pub struct SingleTenant {
    pub(crate) aliases: Arc<dyn Fn() -> Vec<TenantId> + Send + Sync>,
    pub(crate) record: Option<Arc<dyn TenantNameRecord>>,
    /// The name in `record`, once it has been read.
    pub(crate) recorded: Arc<OnceLock<String>>,
}

impl SingleTenant {
    /// `aliases` returns `isobar.tenancy.aliases`. A process that takes no writes has no `record`.
    pub fn new(
        aliases: Arc<dyn Fn() -> Vec<TenantId> + Send + Sync>,
        record: Option<Arc<dyn TenantNameRecord>>,
    ) -> Self {
        Self {
            aliases,
            record,
            recorded: Arc::default(),
        }
    }
}
