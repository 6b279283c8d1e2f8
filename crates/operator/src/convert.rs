//! Converts the field names and secret references of Kubernetes objects to the keys and values of
//! configuration files.

use serde_json::{Map, Value};

use crate::secrets::{SecretKind, Secrets};

/// The keys whose name in Prometheus or Alertmanager configuration files is not simply the
/// snake-case form of the Kubernetes field name.
const RENAMED_KEYS: [(&str, &str); 12] = [
    ("bearer_token_secret", "bearer_token"),
    ("digital_ocean_sd_configs", "digitalocean_sd_configs"),
    ("docker_swarm_sd_configs", "dockerswarm_sd_configs"),
    ("key_secret", "key"),
    ("light_sail_sd_configs", "lightsail_sd_configs"),
    ("name_escaping_scheme", "metric_name_escaping_scheme"),
    ("name_validation_scheme", "metric_name_validation_scheme"),
    ("puppet_dbsd_configs", "puppetdb_sd_configs"),
    (
        "scrape_classic_histograms",
        "always_scrape_classic_histograms",
    ),
    ("token_ref", "token"),
    ("use_awshttp_client", "use_aws_http_client"),
    ("use_fipssts_endpoint", "use_fips_sts_endpoint"),
];
/// The keys of maps whose entries are named by users, and so are not converted to snake case.
const USER_NAMED_MAP_KEYS: [&str; 6] = [
    "attributes",
    "endpoint_params",
    "labels",
    "node_meta",
    "params",
    "proxy_connect_header",
];
/// The configuration keys whose values are converted to lower case.
const LOWER_CASE_KEYS: [&str; 6] = [
    "action",
    "availability",
    "thread_by_date",
    "metric_name_validation_scheme",
    "role",
    "scheme",
];

/// Converts the fields of a Kubernetes object to configuration values, resolving references to
/// Secrets in the object's namespace.
pub(crate) struct Converter<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) secrets: &'a Secrets,
}

impl Converter<'_> {
    /// Converts the fields listed in `keys` that are set in `from`, and inserts them into `into`
    /// under their configuration file names.
    pub(crate) fn copy_kubernetes_fields_to_config(
        &self,
        from: &Value,
        keys: &[&str],
        into: &mut Map<String, Value>,
    ) -> Result<(), String> {
        for key in keys {
            if let Some((name, value)) =
                self.convert_kubernetes_field_to_config(key, &from[*key])?
            {
                into.insert(name, value);
            }
        }
        Ok(())
    }

    /// Converts a field of a Kubernetes object to a configuration key and value. Returns `None` if
    /// the value is unset.
    pub(crate) fn convert_kubernetes_field_to_config(
        &self,
        key: &str,
        value: &Value,
    ) -> Result<Option<(String, Value)>, String> {
        let name = to_snake_case(key);
        let name = RENAMED_KEYS
            .iter()
            .find(|(from, _)| *from == name)
            .map_or(name, |(_, to)| (*to).into());

        let value = match value {
            Value::String(text) if name == "native_histogram_min_bucket_factor" => {
                parse_kubernetes_quantity(text)
                    .ok_or_else(|| format!("{key}: {text:?} is not a quantity"))?
                    .into()
            }
            Value::String(text) if LOWER_CASE_KEYS.contains(&name.as_str()) => {
                Value::String(text.to_lowercase())
            }
            Value::String(text) if name == "service" || name == "metric_name_escaping_scheme" => {
                // Converts enum values such as OVHcloud's `DedicatedServer` and the escaping scheme
                // `AllowUTF8`.
                Value::String(match text.as_str() {
                    "AllowUTF8" => "allow-utf-8".into(),
                    text => to_snake_case(text),
                })
            }
            Value::Object(map) if USER_NAMED_MAP_KEYS.contains(&name.as_str()) => {
                let values = map.iter().map(|(key, value)| {
                    Ok((key.clone(), self.convert_kubernetes_value_to_config(value)?))
                });
                Value::Object(values.collect::<Result<_, String>>()?)
            }
            value => self.convert_kubernetes_value_to_config(value)?,
        };
        Ok((!is_null_or_empty_json(&value)).then_some((name, value)))
    }

    /// Converts a value recursively, replacing secret references with their contents.
    pub(crate) fn convert_kubernetes_value_to_config(
        &self,
        value: &Value,
    ) -> Result<Value, String> {
        match value {
            Value::Array(items) => items
                .iter()
                .map(|item| self.convert_kubernetes_value_to_config(item))
                .collect(),
            Value::Object(map) => {
                if let Some(text) = self.resolve_secret_or_config_map_reference(map)? {
                    return Ok(text);
                }
                let entries = map.iter().filter_map(|(key, value)| {
                    self.convert_kubernetes_field_to_config(key, value)
                        .transpose()
                });
                Ok(Value::Object(entries.collect::<Result<_, String>>()?))
            }
            other => Ok(other.clone()),
        }
    }

    /// Returns the referenced text if `map` is a reference to a Secret or ConfigMap key, and
    /// otherwise `None`. An empty reference, or an optional one to a missing key, yields null.
    fn resolve_secret_or_config_map_reference(
        &self,
        map: &Map<String, Value>,
    ) -> Result<Option<Value>, String> {
        let (store, reference) = match (map.get("secret"), map.get("configMap")) {
            (Some(Value::Object(secret)), None) if map.len() == 1 => (SecretKind::Secret, secret),
            (None, Some(Value::Object(config_map))) if map.len() == 1 => {
                (SecretKind::ConfigMap, config_map)
            }
            _ => (SecretKind::Secret, map),
        };
        let is_reference = reference.contains_key("key")
            && reference
                .keys()
                .all(|key| ["key", "name", "optional"].contains(&key.as_str()));
        if !is_reference {
            return Ok(None);
        }

        let text = |key: &str| {
            reference
                .get(key)
                .and_then(Value::as_str)
                .unwrap_or_default()
        };
        let name = text("name");
        let key = text("key");
        if name.is_empty() {
            return Ok(Some(Value::Null));
        }
        // The API server responds to some invalid names with an error that leaves it unknown
        // whether the Secret exists, and a new node would wait for it with all objects.
        if !is_object_name(name) {
            return Err(format!("{name:?} is not the name of a Secret or ConfigMap"));
        }

        let found = self
            .secrets
            .get((store, self.namespace.to_owned(), name.to_owned()), key)?;
        match found {
            Some(text) => Ok(Some(Value::String(text))),
            None if reference.get("optional") == Some(&Value::Bool(true)) => Ok(Some(Value::Null)),
            None => Err(format!(
                "{name:?} in namespace {:?} has no key {key:?}",
                self.namespace
            )),
        }
    }
}

/// Whether `name` is a DNS subdomain, as the names of Secrets and ConfigMaps are.
fn is_object_name(name: &str) -> bool {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(is_allowed);
    name.len() <= 253 && name.split('.').all(is_label)
}

/// Returns whether a value is null or empty. The operator omits such values, so that the default
/// applies: `weekdays: []` means every day, not none.
pub(crate) fn is_null_or_empty_json(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => map.is_empty(),
        Value::Bool(_) | Value::Number(_) => false,
    }
}

/// Parses a Kubernetes quantity, such as `1.1`, `1100m`, `11e-1` or `1Ki`.
fn parse_kubernetes_quantity(text: &str) -> Option<f64> {
    let text = text.trim();
    let (number, suffix) = text.split_at(
        text.find(|c| !"+-.0123456789".contains(c))
            .unwrap_or(text.len()),
    );
    let mut decimal = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"]
        .into_iter()
        .zip((-9..).step_by(3));
    let mut binary = ["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"].into_iter().zip(1..);
    let is_suffix = |(known, _): &(&str, i32)| *known == suffix;
    let (exponent, power) = match (decimal.find(is_suffix), binary.find(is_suffix)) {
        (Some((_, exponent)), _) => (exponent, 0),
        (_, Some((_, power))) => (0, power),
        _ => (suffix.strip_prefix(['e', 'E'])?.parse().ok()?, 0),
    };
    let value = format!("{number}e{exponent}").parse::<f64>().ok()? * 1024_f64.powi(power);
    value.is_finite().then_some(value)
}

/// Converts a name to snake case: `enableHTTP2` becomes `enable_http2`, `roleARN` becomes
/// `role_arn`, and `httpSDConfigs` becomes `http_sd_configs`.
fn to_snake_case(name: &str) -> String {
    let letters: Vec<char> = name.chars().collect();
    let mut out = String::with_capacity(name.len() + 4);
    for (index, letter) in letters.iter().enumerate() {
        let starts_word = letter.is_ascii_uppercase()
            && index > 0
            && letters[index - 1] != '_'
            && (!letters[index - 1].is_ascii_uppercase()
                || letters.get(index + 1).is_some_and(char::is_ascii_lowercase));
        if starts_word {
            out.push('_');
        }
        out.push(letter.to_ascii_lowercase());
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubernetes_quantities_are_parsed_as_numbers() {
        for text in ["1.1", "1100m", "+1100000u", "11e-1", "0.0011k", ".11E1"] {
            assert_eq!(parse_kubernetes_quantity(text), Some(1.1), "{text}");
        }
        assert_eq!(
            (
                parse_kubernetes_quantity("2Ki"),
                parse_kubernetes_quantity("1E")
            ),
            (Some(2048.0), Some(1e18))
        );
        for text in ["m", "1x", "1.1.1", "1e", "1e999", "inf", "1 m"] {
            assert_eq!(parse_kubernetes_quantity(text), None, "{text}");
        }
    }

    #[test]
    fn field_names_are_converted_to_snake_case() {
        for (name, key) in [
            ("enableHTTP2", "enable_http2"),
            ("enableHttp2", "enable_http2"),
            ("roleARN", "role_arn"),
            ("httpSDConfigs", "http_sd_configs"),
            ("ec2SDConfigs", "ec2_sd_configs"),
            ("puppetDBSDConfigs", "puppet_dbsd_configs"),
            (
                "convertClassicHistogramsToNHCB",
                "convert_classic_histograms_to_nhcb",
            ),
            ("tokenUrl", "token_url"),
            ("DedicatedServer", "dedicated_server"),
            ("VPS", "vps"),
            ("keep_firing_for", "keep_firing_for"),
        ] {
            assert_eq!(to_snake_case(name), key);
        }
    }
}
