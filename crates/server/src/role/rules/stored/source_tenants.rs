//! Applies `allowed_source_tenants` whenever the stored rule groups are loaded.
//!
//! The operator's groups are exempt, so a group with `source_tenants` starts with a YAML comment
//! that names its author. Shared groups have none, because regions compare their texts.

use model::TenantId;
use ruler::{Group, GroupSpec};

use super::{NEWER_KEYS_MARKER, StoredRuleGroups};

const BY_OPERATOR: &str = "# stored by the operator\n";
const BY_TENANT: &str = "# stored by the tenant\n";

/// Returns the text under which a group is stored that is not shared.
pub(super) fn to_yaml_with_author(group: &GroupSpec, by_operator: bool) -> String {
    let comment = match by_operator {
        _ if group.source_tenants.is_empty() => "",
        true => BY_OPERATOR,
        false => BY_TENANT,
    };
    format!("{comment}{}", group.to_yaml_document())
}

/// Returns whether the operator has stored `text`, if it names its author, and the rest of it.
pub(super) fn split_author(text: &str) -> (Option<bool>, &str) {
    [(BY_OPERATOR, true), (BY_TENANT, false)]
        .into_iter()
        .find_map(|(comment, by_operator)| Some((Some(by_operator), text.strip_prefix(comment)?)))
        .unwrap_or((None, text))
}

impl StoredRuleGroups {
    /// Fails if `group`, which was loaded from `record`, may not read its source tenants now.
    pub(super) fn check_source_tenants(
        &self,
        group: &Group,
        record: &[u8],
        default_tenant: &TenantId,
    ) -> Result<(), String> {
        let Some(sources) = &group.source_tenants else {
            return Ok(());
        };
        let record = String::from_utf8_lossy(record);
        let (by_operator, text) =
            split_author(record.strip_prefix(NEWER_KEYS_MARKER).unwrap_or(&record));
        let is_exempt = by_operator
            .unwrap_or_else(|| self.may_be_stored_by_operator(group, text, default_tenant));
        if is_exempt {
            return Ok(());
        }
        api::check_allowed_source_tenants(&self.limits.load(), &group.tenant, sources)
    }
}
