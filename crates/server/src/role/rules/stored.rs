//! Rule groups and SLOs stored through the HTTP API. They are in the coordination store, so all nodes have
//! the same groups.
//!
//! | key | value |
//! |---|---|
//! | `rules/stored/TENANT/NAMESPACE/GROUP` | the group as YAML; see [`encode_stored_group`] and [`source_tenants`] |
//! | `rules/stored/TENANT/%2Fslos/ID` | [`NEWER_KEYS_MARKER`], and a file with one SLO |
//! | `rules/stored/%slos` | empty; see [`HAD_SLOS_KEY`] |
//! | `rules/version` | a change counter, which serializes the changes |

mod legacy;
mod shared;
mod source_tenants;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use api::{Namespaces, RuleStore, StoredRules};
use arc_swap::ArcSwap;
use model::seam::BoxFuture;
use model::time::format_duration;
use model::{Failure, LimitTable, TenantId};
use parking_lot::Mutex;
use promql::ParseOptions;
use replication::coordination::{ActingNodes, CoordinationWrite, Coordinator};
use ruler::{Defaults, Group, GroupSpec, RuleFile, RuleScope, Slo, SloPeriod};
use tokio::sync::watch;

use super::coordination::LEASE_NAME;

/// The name of the request to load a change of the stored groups.
pub(super) const LOAD_REQUEST: &str = "load-rule-groups";
const KEY_PREFIX: &str = replication::coordination::keys::STORED_RULES_PREFIX;
/// The rule group API rejects this name.
const SLO_NAMESPACE: &str = "/slos";
/// Exists once an SLO has been stored. If the retention of SLOs ended with the last of them, a
/// tenant could cause a pending deletion, which pages the operator.
const HAD_SLOS_KEY: &[u8] = b"rules/stored/%slos";
const VERSION_KEY: &[u8] = b"rules/version";
/// How long a change of the stored rule groups is repeated while those of other nodes get ahead.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// The rule groups that were stored through the HTTP API.
#[derive(Clone)]
pub(in crate::role) struct StoredRuleGroups {
    coordinator: Coordinator,
    options: ParseOptions,
    pub(super) limits: Arc<ArcSwap<LimitTable>>,
    /// The defaults with which the groups were last loaded.
    defaults: Arc<Mutex<Option<Defaults>>>,
    /// The parsed groups by key, so that changing one group does not parse the others again.
    loaded: Arc<Mutex<HashMap<Vec<u8>, LoadedGroup>>>,
    /// The file of each group that is not stored, by its tenant and name.
    files_of_groups: Arc<Mutex<HashMap<(TenantId, String), String>>>,
    /// Makes this node's changes take turns, so that they compete only with those of other nodes.
    change_lock: Arc<tokio::sync::Mutex<()>>,
    /// Whether an SLO has ever been stored.
    pub(super) has_slos: watch::Sender<bool>,
}

struct LoadedGroup {
    /// The inputs from which the group was built: its text, the defaults and the minimum interval.
    source: (Vec<u8>, Defaults, i64),
    /// The parsed rule group; `None` if it is invalid on this node.
    group: Option<Group>,
}

fn stored_rule_group_key(tenant: &TenantId, namespace: &str, group: &str) -> Vec<u8> {
    let namespace = golang::query_escape(namespace);
    let group = golang::query_escape(group);
    format!("{KEY_PREFIX}{}/{namespace}/{group}", tenant.as_str()).into_bytes()
}

/// Splits the key of a stored rule group into its tenant, namespace and group name.
fn parse_stored_rule_group_key(key: &[u8]) -> Option<(TenantId, String, String)> {
    let mut parts = std::str::from_utf8(key)
        .ok()?
        .strip_prefix(KEY_PREFIX)?
        .split('/');
    let tenant = TenantId::new(parts.next()?).ok()?;
    let mut name = || golang::query_unescape(parts.next()?).ok();
    Some((tenant, name()?, name()?))
}

/// The first line of a stored group that uses keys which a reader must not ignore. It is not valid
/// YAML, so a reader that does not know it reports the group, instead of evaluating it over the
/// wrong tenant or at the wrong time.
const NEWER_KEYS_MARKER: &str = "] requires a newer version of Isobar\n";

fn encode_stored_group(group: &GroupSpec, text: &str) -> Vec<u8> {
    let has_newer_keys = !group.source_tenants.is_empty()
        || group.evaluation_delay.is_some()
        || group.align_evaluation_time_on_interval;
    let marker = if has_newer_keys {
        NEWER_KEYS_MARKER
    } else {
        ""
    };
    format!("{marker}{text}").into_bytes()
}

/// Returns the write that advances the version from `before`.
fn version_after(before: Option<&[u8]>) -> CoordinationWrite {
    let count = before.and_then(|text| str::from_utf8(text).ok()?.parse::<u64>().ok());
    let after = (count.unwrap_or(0) + 1).to_string();
    (VERSION_KEY.to_vec(), Some(after.into_bytes()))
}

fn is_slo_key(key: &[u8]) -> bool {
    parse_stored_rule_group_key(key).is_some_and(|(_, namespace, _)| namespace == SLO_NAMESPACE)
}

fn without_marker(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text);
    let text = text.strip_prefix(NEWER_KEYS_MARKER).unwrap_or(&text);
    source_tenants::split_author(text).1.to_owned()
}

impl StoredRuleGroups {
    pub(super) fn new(coordinator: Coordinator, options: ParseOptions) -> Self {
        Self {
            coordinator,
            options,
            limits: Arc::default(),
            defaults: Arc::default(),
            loaded: Arc::default(),
            files_of_groups: Arc::default(),
            change_lock: Arc::default(),
            has_slos: watch::Sender::default(),
        }
    }

    /// Returns a version that increases whenever the stored rule groups change.
    pub(super) fn groups_version(&self) -> Option<u64> {
        let text = self.coordinator.get(VERSION_KEY).ok()??;
        str::from_utf8(&text).ok()?.parse().ok()
    }

    /// Parses a stored rule group, and returns it with its namespace. Returns `None` if it is
    /// invalid, which can happen if a node with other feature flags stored it.
    fn parse_group(&self, key: &[u8], text: &[u8]) -> Option<(String, GroupSpec)> {
        let (tenant, namespace, group) = parse_stored_rule_group_key(key)?;
        let spec = ruler::parse_rule_group(&without_marker(text), &self.options).inspect_err(|errors| {
            let error = errors.join("; ");
            tracing::error!(%tenant, %namespace, %group, %error, "failed to load a stored rule group");
        });
        Some((namespace, spec.ok()?))
    }

    fn load_slo(
        &self,
        tenant: &TenantId,
        text: &[u8],
        defaults: Defaults,
    ) -> Result<Group, String> {
        let slos = ruler::parse_slos(&without_marker(text), SloPeriod::default(), &self.options);
        let slo = slos
            .map_err(|errors| errors.join("; "))?
            .pop()
            .ok_or("it has no SLO")?;
        let (slo, file) = (slo.with_links_for_tenant(tenant), StoredRules::SLO_FILE);
        let group = slo.to_rule_group(file, RuleScope::Local, defaults, &self.options)?;
        Ok(group.with_tenant(tenant.clone()))
    }

    fn load_group(
        &self,
        key: &[u8],
        tenant: TenantId,
        (text, defaults, min_interval): &(Vec<u8>, Defaults, i64),
    ) -> Option<Group> {
        if is_slo_key(key) {
            let interval = defaults.interval.max(*min_interval);
            let group = self.load_slo(
                &tenant,
                text,
                Defaults {
                    interval,
                    ..*defaults
                },
            );
            let key = String::from_utf8_lossy(key);
            let log = |error: &String| tracing::error!(%key, error, "failed to load a stored SLO");
            return group.inspect_err(log).ok();
        }
        let (namespace, spec) = self.parse_group(key, text)?;
        let groups = Group::from_rule_file(
            &namespace,
            &RuleFile { groups: vec![spec] },
            *defaults,
            &self.options,
        );
        let mut group = groups
            .inspect_err(|error| tracing::error!(%error, "failed to load a stored rule group"))
            .ok()?
            .pop()?;

        if group.interval < *min_interval {
            tracing::warn!(%tenant, %namespace, group = %group.name, "a stored rule group is evaluated at min_rule_interval instead of its shorter interval");
            group.interval = *min_interval;
        }
        Some(group.with_tenant(tenant))
    }

    /// Returns the stored groups of all tenants, ready to run.
    pub(super) fn load_all_groups(
        &self,
        defaults: Defaults,
        default_tenant: &TenantId,
    ) -> Result<Vec<Group>, Failure> {
        *self.defaults.lock() = Some(defaults);
        let records = self
            .coordinator
            .list_entries_with_key_prefix(KEY_PREFIX.as_bytes())?;
        let has_slos = records.iter().any(|(key, _)| key == HAD_SLOS_KEY);
        (self.has_slos).send_if_modified(|known| std::mem::replace(known, has_slos) != has_slos);
        let limits = self.limits.load();
        let mut loaded = self.loaded.lock();
        let mut previous = std::mem::take(&mut *loaded);
        for (key, text) in records {
            let Some((tenant, ..)) = parse_stored_rule_group_key(&key) else {
                continue;
            };
            let source = (
                text,
                defaults,
                limits.for_tenant(tenant.as_str()).min_rule_interval,
            );
            let unchanged = previous
                .remove(&key)
                .filter(|cached| cached.source == source);
            let mut group = unchanged.map_or_else(
                || self.load_group(&key, tenant, &source),
                |cached| cached.group,
            );
            if let Some(group) = &mut group {
                group.denial = (self.check_source_tenants(group, &source.0, default_tenant)).err();
            }
            loaded.insert(key, LoadedGroup { source, group });
        }
        Ok(loaded
            .values()
            .filter_map(|loaded| loaded.group.clone())
            .collect())
    }

    fn keys_of_tenant(&self, tenant: &TenantId) -> Result<HashSet<Vec<u8>>, Failure> {
        let prefix = format!("{KEY_PREFIX}{tenant}/");
        let records = (self.coordinator).list_entries_with_key_prefix(prefix.as_bytes())?;
        Ok(records.into_iter().map(|(key, _)| key).collect())
    }

    /// Fails if storing `group` under `key` would exceed a limit of `tenant`, which has `stored`.
    fn check_tenant_rule_limits(
        &self,
        tenant: &TenantId,
        stored: &HashSet<Vec<u8>>,
        key: &[u8],
        group: &GroupSpec,
    ) -> Result<(), Failure> {
        let table = self.limits.load();
        let limits = table.for_tenant(tenant.as_str());
        let rules = group.rules.len() as u64;
        let is_new = !stored.contains(key);

        let exceeded = if (1..limits.min_rule_interval).contains(&group.interval) {
            let [interval, min_interval] =
                [group.interval, limits.min_rule_interval].map(format_duration);
            format!("its interval of {interval} is below min_rule_interval of {min_interval}")
        } else if (1..rules).contains(&limits.max_rules_per_group) {
            format!(
                "its {rules} rules exceed max_rules_per_group of {}",
                limits.max_rules_per_group
            )
        } else if is_new && (1..=stored.len() as u64).contains(&limits.max_rule_groups) {
            format!("max_rule_groups of {} is reached", limits.max_rule_groups)
        } else {
            return Ok(());
        };
        Err(Failure::invalid(format!(
            "rule group {:?} of tenant {tenant}: {exceeded}",
            group.name
        )))
    }

    /// Stores `record`, which defines `group`, if the limits of `tenant` allow it.
    async fn store_record(
        &self,
        tenant: &TenantId,
        key: Vec<u8>,
        record: Vec<u8>,
        group: &GroupSpec,
    ) -> Result<(), Failure> {
        let plan = || {
            self.check_tenant_rule_limits(tenant, &self.keys_of_tenant(tenant)?, &key, group)?;
            let mut writes = vec![(key.clone(), Some(record.clone()))];
            writes.extend(is_slo_key(&key).then(|| (HAD_SLOS_KEY.to_vec(), Some(Vec::new()))));
            Ok(Some(writes))
        };
        self.commit_rule_group_change(plan).await.map(drop)
    }

    async fn activate_change(&self) -> Result<(), Failure> {
        let acting = ActingNodes::Participants(LEASE_NAME);
        self.coordinator
            .activate_change(VERSION_KEY, LOAD_REQUEST, &[], acting)
            .await
    }

    /// Commits the writes that `plan` returns, retrying on conflicts. Returns `false` if `plan`
    /// returns `None`.
    async fn commit_rule_group_change(
        &self,
        plan: impl Fn() -> Result<Option<Vec<CoordinationWrite>>, Failure>,
    ) -> Result<bool, Failure> {
        let is_changed = self.commit_after_other_changes(plan).await?;
        if is_changed {
            self.activate_change().await?;
        }
        Ok(is_changed)
    }

    async fn commit_after_other_changes(
        &self,
        plan: impl Fn() -> Result<Option<Vec<CoordinationWrite>>, Failure>,
    ) -> Result<bool, Failure> {
        let deadline = tokio::time::Instant::now() + CHANGE_TIMEOUT;
        let _turn = self.change_lock.lock().await;
        // A stale replica must not be the reason for a rejection, or for "not found".
        if !matches!(plan(), Ok(Some(_))) {
            self.coordinator.catch_up_with_key(VERSION_KEY).await?;
        }
        let mut has_tried = false;
        while tokio::time::Instant::now() < deadline {
            let before = self.coordinator.get(VERSION_KEY)?;
            let Some(mut writes) = plan()? else {
                // A previous attempt may have been committed, with only its response lost.
                return Ok(has_tried);
            };
            writes.push(version_after(before.as_deref()));

            if self
                .coordinator
                .compare_and_set(vec![(VERSION_KEY.to_vec(), before)], writes)
                .await?
            {
                return Ok(true);
            }
            has_tried = true;
            self.coordinator.catch_up_with_key(VERSION_KEY).await?;
        }

        Err(Failure::unavailable(
            "rule groups are being changed concurrently; try again",
            Duration::from_secs(1),
        ))
    }
}

impl RuleStore for StoredRuleGroups {
    fn list_stored_rules(&self, tenant: &TenantId) -> Result<StoredRules, Failure> {
        let (prefix, mut stored) = (format!("{KEY_PREFIX}{tenant}/"), StoredRules::default());
        for (key, text) in self
            .coordinator
            .list_entries_with_key_prefix(prefix.as_bytes())?
        {
            match parse_stored_rule_group_key(&key) {
                Some((_, namespace, id)) if namespace == SLO_NAMESPACE => {
                    stored.slos.insert(id, without_marker(&text));
                }
                parts => stored
                    .groups
                    .extend(parts.map(|(_, namespace, name)| (namespace, name))),
            }
        }
        Ok(stored)
    }

    fn store_slo<'a>(
        &'a self,
        tenant: &'a TenantId,
        slo: &'a Slo,
        text: &'a str,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let group = slo.to_group_spec(RuleScope::Local, &self.options);
            let key = stored_rule_group_key(tenant, SLO_NAMESPACE, &slo.id());
            let record = format!("{NEWER_KEYS_MARKER}{text}").into_bytes();
            (self.store_record(tenant, key, record, &group.map_err(Failure::invalid)?)).await
        })
    }

    fn remove_slo<'a>(
        &'a self,
        tenant: &'a TenantId,
        id: &'a str,
    ) -> BoxFuture<'a, Result<bool, Failure>> {
        self.remove_rule_groups(tenant, SLO_NAMESPACE, Some(id))
    }

    fn list_rule_groups(&self, tenant: &TenantId) -> Result<Namespaces, Failure> {
        let mut namespaces = Namespaces::new();
        let records = self
            .coordinator
            .list_entries_with_key_prefix(format!("{KEY_PREFIX}{tenant}/").as_bytes())?;
        for (namespace, group) in records
            .iter()
            .filter(|(key, _)| !is_slo_key(key))
            .filter_map(|(key, text)| self.parse_group(key, text))
        {
            namespaces.entry(namespace).or_default().push(group);
        }
        Ok(namespaces)
    }

    fn rule_group_defaults(&self) -> Result<Defaults, Failure> {
        let not_loaded =
            || Failure::unavailable("rules are not loaded yet", Duration::from_secs(1));
        self.defaults.lock().ok_or_else(not_loaded)
    }

    fn build_rule_group(
        &self,
        tenant: &TenantId,
        namespace: &str,
        group: GroupSpec,
    ) -> Result<Group, Failure> {
        let file = RuleFile {
            groups: vec![group],
        };
        let defaults = self.rule_group_defaults()?;
        let groups = Group::from_rule_file(namespace, &file, defaults, &self.options);
        let mut group = groups.map_err(Failure::invalid)?.swap_remove(0);
        let limits = self.limits.load();
        let min_interval = limits.for_tenant(tenant.as_str()).min_rule_interval;
        group.interval = group.interval.max(min_interval);
        group.is_from_api = true;
        Ok(group.with_tenant(tenant.clone()))
    }

    fn store_rule_group<'a>(
        &'a self,
        tenant: &'a TenantId,
        namespace: &'a str,
        group: GroupSpec,
        by_operator: bool,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let key = stored_rule_group_key(tenant, namespace, &group.name);
            let text = source_tenants::to_yaml_with_author(&group, by_operator);
            let record = encode_stored_group(&group, &text);
            self.store_record(tenant, key, record, &group).await
        })
    }

    fn remove_rule_groups<'a>(
        &'a self,
        tenant: &'a TenantId,
        namespace: &'a str,
        group: Option<&'a str>,
    ) -> BoxFuture<'a, Result<bool, Failure>> {
        Box::pin(async move {
            let prefix = stored_rule_group_key(tenant, namespace, "");
            let wanted = group.map(|group| stored_rule_group_key(tenant, namespace, group));
            let plan = || {
                let pairs = self
                    .coordinator
                    .list_entries_with_key_prefix(&prefix)?
                    .into_iter();
                let deletions: Vec<CoordinationWrite> = pairs
                    .filter(|(key, _)| wanted.as_ref().is_none_or(|wanted| wanted == key))
                    .map(|(key, _)| (key, None))
                    .collect();
                Ok(Some(deletions).filter(|deletions| !deletions.is_empty()))
            };
            self.commit_rule_group_change(plan).await
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_rule_group_keys_round_trip_for_any_name() {
        let tenant = TenantId::new("team-a").unwrap();
        for (namespace, group) in [("a", "b"), ("a/b c", "ü%2F"), ("..", ".")] {
            let key = stored_rule_group_key(&tenant, namespace, group);
            assert_eq!(
                parse_stored_rule_group_key(&key),
                Some((tenant.clone(), namespace.to_owned(), group.to_owned()))
            );
        }
        assert_eq!(parse_stored_rule_group_key(b"rules/stored/a/b"), None);
        assert_eq!(parse_stored_rule_group_key(HAD_SLOS_KEY), None);
    }
}
