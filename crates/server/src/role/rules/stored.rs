//! Rule groups stored through the HTTP API. They are in the coordination store, so all nodes have the same groups.
//!
//! | key | value |
//! |---|---|
//! | `rules/stored/TENANT/NAMESPACE/GROUP` | the group as YAML |
//! | `rules/version` | a change counter: each change is based on the state that the previous one left |

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api::{Namespaces, RuleStore};
use arc_swap::ArcSwap;
use model::seam::BoxFuture;
use model::time::format_duration;
use model::{Failure, LimitTable, TenantId};
use parking_lot::Mutex;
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
    pub(super) limits: Arc<ArcSwap<LimitTable>>,
    /// By key, so that the change of one group does not parse the others again.
    loaded: Arc<Mutex<HashMap<Vec<u8>, LoadedGroup>>>,
}

struct LoadedGroup {
    /// What it was made from: its text, the defaults and the shortest interval.
    source: (Vec<u8>, Defaults, i64),
    /// `None` if it is invalid here.
    group: Option<Group>,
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
        Self { duties, options, limits: Arc::default(), loaded: Arc::default() }
    }

    /// Changes whenever the groups do.
    pub(super) fn version(&self) -> Option<Vec<u8>> {
        self.duties.get(VERSION).ok().flatten()
    }

    /// A group that a node with other features has stored may be invalid here.
    fn parse(&self, key: &[u8], text: &[u8]) -> Option<(String, GroupSpec)> {
        let (tenant, namespace, group) = names(key)?;
        let spec = ruler::parse_group(&String::from_utf8_lossy(text), &self.options).inspect_err(|errors| {
tracing::error!(%tenant, %namespace, %group, error = %errors.join("; "), "failed to load a stored rule group");
});
        Some((namespace, spec.ok()?))
    }

    fn load(
        &self,
        key: &[u8],
        tenant: TenantId,
        (text, defaults, shortest): &(Vec<u8>, Defaults, i64),
    ) -> Option<Group> {
        let (namespace, spec) = self.parse(key, text)?;
        let groups = Group::all_of(&namespace, &RuleFile { groups: vec![spec] }, *defaults, &self.options);
        let mut group = groups
            .inspect_err(|error| tracing::error!(%error, "failed to load a stored rule group"))
            .ok()?
            .pop()?;
        if group.interval < *shortest {
            tracing::warn!(%tenant, %namespace, group = %group.name, "a stored rule group is evaluated at min_rule_interval instead of its shorter interval");
            group.interval = *shortest;
        }
        Some(group.of(tenant))
    }

    /// The groups of all tenants, ready to run.
    pub(super) fn groups(&self, defaults: Defaults) -> Result<Vec<Group>, Failure> {
        let (records, limits, mut loaded) =
            (self.duties.read(STORED.as_bytes())?, self.limits.load(), self.loaded.lock());
        let mut before = std::mem::take(&mut *loaded);
        for (key, text) in records {
            let Some((tenant, ..)) = names(&key) else { continue };
            let source = (text, defaults, limits.of(tenant.as_str()).min_rule_interval);
            let unchanged = before.remove(&key).filter(|known| known.source == source);
            let group = unchanged.map_or_else(|| self.load(&key, tenant, &source), |known| known.group);
            loaded.insert(key, LoadedGroup { source, group });
        }
        Ok(loaded.values().filter_map(|loaded| loaded.group.clone()).collect())
    }

    /// Fails if storing `group` under `key` would exceed a limit of `tenant`.
    fn check_limits(&self, tenant: &TenantId, key: &[u8], group: &GroupSpec) -> Result<(), Failure> {
        let table = self.limits.load();
        let (limits, rules) = (table.of(tenant.as_str()), group.rules.len() as u64);
        let stored = self.duties.read(format!("{STORED}{tenant}/").as_bytes())?;
        let is_new = stored.iter().all(|(known, _)| known != key);
        let exceeded = if (1..limits.min_rule_interval).contains(&group.interval) {
            let [interval, shortest] = [group.interval, limits.min_rule_interval].map(format_duration);
            format!("its interval of {interval} is below min_rule_interval of {shortest}")
        } else if (1..rules).contains(&limits.max_rules_per_group) {
            format!("its {rules} rules exceed max_rules_per_group of {}", limits.max_rules_per_group)
        } else if is_new && (1..=stored.len() as u64).contains(&limits.max_rule_groups) {
            format!("max_rule_groups of {} is reached", limits.max_rule_groups)
        } else {
            return Ok(());
        };
        Err(Failure::invalid(format!("rule group {:?} of tenant {tenant}: {exceeded}", group.name)))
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
        let records = self.duties.read(format!("{STORED}{tenant}/").as_bytes())?;
        for (namespace, group) in records.iter().filter_map(|(key, text)| self.parse(key, text)) {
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
            self.change(|| self.check_limits(tenant, &write.0, &group).map(|()| Some(vec![write.clone()])))
                .await
                .map(|_| ())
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
