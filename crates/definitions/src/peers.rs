//! The requests between regions, and how a region serves them.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::Failure;
use model::seam::BoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::catalog::{Entry, Head};
use crate::records::{BATCH_BYTES, Table, decode, encode};
use crate::{Content, Edit, Key, Kind, Region, Sharing, Stamp, unavailable};

/// How long a region that hangs can delay a sync or an edit.
pub(crate) const HEAD_TIMEOUT: Duration = Duration::from_secs(3);

/// The other Isobar regions that a process lists.
pub trait Peers: Send + Sync {
    /// Returns their names.
    fn names(&self) -> Vec<String>;

    /// Sends a request, and returns what [`Sharing::serve`] has returned in that region. Fails with
    /// [`model::Code::Invalid`] if the region has rejected it, or cannot share definitions.
    fn send<'a>(
        &'a self,
        region: &'a str,
        request: &'a Request,
    ) -> BoxFuture<'a, Result<Vec<u8>, Failure>>;
}

/// A request of another region, or of a frontend.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Request {
    /// Returns the home and the version of the region's catalog, without data of tenants.
    Head,
    /// Makes the region sync now, and then returns the same as `Head`.
    Sync,
    /// Returns the catalog of all tenants, without contents.
    Index,
    /// Returns the contents of the first of these definitions, as many as fit in a response.
    Contents(Vec<Key>),
    /// Returns the last edit of one definition, without its content.
    Entry(Key),
    /// Returns the state of definitions in the region.
    Report {
        /// `None` stands for all.
        tenants: Option<Vec<String>>,
        /// Restricts the report to one definition, and waits for this edit of it.
        edit: Option<(Key, Stamp)>,
        /// Whether lost edits come with their contents.
        with_contents: bool,
    },
    /// Returns the contents of a tenant's definitions of one kind.
    Read {
        /// The tenant and the kind. A namespace or name that is not empty must match too.
        pattern: Key,
        /// Whether only the first line of each content is wanted.
        first_lines: bool,
    },
    /// Changes the catalog of the home.
    Edit(Edit),
}

/// The head of each other region, or why it is unknown.
pub(crate) type Survey = Vec<(String, Result<Head, Failure>)>;

pub(crate) fn heads_of(survey: &Survey) -> impl Iterator<Item = (&String, &Head)> {
    (survey.iter()).filter_map(|(name, head)| Some((name, head.as_ref().ok()?)))
}

impl Sharing {
    pub(crate) async fn request<T: DeserializeOwned>(
        &self,
        region: &str,
        request: &Request,
    ) -> Result<T, Failure> {
        decode(&self.peers.send(region, request).await?)
    }

    /// Sends `request` to all other regions at once.
    pub(crate) async fn request_all<T: DeserializeOwned>(
        &self,
        request: &Request,
        timeout: Duration,
    ) -> Vec<(String, Result<T, Failure>)> {
        let requests = self.peers.names().into_iter().map(async |name| {
            let response = tokio::time::timeout(timeout, self.request(&name, request)).await;
            let late = |_| Err(unavailable(format!("no response within {timeout:?}")));
            (name, response.unwrap_or_else(late))
        });
        join_all(Vec::from_iter(requests)).await
    }

    pub(crate) async fn survey(&self) -> Survey {
        self.request_all(&Request::Head, HEAD_TIMEOUT).await
    }

    /// Serves a request that the caller has authorized.
    pub async fn serve(self: &Arc<Self>, request: Request) -> Result<Vec<u8>, Failure> {
        let region = self.region()?;
        Ok(match request {
            Request::Head => encode(&region.head()?.value),
            Request::Sync => {
                self.sync_briefly(&region, None).await;
                encode(&region.head()?.value)
            }
            Request::Index => encode(&region.index().await?.value),
            Request::Contents(keys) => encode(&region.contents_for_other_region(&keys)?),
            Request::Entry(key) => encode(&region.read::<Entry>(&Table::Entry.key(&key))?.value),
            Request::Report {
                tenants,
                edit,
                with_contents,
            } => encode(&self.report(tenants, edit, with_contents).await?),
            Request::Read {
                pattern,
                first_lines,
            } => encode(&self.read_for_any_region(&pattern, first_lines).await?),
            Request::Edit(_) if !region.config.accept_forwarded_edits => {
                return Err(Failure::invalid(
                    "it accepts no forwarded edits (isobar.federation.definitions.accept_forwarded_edits)",
                ));
            }
            Request::Edit(edit) => {
                encode(&(self.edit_at_home(&region, &self.survey().await, edit)).await?)
            }
        })
    }
}

impl Region {
    /// Whether this region may hold the content of `key`.
    pub(crate) fn may_hold(&self, key: &Key) -> bool {
        key.kind().is_some_and(|kind| self.config.shares(kind)) && self.check_tenant(key).is_ok()
    }

    /// Fails if the tenant of `key` would stand for other series here than where it was stored.
    pub(crate) fn check_tenant(&self, key: &Key) -> Result<(), String> {
        let (tenant, anonymous) = (&key.tenant, model::TenantId::anonymous());
        match self.default_tenant.as_deref() {
            None if tenant != anonymous.as_str() => Err(format!(
                "it has no tenants (--tenancy.enabled), and the definition is for tenant {tenant}"
            )),
            Some(default) if tenant == anonymous.as_str() && tenant != default => Err(format!(
                "its default tenant is {default}, and the definition is for tenant {tenant}"
            )),
            _ => Ok(()),
        }
    }

    pub(crate) fn content(&self, key: &Key) -> Result<Option<Vec<u8>>, Failure> {
        match self.may_hold(key) {
            true => self.store.get(&Table::Content.key(key)),
            false => Ok(None),
        }
    }

    fn contents_for_other_region(&self, keys: &[Key]) -> Result<Vec<Option<Content>>, Failure> {
        let (mut contents, mut bytes) = (Vec::new(), 0);
        for key in keys {
            let content = self.content(key)?;
            bytes += content.as_ref().map_or(0, Vec::len);
            contents.push(content.map(Content));
            if bytes > BATCH_BYTES {
                break;
            }
        }
        Ok(contents)
    }
}

impl Request {
    /// Whether only an administrator may send it, as when the response can have secrets.
    pub fn requires_admin(&self) -> bool {
        match self {
            Self::Sync | Self::Index | Self::Contents(_) => true,
            Self::Read { pattern, .. } => pattern.kind() == Some(Kind::AlertmanagerConfig),
            Self::Head | Self::Entry(_) | Self::Report { .. } | Self::Edit(_) => false,
        }
    }
}
