//! What an authenticated user may do, and how the claims of single sign-on determine it.
//!
//! A role is always granted together with its tenants. A user who administers one tenant and reads
//! another must not end up administering both.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::TenantId;
use model::text::first_chars;
use serde_json::Value;

use super::Role;
use super::failure::{AuthFailure, FailureReason};

/// The value in a condition that matches any value of the claim.
const ANY_VALUE: &str = "*";
/// How much of a claim a rejection shows.
const MAX_SHOWN_VALUES: usize = 20;
const MAX_SHOWN_CHARS: usize = 100;

/// Roles, and the tenants to which they apply.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Grant {
    pub(crate) roles: Vec<Role>,
    /// `None` stands for all tenants and for the endpoints that cover the whole node.
    pub(crate) tenants: Option<Arc<[TenantId]>>,
}

impl Grant {
    pub(crate) fn includes_role(&self, role: Role) -> bool {
        let has = |role| self.roles.contains(&role);
        has(role) || has(Role::Admin) || role == Role::Alerts && has(Role::Write)
    }
}

/// Returns the tenants that any of `grants` covers, or `None` if one covers all.
pub(crate) fn union_of_tenants(grants: &[&Grant]) -> Option<Arc<[TenantId]>> {
    if let [only] = grants {
        return only.tenants.clone();
    }
    let mut tenants = BTreeSet::new();
    for grant in grants {
        tenants.extend(grant.tenants.as_deref()?);
    }
    Some(tenants.into_iter().cloned().collect())
}

/// Grants roles to the users whose claims meet its conditions.
#[derive(Clone, Debug, PartialEq)]
pub struct Mapping {
    /// The accepted values of each claim. Every listed claim must have one of its values.
    pub conditions: BTreeMap<String, Vec<String>>,
    /// The roles that are granted.
    pub roles: Vec<Role>,
    /// The tenants to which the roles apply.
    pub tenants: MappedTenants,
}

/// The tenants for which a [`Mapping`] grants its roles.
#[derive(Clone, Debug, PartialEq)]
pub enum MappedTenants {
    /// All tenants, and the endpoints that cover the whole node.
    All,
    /// These tenants.
    Listed(Vec<TenantId>),
    /// The tenants that this claim names.
    FromClaim(String),
}

impl Mapping {
    fn grant_for_claims(&self, claims: &Value) -> Option<Grant> {
        let is_met = |(name, accepted): (&String, &Vec<String>)| {
            let is_accepted =
                |value: &String| accepted.iter().any(|one| one == value || one == ANY_VALUE);
            claim_values(claims, name).iter().any(is_accepted)
        };
        if self.conditions.is_empty() || !self.conditions.iter().all(is_met) {
            return None;
        }

        let tenants: Option<Arc<[TenantId]>> = match &self.tenants {
            MappedTenants::All => None,
            MappedTenants::Listed(tenants) => Some(tenants.as_slice().into()),
            // A claim such as `groups` also has values that cannot be the name of a tenant.
            MappedTenants::FromClaim(claim) => {
                let names = claim_values(claims, claim);
                let valid = names.iter().filter_map(|name| TenantId::new(name).ok());
                Some(valid.collect())
            }
        };
        if tenants.as_ref().is_some_and(|tenants| tenants.is_empty()) {
            return None;
        }
        Some(Grant {
            roles: self.roles.clone(),
            tenants,
        })
    }
}

/// Returns a grant for each of the `mappings` that the `claims` of `user` match. Fails if there is
/// none.
pub(super) fn grants_for_claims(
    mappings: &[Mapping],
    user: &str,
    claims: &Value,
) -> Result<Vec<Grant>, AuthFailure> {
    let grants = mappings.iter().filter_map(|it| it.grant_for_claims(claims));
    let grants = Vec::from_iter(grants);
    if grants.is_empty() {
        let failure = FailureReason::NoMapping.for_user(user);
        return Err(failure.with_detail(describe_mapped_claims(mappings, claims)));
    }
    Ok(grants)
}

/// Lists the values of the claims that `mappings` read. Other claims may be private.
fn describe_mapped_claims(mappings: &[Mapping], claims: &Value) -> String {
    let mut names = BTreeSet::new();
    for mapping in mappings {
        names.extend(mapping.conditions.keys());
        if let MappedTenants::FromClaim(name) = &mapping.tenants {
            names.insert(name);
        }
    }
    let describe = |name: &String| {
        let values = claim_values(claims, name);
        let shown = values.iter().take(MAX_SHOWN_VALUES);
        let shown = Vec::from_iter(shown.map(|value| first_chars(value, MAX_SHOWN_CHARS)));
        match values.len() {
            // Entra ID refers to its API for more than 200 groups.
            0 if claims["_claim_names"].get(name).is_some() => {
                format!("{name} was left out by the issuer, because it has too many values")
            }
            0 => format!("{name} is missing"),
            1..=MAX_SHOWN_VALUES => format!("{name} is {shown:?}"),
            count => format!("{name} is {shown:?} and {} more", count - MAX_SHOWN_VALUES),
        }
    };
    Vec::from_iter(names.into_iter().map(describe)).join("; ")
}

/// Returns the non-empty values of the claim `name` as text: one for a scalar, several for a list.
pub(super) fn claim_values(claims: &Value, name: &str) -> Vec<String> {
    let as_text = |value: &Value| match value {
        Value::String(text) if !text.is_empty() => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        _ => None,
    };
    match find_claim(claims, name) {
        // OAuth 2.0 separates scopes by spaces.
        Some(Value::String(scopes)) if matches!(name, "scope" | "scp") => {
            scopes.split_whitespace().map(str::to_owned).collect()
        }
        Some(Value::Array(values)) => values.iter().filter_map(as_text).collect(),
        value => value.and_then(as_text).into_iter().collect(),
    }
}

/// Finds a claim by its name, or a nested one by a path with dots. Names can contain dots
/// themselves, as in `kubernetes.io.namespace`.
fn find_claim<'c>(claims: &'c Value, path: &str) -> Option<&'c Value> {
    claims.get(path).or_else(|| {
        path.match_indices('.')
            .find_map(|(dot, _)| find_claim(claims.get(&path[..dot])?, &path[dot + 1..]))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn reader_mapping(conditions: &[(&str, &str)], tenants: MappedTenants) -> Mapping {
        let condition = |(name, value): &(&str, &str)| (name.to_string(), vec![value.to_string()]);
        Mapping {
            conditions: conditions.iter().map(condition).collect(),
            roles: vec![Role::Read],
            tenants,
        }
    }

    #[test]
    fn a_mapping_applies_only_if_all_its_conditions_are_met() {
        let claims = json!({
            "groups": ["sre", "dev"], "email_verified": true, "scope": "openid metrics",
            "empty": "", "none": [], "kubernetes.io": {"namespace": "shop"},
            "https://example.com/team": "red",
        });
        for (conditions, applies) in [
            (&[("groups", "dev"), ("email_verified", "true")][..], true),
            (&[("scope", "metrics")], true),
            (&[("kubernetes.io.namespace", "shop")], true),
            (&[("https://example.com/team", "*")], true),
            (&[("groups", "dev"), ("email_verified", "false")], false),
            (&[("groups", "sr")], false),
            (&[("empty", "*")], false),
            (&[("none", "*")], false),
            (&[("absent", "*")], false),
            (&[("kubernetes.io", "*")], false),
            (&[], false),
        ] {
            let grant = reader_mapping(conditions, MappedTenants::All).grant_for_claims(&claims);
            assert_eq!(grant.is_some(), applies, "{conditions:?}");
        }
    }

    #[test]
    fn a_rejection_shows_the_claims_that_mappings_read_and_no_others() {
        let conditions = [("groups", "shop"), ("roles", "a"), ("scope", "b")];
        let mappings = [reader_mapping(&conditions, MappedTenants::All)];
        let claims = json!({"groups": ["/shop"], "_claim_names": {"roles": "src1"}, "pin": "1234"});
        let failure = grants_for_claims(&mappings, "u", &claims).unwrap_err();
        let expected = r#": groups is ["/shop"]; roles was left out by the issuer, because it has too many values; scope is missing"#;
        assert!(failure.description().ends_with(expected), "{failure:?}");
    }

    #[test]
    fn a_claim_without_a_valid_tenant_grants_nothing() {
        let mapping = reader_mapping(&[("sub", "*")], MappedTenants::FromClaim("org".into()));
        for org in [json!(null), json!(""), json!([]), json!("a|b"), json!({})] {
            let claims = json!({"sub": "u", "org": org});
            assert_eq!(mapping.grant_for_claims(&claims), None, "{org}");
        }
        let grant = mapping.grant_for_claims(&json!({"sub": "u", "org": ["a", "/b"]}));
        assert_eq!(
            grant.unwrap().tenants.unwrap()[..],
            [TenantId::new("a").unwrap()]
        );
    }
}
