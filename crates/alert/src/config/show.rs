//! The configuration as the API shows it: as written, secrets masked.

use std::fmt::Write as _;

use golang::yaml::{Kind, Node};

const MASK: &str = "<secret>";
/// In the place of URLs that amtool did not take for secrets before 0.26: it checks that they are URLs.
const MASKED_URL: &str = "http://secret.invalid/";

/// Keys whose values are secrets. URLs of webhooks let anybody post.
fn is_secret(key: &str, parents: &[&str]) -> bool {
    let inside = |name: &str| parents.contains(&name);
    match key {
        "url" => inside("webhook_configs") || inside("incidentio_configs"),
        "api_url" => inside("slack_configs"),
        "slack_api_url" | "webhook_url" | "mattermost_webhook_url" | "proxy_url" | "token_url" => true,
        // Headers may hold keys.
        "values" | "secrets" => inside("http_headers"),
        _ if inside("endpoint_params") || inside("proxy_connect_header") => true,
        _ => {
            let ends = ["password", "secret", "token", "_key", "credentials", "client_certificate_key"];
            ends.iter().any(|end| key.ends_with(end))
                || matches!(key, "key" | "token_id" | "rocketchat_token_id")
        }
    }
}

/// `root` as YAML.
pub(super) fn masked(root: &Node) -> String {
    let mut out = String::new();
    if let Kind::Map(pairs) = &root.kind {
        push_map(&mut out, pairs, 0, &mut Vec::new());
    }
    model::text::without_passwords(&out).into_owned()
}

fn push_map<'n>(out: &mut String, pairs: &'n [(Node, Node)], indent: usize, parents: &mut Vec<&'n str>) {
    for (at, (key, value)) in pairs.iter().enumerate() {
        // The first of a list's item stands behind its dash.
        if at > 0 || !out.ends_with("- ") {
            out.push_str(&" ".repeat(indent));
        }
        let name = key.text().unwrap_or_default();
        // Writing into a String cannot fail.
        let _ = write!(out, "{}:", key_text(name));
        parents.push(name);
        push(out, value, indent, parents);
        parents.pop();
    }
}

fn push<'n>(out: &mut String, node: &'n Node, indent: usize, parents: &mut Vec<&'n str>) {
    let secret = parents.split_last().is_some_and(|(key, above)| is_secret(key, above));
    match &node.kind {
        Kind::Null => out.push('\n'),
        _ if secret && node.text() != Some("") => {
            let mask = if parents.last() == Some(&"url") { MASKED_URL } else { MASK };
            let _ = writeln!(out, " {mask}");
        }
        Kind::Map(pairs) if pairs.is_empty() => out.push_str(" {}\n"),
        Kind::List(items) if items.is_empty() => out.push_str(" []\n"),
        Kind::Map(pairs) => {
            out.push('\n');
            push_map(out, pairs, indent + 2, parents);
        }
        Kind::List(items) => {
            out.push('\n');
            for item in items {
                out.push_str(&" ".repeat(indent));
                match &item.kind {
                    Kind::Map(pairs) if !pairs.is_empty() => {
                        out.push_str("- ");
                        push_map(out, pairs, indent + 2, parents);
                    }
                    _ => {
                        let _ = writeln!(out, "- {}", item.to_flow());
                    }
                }
            }
        }
        _ => {
            let _ = writeln!(out, " {}", node.to_flow());
        }
    }
}

fn key_text(name: &str) -> String {
    let plain = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-');
    if plain { name.to_owned() } else { golang::to_json(&golang::Value::text(name)).unwrap_or_default() }
}
