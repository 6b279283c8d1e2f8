//! Reads and validates `kubernetes_sd_configs`.
//!
//! Source: upstream `discovery/kubernetes/kubernetes.go` (`SDConfig.UnmarshalYAML`).

use discovery::Discovery;
use discovery::kubernetes::{Access, Attach, Kubernetes, Role, Selector};
use http_client::HttpConfig;

use crate::http;
use crate::section::Section;

pub(super) fn read_kubernetes_sd(section: &mut Section<'_>, sources: &mut Vec<Discovery>) {
    let key = "kubernetes_sd_configs";
    section.read_subsections(
        key,
        "empty or null section in kubernetes_sd_configs",
        |mut item| {
            let http = http::read_http_client_config(&mut item, true);
            let namespaces = item.subsection("namespaces").map(|mut namespaces| {
                let own_namespace = namespaces.read_bool_or_false("own_namespace");
                let names = namespaces.read_text_list("names");
                item.record_effective_value("namespaces", namespaces.into_effective_config());
                (own_namespace, names)
            });
            let (own_namespace, names) = namespaces.unwrap_or_default();
            let access = read_kubernetes_api_access(&mut item, http, own_namespace);

            let role = read_kubernetes_role(&mut item, "role");
            if role.is_none() && !item.has_value("role") {
                item.report_validation_error(
                    "role",
                    format!(
                        "role missing (one of: {})",
                        kubernetes_role_names().join(", ")
                    ),
                );
            }
            let selectors = read_kubernetes_selectors(&mut item, role);
            let attach = read_kubernetes_attach_metadata_config(&mut item);

            if let (Some(access), Some(role)) = (access, role) {
                sources.push(Discovery::Kubernetes(Box::new(Kubernetes {
                    access,
                    role,
                    namespaces: names,
                    own_namespace,
                    selectors,
                    attach,
                    filter: Default::default(),
                })));
            }
            item.into_effective_config()
        },
    );
}

pub(crate) fn read_kubernetes_api_access(
    item: &mut Section<'_>,
    http: HttpConfig,
    own_namespace: bool,
) -> Option<Access> {
    let server = item.read_url("api_server");
    let file = item.read_file_path("kubeconfig_file", "kubeconfig");
    let has_custom_client = http != HttpConfig::default();

    let problem = match (&server, &file) {
        (Some(_), Some(_)) => "cannot use 'kubeconfig_file' and 'api_server' simultaneously",
        (None, Some(_)) if has_custom_client => {
            "cannot use a custom HTTP client configuration together with 'kubeconfig_file'"
        }
        (None, None) if has_custom_client => {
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
        item.report_validation_error("", problem);
        return None;
    }

    Some(match (server, file) {
        (Some(url), _) => Access::Server {
            url,
            http: Box::new(http),
        },
        (None, Some(file)) => Access::KubeConfig(file),
        (None, None) => {
            let service_variable = |suffix: &str| {
                let env = item.reader.env;
                env(&format!("KUBERNETES_SERVICE_{suffix}")).filter(|value| !value.is_empty())
            };
            Access::InCluster {
                service: service_variable("HOST").zip(service_variable("PORT")),
            }
        }
    })
}

fn kubernetes_role_names() -> [&'static str; 6] {
    Role::ALL.map(Role::as_str)
}

fn read_kubernetes_role(item: &mut Section<'_>, key: &str) -> Option<Role> {
    let name = item.read_enum_string(key, &kubernetes_role_names())?;
    Role::ALL.into_iter().find(|role| role.as_str() == name)
}

fn read_kubernetes_selectors(item: &mut Section<'_>, item_role: Option<Role>) -> Vec<Selector> {
    let mut selectors: Vec<Selector> = Vec::new();
    item.read_subsections(
        "selectors",
        "empty or null section in selectors",
        |mut section| {
            let selected = read_kubernetes_role(&mut section, "role");
            let label = section.read_text("label").unwrap_or_default();
            let field = section.read_text("field").unwrap_or_default();
            if let Err(problem) = check_label_selector(&label) {
                section.report_validation_error("label", problem);
            }
            if let Err(problem) = check_field_selector(&field) {
                section.report_validation_error("field", problem);
            }

            let Some(selected) = selected else {
                if !section.has_value("role") {
                    section.report_validation_error("role", "a selector requires a role");
                }
                return section.into_effective_config();
            };
            if selectors.iter().any(|other| other.role == selected) {
                section.report_validation_error(
                    "role",
                    format!("duplicated selector role: {}", selected.as_str()),
                );
            }
            if let Some(role) = item_role
                && !allowed_kubernetes_selector_roles(role).contains(&selected)
            {
                let allowed: Vec<&str> = allowed_kubernetes_selector_roles(role)
                    .iter()
                    .map(|role| role.as_str())
                    .collect();
                let message = format!(
                    "{} role supports only {} selectors",
                    role.as_str(),
                    allowed.join(", ")
                );
                section.report_validation_error("role", message);
            }

            selectors.push(Selector {
                role: selected,
                label,
                field,
            });
            section.into_effective_config()
        },
    );
    selectors
}

/// Returns the selector roles that are allowed when targets are discovered by `role`.
fn allowed_kubernetes_selector_roles(role: Role) -> &'static [Role] {
    match role {
        Role::Pod => &[Role::Pod, Role::Node],
        Role::Service => &[Role::Service],
        Role::EndpointSlice => &[Role::Pod, Role::Service, Role::EndpointSlice],
        Role::Endpoints => &[Role::Pod, Role::Service, Role::Endpoints],
        Role::Node => &[Role::Node],
        Role::Ingress => &[Role::Ingress],
    }
}

/// Validates the syntax of a field selector such as `a=b,c!=d`.
fn check_field_selector(selector: &str) -> Result<(), String> {
    let invalid_term = selector
        .split(',')
        .find(|term| !term.is_empty() && !term.contains('='));
    invalid_term.map_or(Ok(()), |term| {
        Err(format!(
            "invalid selector: {selector:?}; can't understand {term:?}"
        ))
    })
}

/// Validates the syntax of a label selector: comma-separated terms such as `a=b`, `a!=b`, `a`,
/// `!a`, `a in (b, c)`, `a notin (b)` and `a>1`.
pub(crate) fn check_label_selector(selector: &str) -> Result<(), String> {
    let mut rest = selector.trim();
    while !rest.is_empty() {
        let syntax_error =
            || format!("invalid label selector {selector:?}: cannot understand {rest:?}");
        // A comma within the parentheses of `a in (b, c)` does not end the selector term.
        let set_start = rest
            .find('(')
            .filter(|open| rest.find(',').is_none_or(|comma| *open < comma));
        let end = match set_start {
            Some(open) => open + rest[open..].find(')').ok_or_else(syntax_error)? + 1,
            None => rest.find(',').unwrap_or(rest.len()),
        };

        let term = rest[..end].trim();
        let (key, has_valid_operator) = match set_start {
            Some(open) => {
                let words: Vec<&str> = rest[..open].split_whitespace().collect();
                match words.as_slice() {
                    [key, "in" | "notin"] => (*key, true),
                    _ => return Err(syntax_error()),
                }
            }
            None => match term.find(['=', '!', '<', '>']) {
                Some(0) => (term.trim_start_matches('!').trim(), term.starts_with('!')),
                Some(at) => (
                    term[..at].trim(),
                    !term[at..].starts_with('!') || term[at..].starts_with("!="),
                ),
                None => (term, true),
            },
        };

        let is_key_char = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
        if !has_valid_operator || key.is_empty() || !key.chars().all(is_key_char) {
            return Err(syntax_error());
        }

        rest = rest[end..].trim_start();
        rest = match rest.strip_prefix(',') {
            Some(remaining) if !remaining.trim().is_empty() => remaining.trim_start(),
            None if rest.is_empty() => "",
            _ => return Err(format!("invalid label selector {selector:?}")),
        };
    }
    Ok(())
}

fn read_kubernetes_attach_metadata_config(item: &mut Section<'_>) -> Attach {
    let Some(mut section) = item.subsection("attach_metadata") else {
        return Attach::default();
    };
    let attach = Attach {
        node: section.read_bool_or_false("node"),
        namespace: section.read_bool_or_false("namespace"),
        deployment: section.read_bool_or_false("deployment"),
        job: section.read_bool_or_false("job"),
        cronjob: section.read_bool_or_false("cronjob"),
    };
    item.record_effective_value("attach_metadata", section.into_effective_config());
    attach
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_and_field_selector_syntax_is_validated() {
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
            assert_eq!(check_label_selector(selector), Ok(()), "{selector}");
        }

        for selector in [
            "a b=c",
            "=b",
            "a in b,c (",
            "a in (b",
            "a is (b)",
            "a=b,,c",
            "a=b,",
            "ä=b",
            "a in (b) c",
        ] {
            assert!(check_label_selector(selector).is_err(), "{selector}");
        }
        assert_eq!(
            check_field_selector("spec.nodeName=n,status.phase!=Running"),
            Ok(())
        );
        assert!(check_field_selector("spec.nodeName").is_err());
    }
}
