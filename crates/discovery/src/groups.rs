//! Parses target groups from files and HTTP responses: a list of `{targets: […], labels: {…}}`.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use golang::{Decoder, yaml};
use model::text::{TextError, decode_utf8_or_utf16_text};
use serde::de::{Deserialize, Deserializer, Error as _, MapAccess, Visitor};

use crate::config::TargetGroup;

/// The maximum size in bytes of a file or response with target groups.
pub(crate) const MAX_BYTES: u64 = 64 << 20;

/// An error from reading or parsing target groups.
#[derive(Debug, thiserror::Error)]
pub enum GroupsError {
    /// The file with the target groups cannot be read.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The content is not text in a supported encoding.
    #[error("{0}")]
    Text(#[from] TextError),
    /// The content is not a JSON list of target groups.
    #[error("{0}")]
    Json(#[from] serde_json::Error),
    /// The content is not a YAML list of target groups.
    #[error("{0}")]
    Yaml(String),
    /// An item in the list of target groups is null.
    #[error("nil target group item found")]
    Null,
    /// A target group has an invalid label name.
    #[error("{0:?} is not a valid label name")]
    LabelName(String),
    /// The file extension is neither JSON nor YAML.
    #[error("invalid file extension: {0:?}")]
    Extension(String),
    /// The file with the target groups exceeds the size limit.
    #[error("larger than {MAX_BYTES} bytes")]
    TooLarge,
}

/// A target group decoded as in Go: null is the empty string, and JSON keys are case-insensitive.
struct RawGroup {
    targets: Vec<String>,
    labels: BTreeMap<String, String>,
}

impl<'de> Deserialize<'de> for RawGroup {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(GroupVisitor)
    }
}

struct GroupVisitor;

impl<'de> Visitor<'de> for GroupVisitor {
    type Value = RawGroup;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a target group: a mapping with the keys targets and labels")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut group = RawGroup {
            targets: Vec::new(),
            labels: BTreeMap::new(),
        };
        while let Some(key) = map.next_key::<String>()? {
            match key.to_ascii_lowercase().as_str() {
                "targets" => {
                    let targets: Option<Vec<Option<String>>> = map.next_value()?;
                    group.targets = targets
                        .into_iter()
                        .flatten()
                        .map(Option::unwrap_or_default)
                        .collect();
                }
                "labels" => {
                    let labels: Option<BTreeMap<String, Option<String>>> = map.next_value()?;
                    let labels = labels.into_iter().flatten();
                    group
                        .labels
                        .extend(labels.map(|(name, value)| (name, value.unwrap_or_default())));
                }
                other => return Err(A::Error::unknown_field(other, &["targets", "labels"])),
            }
        }
        Ok(group)
    }
}

/// Parses a JSON list of target groups.
pub fn parse_target_groups_json(text: &[u8]) -> Result<Vec<TargetGroup>, GroupsError> {
    let groups: Option<Vec<Option<RawGroup>>> =
        serde_json::from_str(&decode_utf8_or_utf16_text(text)?)?;
    validate_target_groups(groups)
}

/// Parses a YAML list of target groups.
pub fn parse_target_groups_yaml(text: &str) -> Result<Vec<TargetGroup>, GroupsError> {
    let root =
        yaml::parse_yaml_document(text).map_err(|error| GroupsError::Yaml(error.to_string()))?;
    let mut decoder = Decoder::default();
    let items = decoder.list_items(&root, "[]*targetgroup.Group");
    let groups = items
        .iter()
        .map(|item| (item.kind != yaml::Kind::Null).then(|| decode_yaml_group(&mut decoder, item)))
        .collect();
    match decoder.into_errors().pop() {
        Some(error) => Err(GroupsError::Yaml(error)),
        None => validate_target_groups(Some(groups)),
    }
}

fn decode_yaml_group(decoder: &mut Decoder, node: &yaml::Node) -> RawGroup {
    const TYPE: &str = "targetgroup.Group";
    let mut group = RawGroup {
        targets: Vec::new(),
        labels: BTreeMap::new(),
    };
    for (key, value) in decoder.mapping_pairs(node, TYPE) {
        match key.scalar_text() {
            Some("targets") => group.targets = decoder.decode_string_list(value),
            Some("labels") => group.labels = decoder.decode_string_map(value),
            _ => decoder.record_unknown_field(key, TYPE),
        }
    }
    group
}

/// Reads a file of target groups, as JSON or YAML depending on its extension.
pub fn read_target_groups_file(path: &Path) -> Result<Vec<TargetGroup>, GroupsError> {
    if std::fs::metadata(path)?.len() > MAX_BYTES {
        return Err(GroupsError::TooLarge);
    }
    let content = std::fs::read(path)?;
    let extension = path
        .extension()
        .map(|e| e.to_string_lossy().to_ascii_lowercase())
        .unwrap_or_default();
    match extension.as_str() {
        "json" => parse_target_groups_json(&content),
        "yml" | "yaml" => parse_target_groups_yaml(&decode_utf8_or_utf16_text(&content)?),
        _ => Err(GroupsError::Extension(format!(".{extension}"))),
    }
}

fn validate_target_groups(
    groups: Option<Vec<Option<RawGroup>>>,
) -> Result<Vec<TargetGroup>, GroupsError> {
    let mut out = Vec::new();
    for (i, group) in groups.unwrap_or_default().into_iter().enumerate() {
        let group = group.ok_or(GroupsError::Null)?;
        let RawGroup { targets, labels } = group;
        if let Some(name) = labels.keys().find(|name| name.is_empty()) {
            return Err(GroupsError::LabelName(name.clone()));
        }
        out.push(TargetGroup {
            targets,
            labels: labels.into(),
            source: i.to_string(),
        });
    }
    Ok(out)
}

/// Sets `label` to `origin` in each group and prefixes the group's source with `origin`.
pub(crate) fn label_target_groups_with_origin(
    mut groups: Vec<TargetGroup>,
    label: &str,
    origin: &str,
) -> Vec<TargetGroup> {
    for group in &mut groups {
        group.labels.insert(label, origin);
        group.source = format!("{origin}:{}", group.source);
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_and_yaml_give_the_same_target_groups() {
        let json = br#"[{"targets": ["a:1", "b"], "labels": {"env": "prod"}}, {"targets": null}]"#;
        let yaml = "- targets: ['a:1', b]\n  labels:\n    env: prod\n- targets:\n";
        let got = parse_target_groups_json(json).unwrap();
        assert_eq!(got, parse_target_groups_yaml(yaml).unwrap());
        assert_eq!(got[0].targets, ["a:1", "b"]);
        assert_eq!(&got[0].labels["env"], "prod");
        assert_eq!(got.len(), 2);
        assert!(parse_target_groups_json(b"null").unwrap().is_empty());
        assert!(parse_target_groups_yaml("").unwrap().is_empty());
        let numbers =
            parse_target_groups_yaml("- targets: [a]\n  labels: {port: 9090, on: true}\n").unwrap();
        assert_eq!(
            (&numbers[0].labels["port"], &numbers[0].labels["on"]),
            ("9090", "true")
        );
    }

    #[test]
    fn target_group_parser_accepts_nulls_comments_large_files_and_json_keys_in_any_case() {
        let yaml = "- targets: ['a:1']\n  labels:\n    dc: north\n    rack:\n    row: ~\n    text: 'null'\n";
        let got = parse_target_groups_yaml(yaml).unwrap().remove(0).labels;
        assert_eq!((&got["rack"], &got["row"], &got["text"]), ("", "", "null"));

        let json = br#"[{"Targets": ["a:1"], "LABELS": {"dc": "north", "rack": null}}]"#;
        let got = parse_target_groups_json(json).unwrap().remove(0);
        assert_eq!(
            (got.targets.join(","), &got.labels["rack"]),
            ("a:1".into(), "")
        );
        assert_eq!(
            parse_target_groups_yaml("- targets: ['a:1']#b\n").unwrap()[0].targets,
            ["a:1"]
        );
        assert!(
            parse_target_groups_yaml("- Targets: []").is_err(),
            "as upstream"
        );
        let latin = b"[{\"targets\": [\"a:1\"], \"labels\": {\"city\": \"M\xfcnchen\"}}]";
        assert!(
            parse_target_groups_json(latin)
                .unwrap_err()
                .to_string()
                .contains("save the file as UTF-8")
        );

        let mut many = String::from("- {targets: [a0], labels: &l {team: shop}}\n");
        for i in 1..25_000 {
            many.push_str(&format!("- {{targets: ['a{i}'], labels: *l}}\n"));
        }
        let groups = parse_target_groups_yaml(&many).unwrap();
        assert_eq!(
            (groups.len(), &groups[24_999].labels["team"]),
            (25_000, "shop")
        );
        let plain = (0..25_000)
            .map(|i| format!("- targets:\n  - a{i}:1\n  labels:\n    n: {i}\n    m: x\n"));
        assert_eq!(
            parse_target_groups_yaml(&plain.collect::<String>())
                .unwrap()
                .len(),
            25_000
        );
    }

    #[test]
    fn invalid_target_group_lists_are_rejected() {
        assert!(
            parse_target_groups_json(b"[{\"target\": []}]")
                .unwrap_err()
                .to_string()
                .contains("unknown field")
        );
        assert!(
            parse_target_groups_yaml("- target: []")
                .unwrap_err()
                .to_string()
                .contains("field target not found")
        );
        assert!(matches!(
            parse_target_groups_json(b"[null]"),
            Err(GroupsError::Null)
        ));
        assert!(matches!(
            parse_target_groups_yaml("-\n"),
            Err(GroupsError::Null)
        ));
        assert!(matches!(
            parse_target_groups_json(br#"[{"labels": {"": "x"}}]"#),
            Err(GroupsError::LabelName(_))
        ));
        assert!(parse_target_groups_json(b"[").is_err());
    }
}
