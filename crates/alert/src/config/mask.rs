//! The configuration as the API shows it, with secrets masked. amtool loads this text, so each
//! value keeps its type, and nothing that affects routing is masked.

use golang::yaml::{Kind, Node};

use super::services::SLACK_APP_URL;

/// The placeholder with which Alertmanager masks secrets. Its configuration loader accepts it in
/// place of a secret URL.
pub(crate) const MASK: &str = "<secret>";
/// The placeholder for a secret `url` value: amtool before 0.26 requires a valid URL there.
const MASKED_URL: &str = "http://secret.invalid/";
/// The configuration sections whose keys are label names. They hold no secrets, so nothing in them
/// is masked.
const ROUTING_SECTIONS: [&str; 4] = [
    "route",
    "inhibit_rules",
    "time_intervals",
    "mute_time_intervals",
];

/// Returns whether all values below `key` are secret. A webhook's URL is secret, because it allows
/// anyone to post.
fn is_secret_key(key: &str, parents: &[&str]) -> bool {
    let inside = |names: &[&str]| parents.iter().any(|parent| names.contains(parent));
    match key {
        "url" => inside(&["webhook_configs", "incidentio_configs", "webhook_outputs"]),
        "api_url" => inside(&["slack_configs"]),
        "values" | "secrets" => inside(&["http_headers", "tracing"]),
        "slack_api_url" | "webhook_url" | "mattermost_webhook_url" | "proxy_url" | "token_url" => {
            true
        }
        "endpoint_params" | "proxy_connect_header" | "key" | "token_id" | "rocketchat_token_id" => {
            true
        }
        _ => ["password", "secret", "token", "_key", "credentials"]
            .iter()
            .any(|suffix| key.ends_with(suffix)),
    }
}

/// Formats `root` as YAML, with secrets masked.
pub(super) fn to_masked_yaml(root: &Node) -> String {
    let mut writer = MaskedYamlWriter::default();
    writer.write_yaml_node(root, 0, false);
    writer.out
}

#[derive(Default)]
struct MaskedYamlWriter<'n> {
    out: String,
    /// The mapping keys that lead from the root to the YAML node being written.
    path: Vec<&'n str>,
}

impl<'n> MaskedYamlWriter<'n> {
    /// Writes a YAML node. The output so far is empty, or ends with a key's colon or with a list
    /// item's dash and space.
    fn write_yaml_node(&mut self, node: &'n Node, indent: usize, is_secret: bool) {
        match &node.kind {
            Kind::Map(pairs) if !pairs.is_empty() => {
                for (key, value) in pairs {
                    let name = key.scalar_text().unwrap_or_default();
                    let is_secret = is_secret
                        || !self.is_in_routing_section() && is_secret_key(name, &self.path);
                    self.start_indented_yaml_line(indent);
                    self.out.push_str(&format_yaml_key(key));
                    self.out.push(':');
                    self.path.push(name);
                    let is_list = matches!(value.kind, Kind::List(_));
                    self.write_yaml_node(
                        value,
                        if is_list { indent } else { indent + 2 },
                        is_secret,
                    );
                    self.path.pop();
                }
            }
            Kind::List(items) if !items.is_empty() => {
                for item in items {
                    self.start_indented_yaml_line(indent);
                    self.out.push_str("- ");
                    match item.kind {
                        // Write a null route as an empty mapping, because amtool crashes on a null
                        // route.
                        Kind::Null if self.path.last() == Some(&"routes") => {
                            self.out.push_str("{}\n")
                        }
                        _ => self.write_yaml_node(item, indent + 2, is_secret),
                    }
                }
            }
            _ => {
                let text = self.format_masked_yaml_scalar(node, is_secret);
                let space = if self.out.ends_with(':') { " " } else { "" };
                self.out.extend([space, text.as_str(), "\n"]);
            }
        }
    }

    fn format_masked_yaml_scalar(&self, node: &Node, is_secret: bool) -> String {
        // The URL of Slack's API is not masked: it is public, and `update_message` is valid only
        // with it.
        let is_masked = is_secret && !matches!(node.scalar_text(), None | Some("" | SLACK_APP_URL));
        match &node.kind {
            _ if is_masked => if self.path.last() == Some(&"url") {
                MASKED_URL
            } else {
                MASK
            }
            .into(),
            Kind::Bool(_, text) | Kind::Number(text) => text.clone(),
            // Write a numeric `chat_id` without quotes: Isobar accepts a quoted one, but amtool
            // does not.
            Kind::Text(text)
                if self.path.last() == Some(&"chat_id") && text.parse::<i64>().is_ok() =>
            {
                text.clone()
            }
            // Strings are quoted as in Go: its escapes are valid in YAML, and cover the characters
            // that YAML forbids.
            Kind::Text(text) if self.is_in_routing_section() => golang::quote_go_string(text),
            Kind::Text(text) => golang::quote_go_string(&model::text::mask_url_passwords(text)),
            Kind::Null => "null".into(),
            Kind::Map(_) => "{}".into(),
            Kind::List(_) => "[]".into(),
        }
    }

    fn is_in_routing_section(&self) -> bool {
        self.path
            .first()
            .is_some_and(|section| ROUTING_SECTIONS.contains(section))
    }

    /// Starts an indented line, except for the first entry of a list item, which stays on the line
    /// of its dash.
    fn start_indented_yaml_line(&mut self, indent: usize) {
        if self.out.ends_with(':') {
            self.out.push('\n');
        }
        if self.out.ends_with('\n') {
            self.out.extend(std::iter::repeat_n(' ', indent));
        }
    }
}

fn format_yaml_key(key: &Node) -> String {
    let name = key.scalar_text().unwrap_or_default();
    let is_plain = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-')
        && !name.eq_ignore_ascii_case("null");
    if is_plain {
        name.to_owned()
    } else {
        golang::quote_go_string(name)
    }
}
