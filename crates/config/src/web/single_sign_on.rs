//! The keys `isobar.jwt` and `isobar.trusted_proxy` of the web configuration file.
//!
//! Nothing that grants access has a default, so that a missing line is an error and never widens
//! a mapping.

use std::collections::BTreeMap;

use api::web::{
    JwtIssuer, KeySource, MappedTenants, Mapping, Network, TrustedProxy, validate_header_name,
    validate_key_url,
};
use model::TenantId;

use super::{ROLE_NAMES, parse_roles};
use crate::http::read_http_client_config;
use crate::read_text_file;
use crate::section::Section;

/// Google's issuer, which its tokens name with or without the scheme.
const GOOGLE: &str = "accounts.google.com";

pub(super) fn read_jwt_issuers(isobar_block: &mut Section<'_>) -> Vec<JwtIssuer> {
    let mut issuers: Vec<JwtIssuer> = Vec::new();
    isobar_block.read_subsections("jwt", "isobar.jwt: empty entry", |mut section| {
        let entry = read_jwt_issuer(&mut section);
        if issuers.iter().any(|other| other.issuer == entry.issuer) {
            let message = format!("isobar.jwt: issuer {:?} is listed twice", entry.issuer);
            section.report_validation_error("issuer", message);
        }
        issuers.push(entry);
        section.into_effective_config()
    });
    issuers
}

fn read_jwt_issuer(section: &mut Section<'_>) -> JwtIssuer {
    let issuer = section.read_text("issuer").unwrap_or_default();
    if issuer.is_empty() {
        section.report_validation_error("issuer", "isobar.jwt: issuer is required");
    }
    let audiences = section.read_text_list("audiences");
    if audiences.is_empty() || audiences.iter().any(String::is_empty) {
        section.report_validation_error(
            "audiences",
            "isobar.jwt: audiences is required, or tokens for other applications would be accepted",
        );
    }

    let mut http = read_http_client_config(section, true);
    // A redirect could lead to plain HTTP, so following one must be requested.
    http.follow_redirects &= section.has_value("follow_redirects");
    let mappings = read_mappings(section, "isobar.jwt", None);
    if issuer.trim_start_matches("https://") == GOOGLE && !mappings.iter().all(names_accounts) {
        let message = "isobar.jwt: anyone with a Google account can get a token, so every mapping \
                       of this issuer must match values of hd, email or sub";
        section.report_validation_error("mappings", message);
    }
    JwtIssuer {
        keys: read_key_source(section, &issuer),
        user_claim: section.read_text("user_claim").unwrap_or("sub".into()),
        mappings,
        issuer,
        audiences,
        http,
    }
}

/// Whether `mapping` is limited to a domain or to some accounts.
fn names_accounts(mapping: &Mapping) -> bool {
    let values = ["hd", "email", "sub"].map(|claim| mapping.conditions.get(claim));
    (values.into_iter().flatten()).any(|values| values.iter().all(|value| value != "*"))
}

fn read_key_source(section: &mut Section<'_>, issuer: &str) -> KeySource {
    let url = section.read_text("jwks_url");
    let file = section.read_file_path("jwks_file", "JSON Web Key Set");
    let (key, source) = match (url, file) {
        (None, None) if issuer.is_empty() => return KeySource::Discovery,
        (None, None) => {
            let source = validate_key_url(issuer).map(|()| KeySource::Discovery);
            let hint = |error| format!("{error}; or set jwks_url or jwks_file");
            ("issuer", source.map_err(hint))
        }
        (Some(url), None) => {
            let source = validate_key_url(&url).map(|()| KeySource::Url(url));
            ("jwks_url", source)
        }
        (None, Some(path)) => {
            let describe = |error| format!("failed to read {}: {error}", path.display());
            let text = read_text_file(&path).map_err(describe);
            ("jwks_file", text.map(KeySource::Text))
        }
        (Some(_), Some(_)) => {
            let message = "at most one of jwks_url and jwks_file may be configured";
            ("jwks_file", Err(message.to_owned()))
        }
    };
    source.unwrap_or_else(|error| {
        section.report_validation_error(key, format!("isobar.jwt: {key}: {error}"));
        KeySource::Discovery
    })
}

pub(super) fn read_trusted_proxy(isobar_block: &mut Section<'_>) -> Option<TrustedProxy> {
    const PATH: &str = "isobar.trusted_proxy";
    let mut section = isobar_block.nullable_subsection("trusted_proxy")?;
    let addresses = section.read_text_list("addresses");
    let user_header = section.read_text("user_header");
    let groups_header = section.read_text("groups_header");
    let report = |key: &str, error: &str| {
        section.report_validation_error(key, format!("{PATH}: {key}: {error}"));
    };

    let mut networks = Vec::new();
    for address in &addresses {
        match Network::parse(address) {
            Ok(network) => networks.push(network),
            Err(error) => report("addresses", &error),
        }
    }
    if addresses.is_empty() {
        report("addresses", "at least one is required");
    }
    if user_header.is_none() {
        report("user_header", "is required");
    }
    for (key, header) in [
        ("user_header", &user_header),
        ("groups_header", &groups_header),
    ] {
        if let Some(Err(error)) = header.as_deref().map(validate_header_name) {
            report(key, &error);
        }
    }

    let claims: &[&str] = match groups_header {
        Some(_) => &["user", "groups"],
        None => &["user"],
    };
    let mappings = read_mappings(&mut section, PATH, Some(claims));
    section.into_effective_config();
    Some(TrustedProxy {
        networks,
        user_header: user_header.unwrap_or_default(),
        groups_header,
        mappings,
    })
}

/// Reads the `mappings` of the section at `path`. If `known_claims` are given, they may refer to no
/// others.
fn read_mappings(
    parent: &mut Section<'_>,
    path: &str,
    known_claims: Option<&[&str]>,
) -> Vec<Mapping> {
    let mut mappings = Vec::new();
    parent.read_subsections("mappings", "empty mapping", |mut section| {
        let mapping = Mapping {
            conditions: read_conditions(&mut section, path),
            roles: parse_roles(&section.read_text_list("roles")),
            tenants: read_mapped_tenants(&mut section, path),
        };
        if mapping.roles.is_empty() {
            let message = format!("{path}: the roles of a mapping must be some of {ROLE_NAMES}");
            section.report_validation_error("roles", message);
        }

        let tenants_claim = match &mapping.tenants {
            MappedTenants::FromClaim(claim) => Some(claim),
            MappedTenants::All | MappedTenants::Listed(_) => None,
        };
        for claim in mapping.conditions.keys().chain(tenants_claim) {
            if known_claims.is_some_and(|known| !known.contains(&claim.as_str())) {
                let message = format!(
                    "{path}: unknown claim {claim:?}; there are user and, with groups_header, groups"
                );
                section.report_validation_error("match", message);
            }
        }
        mappings.push(mapping);
        section.into_effective_config()
    });
    if mappings.is_empty() {
        let message = format!("{path}: mappings is required, or no user would have access");
        parent.report_validation_error("mappings", message);
    }
    mappings
}

/// Reads `match`, which has a value or a list of values for each claim.
fn read_conditions(mapping: &mut Section<'_>, path: &str) -> BTreeMap<String, Vec<String>> {
    let mut conditions = BTreeMap::new();
    if let Some(mut section) = mapping.subsection("match") {
        for claim in section.keys_matching(|_| true) {
            let node = section.consume_non_null_yaml_value(claim);
            let values = match node.and_then(|node| node.scalar_text()) {
                Some(value) => vec![value.to_owned()],
                None => section.read_text_list(claim),
            };
            if values.is_empty() || values.iter().any(String::is_empty) {
                let message = format!("{path}: match: claim {claim:?} needs a value");
                section.report_validation_error(claim, message);
            }
            conditions.insert(claim.to_owned(), values);
        }
        section.into_effective_config();
    }
    if conditions.is_empty() {
        let message = format!("{path}: a mapping needs match with at least one claim");
        mapping.report_validation_error("match", message);
    }
    conditions
}

fn read_mapped_tenants(mapping: &mut Section<'_>, path: &str) -> MappedTenants {
    let names = mapping.read_text_list("tenants");
    let claim = mapping.read_text("tenants_claim");
    let all_tenants = mapping.read_bool_or("all_tenants", false);
    let parse_tenant = |name: &String| {
        if name == "*" {
            return Err("use all_tenants: true instead of the tenant \"*\"".to_owned());
        }
        TenantId::new(name).map_err(|error| format!("tenant {name:?}: {error}"))
    };

    let tenants = match (&names[..], claim, all_tenants) {
        ([], None, true) => Ok(MappedTenants::All),
        ([], Some(claim), false) => Ok(MappedTenants::FromClaim(claim)),
        ([_, ..], None, false) => {
            let tenants: Result<_, _> = names.iter().map(parse_tenant).collect();
            tenants.map(MappedTenants::Listed)
        }
        _ => Err(
            "a mapping needs exactly one of tenants, tenants_claim and all_tenants: true"
                .to_owned(),
        ),
    };
    tenants.unwrap_or_else(|error| {
        mapping.report_validation_error("tenants", format!("{path}: {error}"));
        MappedTenants::Listed(Vec::new())
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use api::web::{Role, WebSettings};

    use super::*;
    use crate::web::parse_web_settings;

    fn parse_isobar_block(block: &str) -> Result<WebSettings, String> {
        parse_web_settings(&format!("isobar: {{{block}}}"), "web.yml", Path::new(""))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn issuers_and_proxies_are_read() {
        let settings = parse_isobar_block(
            "jwt: [{issuer: 'https://id.example', audiences: [isobar], mappings: \
               [{match: {groups: [a, b], verified: true}, roles: [read, rules], tenants_claim: org}]}], \
             trusted_proxy: {addresses: [10.0.0.0/8], user_header: X-User, mappings: \
               [{match: {user: '*'}, roles: [silence], all_tenants: true}]}",
        )
        .unwrap();
        assert!(settings.requires_credentials());
        let issuer = &settings.jwt_issuers[0];
        assert_eq!(issuer.keys, KeySource::Discovery);
        assert_eq!(issuer.user_claim, "sub");
        assert!(!issuer.http.follow_redirects);
        let mapping = &issuer.mappings[0];
        assert_eq!(mapping.conditions["groups"], ["a", "b"]);
        assert_eq!(mapping.conditions["verified"], ["true"]);
        assert_eq!(mapping.roles, [Role::Read, Role::Rules]);
        assert_eq!(mapping.tenants, MappedTenants::FromClaim("org".into()));
        let proxy = settings.trusted_proxy.unwrap();
        assert_eq!(proxy.mappings[0].tenants, MappedTenants::All);
    }

    #[test]
    fn a_mapping_for_google_must_name_a_domain_or_accounts() {
        for (condition, is_accepted) in [
            ("hd: example.com", true),
            ("email: [a@example.com], email_verified: true", true),
            ("email: '*'", false),
            ("email_verified: true", false),
        ] {
            let outcome = parse_isobar_block(&format!(
                "jwt: [{{issuer: 'https://accounts.google.com', audiences: [a], mappings: \
                 [{{match: {{{condition}}}, roles: [read], all_tenants: true}}]}}]"
            ));
            assert_eq!(outcome.is_ok(), is_accepted, "{condition}: {outcome:?}");
        }
    }

    #[test]
    fn incomplete_or_unsafe_settings_are_rejected() {
        let issuer = |keys: &str| format!("jwt: [{{{keys}}}]");
        let proxy = |keys: &str| format!("trusted_proxy: {{{keys}}}");
        let mapping = |keys: &str| proxy(&format!("mappings: [{{{keys}}}]"));
        for (block, expected) in [
            (issuer("audiences: [a]"), "issuer is required"),
            (issuer("issuer: 'https://a'"), "audiences is required"),
            (issuer("issuer: 'https://a'"), "mappings is required"),
            (issuer("issuer: 'http://a'"), "must use https"),
            (issuer("issuer: a"), "or set jwks_url or jwks_file"),
            (issuer("issuer: a, jwks_url: 'http://a'"), "must use https"),
            (issuer("jwks_url: a, jwks_file: b"), "at most one of"),
            ("jwt: [{issuer: a}, {issuer: a}]".into(), "listed twice"),
            ("trusted_proxy: null".into(), "at least one is required"),
            (proxy("addresses: [0.0.0.0/0]"), "every client"),
            (proxy("user_header: 'a b'"), "not a valid header name"),
            (mapping("roles: [read]"), "needs match"),
            (mapping("match: {user: null}"), "needs a value"),
            (mapping("match: {groups: a}"), "unknown claim \"groups\""),
            (mapping("roles: [read, root]"), "some of read, write"),
            (mapping("roles: [read]"), "exactly one of tenants"),
            (mapping("tenants: [a], all_tenants: true"), "exactly one of"),
            (mapping("tenants: ['*']"), "use all_tenants"),
        ] {
            let error = parse_isobar_block(&block).unwrap_err();
            assert!(error.contains(expected), "{block}: {error}");
        }
    }
}
