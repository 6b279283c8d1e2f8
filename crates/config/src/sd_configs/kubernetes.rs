//! `kubernetes_sd_configs`.
//!
//! Source: upstream `discovery/kubernetes/kubernetes.go` (`SDConfig.UnmarshalYAML`).

use discovery::Discovery;
use discovery::kubernetes::{Access, Attach, Kubernetes, Role, Selector};
use http_client::HttpConfig;

use crate::http;
use crate::section::Section;

/// Reads the items.
pub(super) fn kubernetes(section: &mut Section<'_>, found: &mut Vec<Discovery>) {
    let key = "kubernetes_sd_configs";
    section.sections(key, "empty or null section in kubernetes_sd_configs", |mut item| {
        let http = http::client(&mut item, true);
        let namespaces = item.section("namespaces").map(|mut namespaces| {
            let own = namespaces.flag("own_namespace");
            let names = namespaces.texts("names");
            item.put("namespaces", namespaces.finish());
            (own, names)
        });
        let (own_namespace, names) = namespaces.unwrap_or_default();
        let access = access(&mut item, http, own_namespace);
        let role = role(&mut item, "role");
        if role.is_none() && !item.has("role") {
            item.problem("role", format!("role missing (one of: {})", roles().join(", ")));
        }
        let selectors = selectors(&mut item, role);
        let attach = attach(&mut item);
        if let (Some(access), Some(role)) = (access, role) {
            found.push(Discovery::Kubernetes(Box::new(Kubernetes {
                access,
                role,
                namespaces: names,
                own_namespace,
                selectors,
                attach,
            })));
        }
        item.finish()
    });
}

pub(crate) fn access(item: &mut Section<'_>, http: HttpConfig, own_namespace: bool) -> Option<Access> {
    let server = item.url("api_server");
    let file = item.file("kubeconfig_file", "kubeconfig");
    let own_client = http != HttpConfig::default();
    let problem = match (&server, &file) {
        (Some(_), Some(_)) => "cannot use 'kubeconfig_file' and 'api_server' simultaneously",
        (None, Some(_)) if own_client => {
            "cannot use a custom HTTP client configuration together with 'kubeconfig_file'"
        }
        (None, None) if own_client => {
            "to use custom HTTP client configuration please provide the 'api_server' URL explicitly"
        }
        (Some(_), None) if own_namespace => {
            "cannot use 'api_server' and 'namespaces.own_namespace' simultaneously"
        }
        (None, Some(_)) if own_namespace => {
            "cannot use 'kubeconfig_file' and 'namespaces.own_namespace' simultaneously"
        }
        _ => "",
    };
    if !problem.is_empty() {
        item.problem("", problem);
        return None;
    }
    Some(match (server, file) {
        (Some(url), _) => Access::Server { url, http: Box::new(http) },
        (None, Some(file)) => Access::KubeConfig(file),
        (None, None) => {
            let of_service = |what: &str| {
                let env = item.reader.env;
                env(&format!("KUBERNETES_SERVICE_{what}")).filter(|value| !value.is_empty())
            };
            Access::InCluster { service: of_service("HOST").zip(of_service("PORT")) }
        }
    })
}

fn roles() -> [&'static str; 6] {
    Role::ALL.map(Role::as_str)
}

fn role(item: &mut Section<'_>, key: &str) -> Option<Role> {
    let name = item.one_of(key, &roles())?;
    Role::ALL.into_iter().find(|role| role.as_str() == name)
}

fn selectors(item: &mut Section<'_>, role_of_item: Option<Role>) -> Vec<Selector> {
    let mut selectors: Vec<Selector> = Vec::new();
    item.sections("selectors", "empty or null section in selectors", |mut section| {
        let selected = role(&mut section, "role");
        let label = section.text("label").unwrap_or_default();
        let field = section.text("field").unwrap_or_default();
        if let Err(problem) = check_labels(&label) {
            section.problem("label", problem);
        }
        if let Err(problem) = check_fields(&field) {
            section.problem("field", problem);
        }
        let Some(selected) = selected else {
            if !section.has("role") {
                section.problem("role", "a selector requires a role");
            }
            return section.finish();
        };
        if selectors.iter().any(|other| other.role == selected) {
            section.problem("role", format!("duplicated selector role: {}", selected.as_str()));
        }
        if let Some(role) = role_of_item
            && !selectable(role).contains(&selected)
        {
            let allowed: Vec<&str> = selectable(role).iter().map(|role| role.as_str()).collect();
            let message = format!("{} role supports only {} selectors", role.as_str(), allowed.join(", "));
            section.problem("role", message);
        }
        selectors.push(Selector { role: selected, label, field });
        section.finish()
    });
    selectors
}

/// What can be selected where targets are found by `role`.
fn selectable(role: Role) -> &'static [Role] {
    match role {
        Role::Pod => &[Role::Pod, Role::Node],
        Role::Service => &[Role::Service],
        Role::EndpointSlice => &[Role::Pod, Role::Service, Role::EndpointSlice],
        Role::Endpoints => &[Role::Pod, Role::Service, Role::Endpoints],
        Role::Node => &[Role::Node],
        Role::Ingress => &[Role::Ingress],
    }
}

/// Fails on what cannot be a field selector: `a=b,c!=d`.
fn check_fields(selector: &str) -> Result<(), String> {
    let bad = selector.split(',').find(|term| !term.is_empty() && !term.contains('='));
    bad.map_or(Ok(()), |term| Err(format!("invalid selector: {selector:?}; can't understand {term:?}")))
}

/// Fails on what cannot be a label selector: `a=b`, `a!=b`, `a`, `!a`, `a in (b, c)`, `a notin (b)`, `a>1`, with commas.
pub(crate) fn check_labels(selector: &str) -> Result<(), String> {
    let mut rest = selector.trim();
    while !rest.is_empty() {
        let bad = || format!("invalid label selector {selector:?}: cannot understand {rest:?}");
        // A comma within parentheses ends no term.
        let closed = rest.find('(').filter(|open| rest.find(',').is_none_or(|comma| *open < comma));
        let end = match closed {
            Some(open) => open + rest[open..].find(')').ok_or_else(bad)? + 1,
            None => rest.find(',').unwrap_or(rest.len()),
        };
        let term = rest[..end].trim();
        let (key, says) = match closed {
            Some(open) => {
                let words: Vec<&str> = rest[..open].split_whitespace().collect();
                match words.as_slice() {
                    [key, "in" | "notin"] => (*key, true),
                    _ => return Err(bad()),
                }
            }
            None => match term.find(['=', '!', '<', '>']) {
                Some(0) => (term.trim_start_matches('!').trim(), term.starts_with('!')),
                Some(at) => (term[..at].trim(), !term[at..].starts_with('!') || term[at..].starts_with("!=")),
                None => (term, true),
            },
        };
        let is_key = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
        if !says || key.is_empty() || !key.chars().all(is_key) {
            return Err(bad());
        }
        rest = rest[end..].trim_start();
        rest = match rest.strip_prefix(',') {
            Some(more) if !more.trim().is_empty() => more.trim_start(),
            None if rest.is_empty() => "",
            _ => return Err(format!("invalid label selector {selector:?}")),
        };
    }
    Ok(())
}

fn attach(item: &mut Section<'_>) -> Attach {
    let Some(mut section) = item.section("attach_metadata") else { return Attach::default() };
    let attach = Attach {
        node: section.flag("node"),
        namespace: section.flag("namespace"),
        deployment: section.flag("deployment"),
        job: section.flag("job"),
        cronjob: section.flag("cronjob"),
    };
    item.put("attach_metadata", section.finish());
    attach
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_are_checked() {
        let good = [
            "",
            "a=b",
            "a==b,c!=d",
            "app.kubernetes.io/name=x",
            "a",
            "!a",
            "a in (b, c), d notin (e)",
            "a>1",
            "a=",
        ];
        for selector in good {
            assert_eq!(check_labels(selector), Ok(()), "{selector}");
        }
        for selector in
            ["a b=c", "=b", "a in b,c (", "a in (b", "a is (b)", "a=b,,c", "a=b,", "ä=b", "a in (b) c"]
        {
            assert!(check_labels(selector).is_err(), "{selector}");
        }
        assert_eq!(check_fields("spec.nodeName=n,status.phase!=Running"), Ok(()));
        assert!(check_fields("spec.nodeName").is_err());
    }
}
