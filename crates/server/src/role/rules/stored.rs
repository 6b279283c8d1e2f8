//! Rule groups stored through the HTTP API. They are in the coordination store, so all nodes have the same groups.
//!
//! | key | value |
//! |---|---|
//! | `rules/stored/TENANT/NAMESPACE/GROUP` | the group as YAML |
//! | `rules/version` | a change counter: each change is based on the state that the previous one left |

use std::time::Duration;

use api::{Namespaces, RuleStore};
use model::seam::BoxFuture;
use model::{Failure, TenantId};
use promql::ParseOptions;
use replication::coordination::{CoordinationWrite, Coordinator};
use ruler::{Defaults, Group, GroupSpec, RuleFile};

const STORED: &str = "rules/stored/";
const VERSION: &[u8] = b"rules/version";
/// How often a change is tried again that others got ahead of, and the pause before that.
const TRIES: (usize, Duration) = (20, Duration::from_millis(50));

/// The groups that were stored over HTTP.
#[derive(Clone)]
pub(super) struct StoredRuleGroups {
    duties: Coordinator,
    options: ParseOptions,
}

fn key(tenant: &TenantId, namespace: &str, group: &str) -> Vec<u8> {
    let (namespace, group) = (golang::query_escape(namespace), golang::query_escape(group));
    format!("{STORED}{}/{namespace}/{group}", tenant.as_str()).into_bytes()
}

/// Tenant, namespace and group of a key.
fn names(key: &[u8]) -> Option<(TenantId, String, String)> {
    let mut parts = std::str::from_utf8(key).ok()?.strip_prefix(STORED)?.split('/');
    let tenant = TenantId::new(parts.next()?).ok()?;
    let mut name = || golang::query_unescape(parts.next()?).ok();
    Some((tenant, name()?, name()?))
}

impl StoredRuleGroups {
    pub(super) fn new(duties: Coordinator, options: ParseOptions) -> Self {
        Self { duties, options }
    }

    /// Changes whenever the groups do.
    pub(super) fn version(&self) -> Option<Vec<u8>> {
        self.duties.get(VERSION).ok().flatten()
    }

    fn specs(&self, prefix: &str) -> Result<Vec<(TenantId, String, GroupSpec)>, Failure> {
        let pairs = self.duties.read(format!("{STORED}{prefix}").as_bytes())?;
        let specs = pairs.into_iter().filter_map(|(key, text)| {
            let (tenant, namespace, name) = names(&key)?;
            let text = std::str::from_utf8(&text).ok()?;
            match ruler::parse_group(text, &self.options) {
                Ok(group) => Some((tenant, namespace, group)),
                // It was stored by a node with other features.
                Err(errors) => {
                    let error = errors.join("; ");
                    tracing::error!(tenant = tenant.as_str(), %namespace, group = %name, %error, "failed to load a stored rule group");
                    None
                }
            }
        });
        Ok(specs.collect())
    }

    /// The groups of all tenants, ready to run.
    pub(super) fn groups(&self, defaults: Defaults) -> Result<Vec<Group>, Failure> {
        let mut groups = Vec::new();
        for (tenant, namespace, spec) in self.specs("")? {
            match Group::all_of(&namespace, &RuleFile { groups: vec![spec] }, defaults, &self.options) {
                Ok(found) => groups.extend(found.into_iter().map(|group| group.of(tenant.clone()))),
                Err(error) => tracing::error!(%error, "failed to load a stored rule group"),
            }
        }
        Ok(groups)
    }

    /// Makes the changes that `plan` finds; false when it finds none.
    async fn change(
        &self,
        plan: impl Fn() -> Result<Option<Vec<CoordinationWrite>>, Failure>,
    ) -> Result<bool, Failure> {
        let (tries, pause) = TRIES;
        for _ in 0..tries {
            let before = self.duties.get(VERSION)?;
            let Some(mut writes) = plan()? else { return Ok(false) };
            let count = before.as_ref().and_then(|text| std::str::from_utf8(text).ok()?.parse::<u64>().ok());
            let after = (count.unwrap_or(0) + 1).to_string().into_bytes();
            writes.push((VERSION.to_vec(), Some(after)));
            if self.duties.change(vec![(VERSION.to_vec(), before.clone())], writes).await? {
                // Who reads here next finds it.
                for _ in 0..tries {
                    if self.duties.get(VERSION)? != before {
                        break;
                    }
                    tokio::time::sleep(pause).await;
                }
                return Ok(true);
            }
            tokio::time::sleep(pause).await;
        }
        Err(Failure::unavailable(
            "rule groups are being changed concurrently; try again",
            Duration::from_secs(1),
        ))
    }
}

impl RuleStore for StoredRuleGroups {
    fn list(&self, tenant: &TenantId) -> Result<Namespaces, Failure> {
        let mut found = Namespaces::new();
        for (_, namespace, group) in self.specs(&format!("{}/", tenant.as_str()))? {
            found.entry(namespace).or_default().push(group);
        }
        Ok(found)
    }

    fn set<'a>(
        &'a self,
        tenant: &'a TenantId,
        namespace: &'a str,
        group: GroupSpec,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let write = (key(tenant, namespace, &group.name), Some(group.to_document().into_bytes()));
            self.change(|| Ok(Some(vec![write.clone()]))).await.map(|_| ())
        })
    }

    fn remove<'a>(
        &'a self,
        tenant: &'a TenantId,
        namespace: &'a str,
        group: Option<&'a str>,
    ) -> BoxFuture<'a, Result<bool, Failure>> {
        Box::pin(async move {
            let prefix = key(tenant, namespace, "");
            let wanted = group.map(|group| key(tenant, namespace, group));
            let plan = || {
                let pairs = self.duties.read(&prefix)?.into_iter();
                let gone: Vec<CoordinationWrite> = pairs
                    .filter(|(key, _)| wanted.as_ref().is_none_or(|wanted| wanted == key))
                    .map(|(key, _)| (key, None))
                    .collect();
                Ok(Some(gone).filter(|gone| !gone.is_empty()))
            };
            self.change(plan).await
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_come_back_whatever_the_names_are() {
        let tenant = TenantId::new("team-a").unwrap();
        for (namespace, group) in [("a", "b"), ("a/b c", "ü%2F"), ("..", ".")] {
            let key = key(&tenant, namespace, group);
            assert_eq!(names(&key), Some((tenant.clone(), namespace.to_owned(), group.to_owned())));
        }
        assert_eq!(names(b"rules/stored/a/b"), None);
    }
}
