//! A tenant's own Alertmanager configuration, which must not use the node's files, environment or
//! cloud identity.

use std::path::Path;

use alert::{Config, NotificationTemplates};
use golang::yaml::{self, Kind, Node};

/// The keys of a receiver integration that hold user-defined keys, which are not checked for
/// references to the node's files.
const FREE_FORM_KEYS: [&str; 7] = [
    "attributes",
    "custom_fields",
    "details",
    "fields",
    "headers",
    "metadata",
    "payload",
];

/// Loads a tenant's configuration from a document of Mimir's API. All its `template_files` are
/// loaded, regardless of `templates`.
pub fn load_tenant_config(document: &str) -> Result<(Config, NotificationTemplates), String> {
    let parts =
        crate::load_standalone_yaml_mapping(document, "request", Path::new(""), &|_| None, |top| {
            (
                top.read_text("alertmanager_config"),
                top.read_text_map("template_files"),
            )
        });
    let (text, files) = parts.map_err(|error| error.to_string())?;
    let text = text.ok_or("alertmanager_config is empty")?;

    let root = yaml::parse_yaml_document(&text).map_err(|error| error.to_string())?;
    for (key, value) in yaml_map_entries(&root) {
        match key {
            "global" => reject_file_and_environment_references(value, &[])?,
            "receivers" => yaml_list_items(value)
                .flat_map(yaml_map_entries)
                .try_for_each(|(kind, integrations)| {
                    yaml_list_items(integrations).try_for_each(|integration| {
                        validate_tenant_receiver_integration(kind, integration)
                    })
                })?,
            _ => {}
        }
    }

    let mut config = Config::parse(&text, Path::new("")).map_err(|error| error.to_string())?;
    // HTTP client settings are parsed again from separate YAML text. Check that text for references
    // to the node's files too, in case a value of the original document parses as a key there.
    for text in super::http_configs(&config).flat_map(|(_, http)| {
        [
            http.http_config_yaml(),
            http.sigv4_yaml().unwrap_or_default(),
        ]
    }) {
        reject_file_and_environment_references(
            &yaml::parse_yaml_document(text).map_err(|error| error.to_string())?,
            &[],
        )?;
    }
    super::check_http_configs(&mut config)?;

    let templates = NotificationTemplates::new(
        files
            .iter()
            .map(|(name, text)| (name.as_str(), text.as_str())),
    );
    Ok((config, templates.map_err(|error| error.to_string())?))
}

fn yaml_map_entries(node: &Node) -> impl Iterator<Item = (&str, &Node)> {
    let pairs = if let Kind::Map(pairs) = &node.kind {
        &pairs[..]
    } else {
        &[]
    };
    pairs
        .iter()
        .map(|(key, value)| (key.scalar_text().unwrap_or_default(), value))
}

fn yaml_list_items(node: &Node) -> impl Iterator<Item = &Node> {
    if let Kind::List(items) = &node.kind {
        items.iter()
    } else {
        [].iter()
    }
}

fn has_non_empty_value(node: &Node) -> bool {
    node.kind != Kind::Null && node.scalar_text() != Some("")
}

fn validate_tenant_receiver_integration(kind: &str, integration: &Node) -> Result<(), String> {
    let has = |key: &&str| {
        integration
            .get("sigv4")
            .and_then(|sigv4| sigv4.get(key))
            .is_some_and(has_non_empty_value)
    };
    if kind == "sns_configs" && !["region", "access_key", "secret_key"].iter().all(has) {
        let Node { line, column, .. } = integration;
        return Err(format!(
            "{line}:{column}: sns_configs of a tenant require sigv4 with region, access_key and secret_key"
        ));
    }
    reject_file_and_environment_references(integration, &FREE_FORM_KEYS)
}

fn reject_file_and_environment_references(
    node: &Node,
    skipped_keys: &[&str],
) -> Result<(), String> {
    for (key, value) in yaml_map_entries(node)
        .filter(|(key, value)| !skipped_keys.contains(key) && has_non_empty_value(value))
    {
        if ["_file", "_path", "_ref"]
            .iter()
            .any(|suffix| key.ends_with(suffix))
            || matches!(key, "files" | "profile")
            || key == "proxy_from_environment" && !matches!(value.kind, Kind::Bool(false, _))
        {
            let Node { line, column, .. } = value;
            return Err(format!(
                "{line}:{column}: {key} is not allowed: a tenant cannot use the node's files or environment"
            ));
        }
        reject_file_and_environment_references(value, &[])?;
    }
    yaml_list_items(node).try_for_each(|item| reject_file_and_environment_references(item, &[]))
}

#[cfg(test)]
mod tests {
    fn load_test_tenant_config(global: &str, integrations: &str) -> Result<(), String> {
        let text = format!(
            "{{global: {{{global}}}, route: {{receiver: a}}, receivers: [{{name: a, {integrations}}}]}}"
        );
        super::load_tenant_config(&format!("alertmanager_config: {text:?}")).map(drop)
    }

    #[test]
    fn tenants_cannot_use_node_files_or_credentials() {
        for client in [
            "bearer_token_file: x",
            "<<: {tls_config: {ca_file: false}}",
            "http_headers: {details: {files: [x]}}",
            "oauth2: {client_id: a, token_url: 'http://a', client_secret_file: x}",
            "proxy_from_environment: true",
        ] {
            let client = format!("http_config: {{{client}}}");
            for result in [
                load_test_tenant_config(&client, ""),
                load_test_tenant_config(
                    "",
                    &format!("webhook_configs: [{{url: 'http://a', {client}}}]"),
                ),
            ] {
                assert!(result.unwrap_err().contains("is not allowed"), "{client}");
            }
        }

        assert!(
            load_test_tenant_config("", "webhook_configs: [{url_file: x}]")
                .unwrap_err()
                .contains("url_file is not allowed")
        );
        assert!(
            load_test_tenant_config("", "sns_configs: [{topic_arn: a, sigv4: {region: b}}]")
                .unwrap_err()
                .contains("require sigv4")
        );
        assert_eq!(
            load_test_tenant_config(
                "",
                "pagerduty_configs: [{routing_key: a, details: {log_file: b}}]"
            ),
            Ok(())
        );
    }
}
