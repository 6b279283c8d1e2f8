//! Reads the rule groups that earlier versions stored without naming their author.

use definitions::Key;
use model::TenantId;
use ruler::Group;

use super::StoredRuleGroups;

impl StoredRuleGroups {
    /// Whether `group`, whose stored `text` names no author, may be the operator's. The operator's
    /// requests name no tenant, so only a local group of the default tenant can be theirs.
    pub(super) fn may_be_stored_by_operator(
        &self,
        group: &Group,
        text: &str,
        default_tenant: &TenantId,
    ) -> bool {
        let key = Key::of_rule_group(group.tenant.as_str(), &group.file, &group.name);
        let get = |key: &[u8]| self.coordinator.get(key);
        group.tenant == *default_tenant
            && definitions::is_applied_content(get, &key, text.as_bytes()) == Ok(false)
    }
}
