//! Stores the rule groups and SLOs that regions share, many in one transaction.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};

use definitions::{Key, Kind, Transaction};
use model::{Failure, TenantId};
use ruler::{Group, GroupSpec, RuleScope, SloPeriod};

use super::source_tenants::split_author;
use super::{
    HAD_SLOS_KEY, NEWER_KEYS_MARKER, SLO_NAMESPACE, StoredRuleGroups, VERSION_KEY,
    encode_stored_group, is_slo_key, stored_rule_group_key, version_after, without_marker,
};

fn record_key(tenant: &TenantId, key: &Key) -> Vec<u8> {
    let is_slo = key.kind() == Some(Kind::Slo);
    let namespace = if is_slo {
        SLO_NAMESPACE
    } else {
        &key.namespace
    };
    stored_rule_group_key(tenant, namespace, &key.name)
}

/// Changes of rule groups and SLOs that are committed together.
pub(in crate::role) struct RuleChanges<'s> {
    store: &'s StoredRuleGroups,
    version: Option<Vec<u8>>,
    /// The keys of each changed tenant after the changes.
    keys: HashMap<TenantId, HashSet<Vec<u8>>>,
    writes: Vec<definitions::Write>,
}

impl StoredRuleGroups {
    pub(in crate::role::rules) fn set_groups_of_files(&self, groups: &[Group]) {
        let file_of = |it: &Group| ((it.tenant.clone(), it.name.clone()), it.file.clone());
        *self.files_of_groups.lock() = groups.iter().map(file_of).collect();
    }

    /// Returns the text of a rule group or SLO as it was stored.
    pub(in crate::role) fn read_text(
        &self,
        tenant: &TenantId,
        key: &Key,
    ) -> Result<Option<Vec<u8>>, Failure> {
        let record = self.coordinator.get(&record_key(tenant, key))?;
        Ok(record.map(|it| without_marker(&it).into_bytes()))
    }

    /// Begins a change. Fails until the limits and the rule files are known.
    pub(in crate::role) fn plan(&self) -> Result<RuleChanges<'_>, Failure> {
        api::RuleStore::rule_group_defaults(self)?;
        Ok(RuleChanges {
            store: self,
            version: self.coordinator.get(VERSION_KEY)?,
            keys: HashMap::new(),
            writes: Vec::new(),
        })
    }

    /// Returns the group that `text` defines, and its record.
    fn parse_shared(
        &self,
        tenant: &TenantId,
        key: &Key,
        text: &[u8],
    ) -> Result<(GroupSpec, Vec<u8>), String> {
        let text = str::from_utf8(text).map_err(|error| error.to_string())?;
        let other_name = || format!("the text does not define {:?}", key.name);
        if key.kind() == Some(Kind::RuleGroup) {
            let group = ruler::parse_rule_group(text, &self.options).map_err(|it| it.join(", "))?;
            if split_author(text).0.is_some() {
                return Err("its first line is a comment that only this region may write".into());
            }
            if group.name != key.name {
                return Err(other_name());
            }
            if let Some(sources) = group.source_tenant_union()? {
                api::check_allowed_source_tenants(&self.limits.load(), tenant, &sources)?;
            }
            let record = encode_stored_group(&group, text);
            return Ok((group, record));
        }

        let slos = ruler::parse_slos(text, SloPeriod::default(), &self.options);
        let slo = match &slos.map_err(|errors| errors.join("; "))?[..] {
            [slo] if slo.id() == key.name => slo.clone(),
            _ => return Err(other_name()),
        };
        // Two definitions of an SLO would record the same series.
        let name = (tenant.clone(), slo.group_name());
        if let Some(file) = self.files_of_groups.lock().get(&name) {
            return Err(format!("the SLO {} is already defined in {file}", key.name));
        }
        let group = slo.to_group_spec(RuleScope::Local, &self.options)?;
        Ok((group, format!("{NEWER_KEYS_MARKER}{text}").into_bytes()))
    }
}

impl RuleChanges<'_> {
    /// Sets or deletes a rule group or SLO. Fails with [`model::Code::Invalid`] if it is rejected.
    pub(in crate::role) fn set(
        &mut self,
        tenant: &TenantId,
        key: &Key,
        text: Option<&[u8]>,
    ) -> Result<(), Failure> {
        let (store, record_key) = (self.store, record_key(tenant, key));
        let keys = match self.keys.entry(tenant.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(store.keys_of_tenant(tenant)?),
        };
        let Some(text) = text else {
            keys.remove(&record_key);
            self.writes.push((record_key, None));
            return Ok(());
        };
        let (group, record) = (store.parse_shared(tenant, key, text)).map_err(Failure::invalid)?;
        store.check_tenant_rule_limits(tenant, keys, &record_key, &group)?;
        if is_slo_key(&record_key) {
            self.writes.push((HAD_SLOS_KEY.to_vec(), Some(Vec::new())));
        }
        keys.insert(record_key.clone());
        self.writes.push((record_key, Some(record)));
        Ok(())
    }

    pub(in crate::role) fn into_transaction(mut self) -> Transaction {
        if !self.writes.is_empty() {
            self.writes.push(version_after(self.version.as_deref()));
        }
        Transaction {
            conditions: vec![(VERSION_KEY.to_vec(), self.version)],
            writes: self.writes,
        }
    }
}
