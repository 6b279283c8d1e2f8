//! Stores the tenant name of the first write while multi-tenancy is off: a cluster in its
//! coordination store, and an agent in a file.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::TenantNameRecord;
use model::Failure;
use model::seam::BoxFuture;
use parking_lot::Mutex;
use replication::coordination::Coordinator;

const KEY: &[u8] = b"tenancy/name";
/// How long a read waits to learn of a name that another node has just recorded.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct ClusterTenantName(pub(super) Coordinator);

impl ClusterTenantName {
    fn read_from_replica(&self) -> Result<Option<String>, Failure> {
        let name = self.0.get(KEY)?;
        Ok(name.map(|name| String::from_utf8_lossy(&name).into_owned()))
    }
}

impl TenantNameRecord for ClusterTenantName {
    fn read_name(&self) -> BoxFuture<'_, Result<Option<String>, Failure>> {
        Box::pin(async {
            if self.read_from_replica()?.is_none() {
                // Without a quorum no name can be recorded, and queries must not fail for that.
                drop(tokio::time::timeout(CATCH_UP_TIMEOUT, self.0.catch_up_with_key(KEY)).await);
            }
            self.read_from_replica()
        })
    }

    fn record_first_name<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<String, Failure>> {
        Box::pin(async move {
            if let Some(recorded) = self.read_from_replica()? {
                return Ok(recorded);
            }
            let is_absent = vec![(KEY.to_vec(), None)];
            let write = vec![(KEY.to_vec(), Some(name.into()))];
            if self.0.compare_and_set(is_absent, write).await? {
                return Ok(name.to_owned());
            }
            self.0.catch_up_with_key(KEY).await?;
            (self.read_from_replica()?).ok_or_else(|| Failure::internal("its record is missing"))
        })
    }
}

pub(super) struct AgentTenantName {
    file: PathBuf,
    /// The content of the file. The lock also makes writers take turns.
    name: Arc<Mutex<Option<String>>>,
}

impl AgentTenantName {
    pub(super) fn open(file: PathBuf) -> io::Result<Self> {
        let name = match std::fs::read_to_string(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            content => Some(content?),
        };
        let name = Arc::new(Mutex::new(name));
        Ok(Self { file, name })
    }
}

impl TenantNameRecord for AgentTenantName {
    fn read_name(&self) -> BoxFuture<'_, Result<Option<String>, Failure>> {
        Box::pin(async { Ok(self.name.lock().clone()) })
    }

    fn record_first_name<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<String, Failure>> {
        let (file, recorded, name) = (self.file.clone(), Arc::clone(&self.name), name.to_owned());
        let record = move || {
            let mut recorded = recorded.lock();
            if recorded.is_none() {
                durable_file::replace(&file, name.as_bytes())
                    .map_err(|error| Failure::internal(format!("{}: {error}", file.display())))?;
            }
            Ok(recorded.get_or_insert(name).clone())
        };
        Box::pin(async {
            (tokio::task::spawn_blocking(record).await)
                .map_err(|error| Failure::internal(error.to_string()))?
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_agent_keeps_the_first_name_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let open = || AgentTenantName::open(dir.path().join("tenant")).unwrap();
        let first = open();
        assert_eq!(first.read_name().await, Ok(None));
        assert_eq!(first.record_first_name("a").await.unwrap(), "a");
        for record in [first, open()] {
            assert_eq!(record.record_first_name("b").await.unwrap(), "a");
        }
    }
}
