//! A tenant's own Alertmanager configuration, which must not use the node's files, environment or cloud identity.

use std::path::Path;

use alert::{Config, NotificationTemplates};
use golang::yaml::{self, Kind, Node};

/// Keys of an integration below which the user chooses the names.
const FREE_FORM: [&str; 7] =
    ["attributes", "custom_fields", "details", "fields", "headers", "metadata", "payload"];

/// Reads a document of Mimir's API. All its `template_files` are loaded, whatever `templates` lists.
pub fn read_of_tenant(document: &str) -> Result<(Config, NotificationTemplates), String> {
    let parts = crate::load_block(document, "request", Path::new(""), &|_| None, |top| {
        (top.text("alertmanager_config"), top.text_map("template_files"))
    });
    let (text, files) = parts.map_err(|error| error.to_string())?;
    let text = text.ok_or("alertmanager_config is empty")?;
    let root = yaml::parse(&text).map_err(|error| error.to_string())?;
    for (key, value) in pairs(&root) {
        match key {
            "global" => check_settings(value, &[])?,
            "receivers" => items(value)
                .flat_map(pairs)
                .try_for_each(|(kind, all)| items(all).try_for_each(|one| check_integration(kind, one)))?,
            _ => {}
        }
    }
    let config = Config::parse(&text, Path::new("")).map_err(|error| error.to_string())?;
    // The client reads its settings from a text of their own, in which no value may have become a key.
    for text in super::clients(&config).flat_map(|(_, http)| [http.yaml(), http.sigv4().unwrap_or_default()])
    {
        check_settings(&yaml::parse(text).map_err(|error| error.to_string())?, &[])?;
    }
    super::check(&config)?;
    let templates =
        NotificationTemplates::new(files.iter().map(|(name, text)| (name.as_str(), text.as_str())));
    Ok((config, templates.map_err(|error| error.to_string())?))
}

fn pairs(node: &Node) -> impl Iterator<Item = (&str, &Node)> {
    let pairs = if let Kind::Map(pairs) = &node.kind { &pairs[..] } else { &[] };
    pairs.iter().map(|(key, value)| (key.text().unwrap_or_default(), value))
}

fn items(node: &Node) -> impl Iterator<Item = &Node> {
    if let Kind::List(items) = &node.kind { items.iter() } else { [].iter() }
}

fn is_set(node: &Node) -> bool {
    node.kind != Kind::Null && node.text() != Some("")
}

fn check_integration(kind: &str, integration: &Node) -> Result<(), String> {
    let has = |key: &&str| integration.get("sigv4").and_then(|sigv4| sigv4.get(key)).is_some_and(is_set);
    if kind == "sns_configs" && !["region", "access_key", "secret_key"].iter().all(has) {
        let Node { line, column, .. } = integration;
        return Err(format!(
            "{line}:{column}: sns_configs of a tenant require sigv4 with region, access_key and secret_key"
        ));
    }
    check_settings(integration, &FREE_FORM)
}

fn check_settings(node: &Node, skipped: &[&str]) -> Result<(), String> {
    for (key, value) in pairs(node).filter(|(key, value)| !skipped.contains(key) && is_set(value)) {
        if ["_file", "_path", "_ref"].iter().any(|end| key.ends_with(end))
            || matches!(key, "files" | "profile")
            || key == "proxy_from_environment" && !matches!(value.kind, Kind::Bool(false, _))
        {
            let Node { line, column, .. } = value;
            return Err(format!(
                "{line}:{column}: {key} is not allowed: a tenant cannot use the node's files or environment"
            ));
        }
        check_settings(value, &[])?;
    }
    items(node).try_for_each(|item| check_settings(item, &[]))
}

#[cfg(test)]
mod tests {
    fn read(global: &str, integrations: &str) -> Result<(), String> {
        let text = format!(
            "{{global: {{{global}}}, route: {{receiver: a}}, receivers: [{{name: a, {integrations}}}]}}"
        );
        super::read_of_tenant(&format!("alertmanager_config: {text:?}")).map(drop)
    }

    #[test]
    fn files_and_credentials_of_the_node_are_out_of_reach() {
        for client in [
            "bearer_token_file: x",
            "<<: {tls_config: {ca_file: false}}",
            "http_headers: {details: {files: [x]}}",
            "oauth2: {client_id: a, token_url: 'http://a', client_secret_file: x}",
            "proxy_from_environment: true",
        ] {
            let client = format!("http_config: {{{client}}}");
            for result in
                [read(&client, ""), read("", &format!("webhook_configs: [{{url: 'http://a', {client}}}]"))]
            {
                assert!(result.unwrap_err().contains("is not allowed"), "{client}");
            }
        }
        assert!(
            read("", "webhook_configs: [{url_file: x}]").unwrap_err().contains("url_file is not allowed")
        );
        assert!(
            read("", "sns_configs: [{topic_arn: a, sigv4: {region: b}}]")
                .unwrap_err()
                .contains("require sigv4")
        );
        assert_eq!(read("", "pagerduty_configs: [{routing_key: a, details: {log_file: b}}]"), Ok(()));
    }
}
