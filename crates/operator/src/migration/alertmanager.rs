//! The fields of an `Alertmanager` object.

use serde_json::{Map, Value, json};

use super::{Migration, Source, items, text};
use crate::{Kind, SecretKind};

/// The fields of `alertmanagerConfiguration.global`, with their keys in a configuration file.
const GLOBAL_FIELDS: [(&str, &str); 12] = [
    ("httpConfig", "http_config"),
    ("opsGenieApiKey", "opsgenie_api_key"),
    ("pagerdutyUrl", "pagerduty_url"),
    ("resolveTimeout", "resolve_timeout"),
    ("slackApiUrl", "slack_api_url"),
    ("smtp.authIdentity", "smtp_auth_identity"),
    ("smtp.authPassword", "smtp_auth_password"),
    ("smtp.authSecret", "smtp_auth_secret"),
    ("smtp.authUsername", "smtp_auth_username"),
    ("smtp.from", "smtp_from"),
    ("smtp.hello", "smtp_hello"),
    ("smtp.requireTLS", "smtp_require_tls"),
];

impl Migration {
    pub(super) fn convert_alertmanager(&mut self, source: &mut Source<'_>) -> Result<(), String> {
        self.convert_selectors(source, Kind::AlertmanagerConfig, "alertmanagerConfig")?;
        let strategy = source.take("alertmanagerConfigMatcherStrategy");
        let strategy = strategy["type"].as_str().unwrap_or("OnNamespace");
        *self.operator_setting("alertmanager_config_matcher_strategy") = strategy.into();
        if strategy == "OnNamespaceExceptForAlertmanagerNamespace" {
            *self.operator_setting("alertmanager_namespace") = source.namespace.into();
        }
        self.convert_mounts(source);

        let secret = source.take("configSecret");
        let secret = secret
            .as_str()
            .map_or_else(|| format!("alertmanager-{}", source.name), String::from);
        let data = source.find_secret(&secret).map(|it| &it["data"]);
        if data.is_some() {
            // The chart mounts it at the operator's path, /etc/alertmanager/config.
            self.values["filesSecret"] = secret.as_str().into();
            self.kept_objects.push(format!("secret/{secret}"));
        }

        let configuration = source.take("alertmanagerConfiguration");
        let file = if let Some(name) = configuration["name"].as_str() {
            *self.operator_setting("global_alertmanager_config") =
                format!("{}/{name}", source.namespace).into();
            self.values["files"]["alertmanager.yml"] =
                format!("{:#}\n", self.build_base_file(source, &configuration)).into();
            "alertmanager.yml"
        } else if data.is_some_and(|it| it["alertmanager.yaml"].is_string()) {
            "/etc/alertmanager/config/alertmanager.yaml"
        } else {
            let field = source.describe("configSecret");
            self.lost_fields.push(format!(
                "{field}: the input has no Secret {secret:?} with the key alertmanager.yaml"
            ));
            return Ok(());
        };
        self.values["config"]["isobar"]["alertmanager_file"] = file.into();
        // Both sides notify for a while, and must reach the same incidents.
        self.values["config"]["isobar"]["alerting"]["incident_keys"] = "alertmanager".into();
        Ok(())
    }

    /// Returns the file to which the global `AlertmanagerConfig` adds the routes.
    fn build_base_file(&mut self, source: &Source<'_>, configuration: &Value) -> Value {
        let mut templates = Vec::new();
        for template in items(&configuration["templates"]) {
            let (kind, reference) = match template.get("secret") {
                Some(reference) => (SecretKind::Secret, reference),
                None => (SecretKind::ConfigMap, &template["configMap"]),
            };
            let directory = self.mount_like_operator(source, kind, text(&reference["name"]));
            templates.push(format!("{directory}/{}", text(&reference["key"])));
        }

        let mut fields = configuration["global"]
            .as_object()
            .cloned()
            .unwrap_or_default();
        if let Some(Value::Object(smtp)) = fields.remove("smtp") {
            fields.extend(
                smtp.into_iter()
                    .map(|(key, value)| (format!("smtp.{key}"), value)),
            );
        }
        let mut global = Map::new();
        if let Some(host) = fields.remove("smtp.smartHost") {
            global.insert(
                "smtp_smarthost".into(),
                format!("{}:{}", text(&host["host"]), text(&host["port"])).into(),
            );
        }
        for (field, value) in fields {
            let key = GLOBAL_FIELDS.iter().find(|it| it.0 == field).map(|it| it.1);
            let name = source.describe(&format!("alertmanagerConfiguration.global.{field}"));
            match key.map(|key| self.convert_with_files(source, &json!({ key: value }))) {
                Some(Ok(Value::Object(converted))) => global.extend(converted),
                Some(Err(reason)) => self.lost_fields.push(format!("{name}: {reason}")),
                _ => self.lost_fields.push(name),
            }
        }
        json!({"global": global, "templates": templates, "route": {"receiver": "null"}, "receivers": [{"name": "null"}]})
    }
}
