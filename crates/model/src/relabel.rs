//! Relabelling: rules that rewrite a label set or drop it, with all of upstream's actions.
//!
//! Source of the semantics: Prometheus `model/relabel/relabel.go` and Go's `regexp` for replacement
//! templates. The `config` crate reads the rules from YAML.

mod template;

use std::fmt;

use crate::LabelsBuilder;
use crate::regex::{Regex, RegexError};

pub use template::Template;

/// Which label and metric names are valid.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum NameScheme {
    /// A valid name is any non-empty UTF-8 string.
    #[default]
    Utf8,
    /// A valid name has only ASCII letters, digits and underscores, and no leading digit. Metric
    /// names may also contain colons.
    Legacy,
}

impl NameScheme {
    /// Whether `name` is a valid label name.
    pub fn is_valid_label_name(self, name: &str) -> bool {
        let is_valid_byte =
            |i: usize, b: u8| b.is_ascii_alphabetic() || b == b'_' || (i > 0 && b.is_ascii_digit());
        !name.is_empty()
            && (self == Self::Utf8 || name.bytes().enumerate().all(|(i, b)| is_valid_byte(i, b)))
    }

    /// Whether `name` is a valid metric name.
    pub fn is_valid_metric_name(self, name: &str) -> bool {
        let is_valid_byte = |i: usize, b: u8| {
            b.is_ascii_alphabetic() || b"_:".contains(&b) || (i > 0 && b.is_ascii_digit())
        };
        !name.is_empty()
            && (self == Self::Utf8 || name.bytes().enumerate().all(|(i, b)| is_valid_byte(i, b)))
    }
}

/// The action of a relabelling rule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Action {
    /// Sets the target label to the expanded replacement when the expression matches.
    #[default]
    Replace,
    /// Drops label sets whose joined source label values do not match the regex.
    Keep,
    /// Drops label sets whose joined source label values match the regex.
    Drop,
    /// Drops label sets whose joined source label values differ from the target label's value.
    KeepEqual,
    /// Drops label sets whose joined source label values equal the target label's value.
    DropEqual,
    /// Sets the target label to the MD5 hash of the joined source label values, modulo `modulus`.
    HashMod,
    /// Copies each label whose name matches the regex to the label named by the expanded
    /// replacement.
    LabelMap,
    /// Removes labels whose name matches the regex.
    LabelDrop,
    /// Removes labels whose name does not match the regex.
    LabelKeep,
    /// Sets the target label to the joined source label values in lower case.
    Lowercase,
    /// Sets the target label to the joined source label values in upper case.
    Uppercase,
}

impl Action {
    /// All actions, with the names that configurations use.
    const NAMES: [(&'static str, Self); 11] = [
        ("replace", Self::Replace),
        ("keep", Self::Keep),
        ("drop", Self::Drop),
        ("keepequal", Self::KeepEqual),
        ("dropequal", Self::DropEqual),
        ("hashmod", Self::HashMod),
        ("labelmap", Self::LabelMap),
        ("labeldrop", Self::LabelDrop),
        ("labelkeep", Self::LabelKeep),
        ("lowercase", Self::Lowercase),
        ("uppercase", Self::Uppercase),
    ];

    /// Parses an action name, ignoring case.
    pub fn parse(name: &str) -> Result<Self, RelabelError> {
        let lower = name.to_lowercase();
        let found = Self::NAMES
            .iter()
            .find(|(n, _)| *n == lower)
            .map(|(_, action)| *action);
        found.ok_or_else(|| RelabelError::UnknownAction(name.to_owned()))
    }

    /// Returns the name of the action as configurations write it.
    pub fn as_str(self) -> &'static str {
        Self::NAMES
            .iter()
            .find(|(_, action)| *action == self)
            .map_or("", |(name, _)| name)
    }

    fn needs_target_label(self) -> bool {
        matches!(self, Self::Replace | Self::HashMod) || self.has_literal_target_label()
    }

    /// Whether the action's target is a plain label name and it takes no replacement.
    fn has_literal_target_label(self) -> bool {
        matches!(
            self,
            Self::Lowercase | Self::Uppercase | Self::KeepEqual | Self::DropEqual
        )
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An invalid relabelling rule. The messages match Prometheus's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RelabelError {
    /// The action name is unknown.
    #[error("unknown relabel action {0:?}")]
    UnknownAction(String),
    /// A `hashmod` rule has no modulus.
    #[error("relabel configuration for hashmod requires non-zero modulus")]
    NoModulus,
    /// The action writes to a target label, but none is configured.
    #[error("relabel configuration for {0} action requires 'target_label' value")]
    NoTarget(Action),
    /// The target label is not a valid name.
    #[error("{1:?} is invalid 'target_label' for {0} action")]
    BadTarget(Action, String),
    /// The replacement cannot produce valid label names.
    #[error("{1:?} is invalid 'replacement' for {0} action")]
    BadReplacement(Action, String),
    /// A replacement is set, but the relabel action takes none.
    #[error("'replacement' can not be set for {0} action")]
    ReplacementSet(Action),
    /// A `keepequal` or `dropequal` rule sets a field other than `source_labels` and
    /// `target_label`.
    #[error("{0} action requires only 'source_labels' and `target_label`, and no other fields")]
    OnlySourceAndTarget(Action),
    /// A `labeldrop` or `labelkeep` rule sets a field other than `regex`.
    #[error("{0} action requires only 'regex', and no other fields")]
    OnlyRegex(Action),
    /// The rule's regular expression is invalid.
    #[error(transparent)]
    Regex(#[from] RegexError),
}

/// A relabelling rule as configured, with Prometheus's defaults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelabelConfig {
    /// The labels whose values are joined to form the rule's input.
    pub source_labels: Vec<String>,
    /// The separator between the joined source label values.
    pub separator: String,
    /// The regular expression, without anchors.
    pub regex: String,
    /// The modulus of the `hashmod` action.
    pub modulus: u64,
    /// The label that is written; for `replace`, a template of its name.
    pub target_label: String,
    /// The template of the value that the rule writes, such as `$1`.
    pub replacement: String,
    /// The relabel action to perform.
    pub action: Action,
}

impl Default for RelabelConfig {
    fn default() -> Self {
        Self {
            source_labels: Vec::new(),
            separator: ";".into(),
            regex: DEFAULT_REGEX.into(),
            modulus: 0,
            target_label: String::new(),
            replacement: DEFAULT_REPLACEMENT.into(),
            action: Action::Replace,
        }
    }
}

/// The default `regex` of a relabelling rule.
pub const DEFAULT_REGEX: &str = "(.*)";
/// The default `replacement` of a relabelling rule.
pub const DEFAULT_REPLACEMENT: &str = "$1";

/// A validated and compiled relabelling rule.
#[derive(Clone, Debug)]
pub struct Rule {
    config: RelabelConfig,
    scheme: NameScheme,
    regex: Regex,
    target: Template,
    replacement: Template,
}

impl PartialEq for Rule {
    fn eq(&self, other: &Self) -> bool {
        (&self.config, self.scheme) == (&other.config, other.scheme)
    }
}

impl Eq for Rule {}

impl Rule {
    /// Validates `config` as Prometheus does and compiles it. `scheme` determines which label names
    /// `replace` may write.
    pub fn new(config: RelabelConfig, scheme: NameScheme) -> Result<Self, RelabelError> {
        validate_config(&config, scheme)?;
        Ok(Self {
            regex: Regex::compile_anchored(&config.regex)?,
            target: Template::parse(&config.target_label),
            replacement: Template::parse(&config.replacement),
            scheme,
            config,
        })
    }

    /// Returns the rule as it was configured.
    pub fn config(&self) -> &RelabelConfig {
        &self.config
    }

    /// Applies the rule to `labels`. Returns false if the label set is dropped.
    pub fn apply_to_labels(&self, labels: &mut LabelsBuilder) -> bool {
        let source = self.join_source_values(labels);
        let target = self.config.target_label.as_str();
        match self.config.action {
            Action::Drop => return !self.regex.is_match(&source),
            Action::Keep => return self.regex.is_match(&source),
            Action::DropEqual => return labels.get(target).unwrap_or("") != source,
            Action::KeepEqual => return labels.get(target).unwrap_or("") == source,
            Action::Replace => self.apply_replace_action(&source, labels),
            Action::Lowercase => {
                labels.set(
                    target,
                    &source.chars().map(to_simple_lowercase).collect::<String>(),
                );
            }
            Action::Uppercase => {
                labels.set(
                    target,
                    &source.chars().map(to_simple_uppercase).collect::<String>(),
                );
            }
            Action::HashMod => {
                let digest = <md5::Md5 as md5::Digest>::digest(source.as_bytes());
                let tail = digest[8..].iter().fold(0u64, |n, b| n << 8 | u64::from(*b));
                labels.set(target, &(tail % self.config.modulus.max(1)).to_string());
            }
            Action::LabelMap => self.apply_label_map(labels),
            Action::LabelDrop => self.remove_labels(labels, true),
            Action::LabelKeep => self.remove_labels(labels, false),
        }
        true
    }

    fn join_source_values(&self, labels: &LabelsBuilder) -> String {
        let mut source = String::new();
        for (i, name) in self.config.source_labels.iter().enumerate() {
            if i > 0 {
                source.push_str(&self.config.separator);
            }
            source.push_str(labels.get(name).unwrap_or(""));
        }
        source
    }

    fn apply_replace_action(&self, source: &str, labels: &mut LabelsBuilder) {
        if let (Some(target), Some(value)) =
            (self.target.as_literal(), self.replacement.as_literal())
        {
            if self.regex.is_match(source) && self.scheme.is_valid_label_name(target) {
                labels.set(target, value);
            }
            return;
        }

        let Some(captures) = self.regex.captures(source) else {
            return;
        };
        let mut target = String::new();
        self.target.expand_captures(&captures, &mut target);
        if !self.scheme.is_valid_label_name(&target) {
            return;
        }

        let mut value = String::new();
        self.replacement.expand_captures(&captures, &mut value);
        labels.set(&target, &value);
    }

    fn apply_label_map(&self, labels: &mut LabelsBuilder) {
        let mut pairs: Vec<(String, String)> = labels
            .pairs()
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        pairs.sort();
        for (name, value) in &pairs {
            if let Some(captures) = self.regex.captures(name) {
                let mut new_name = String::new();
                self.replacement.expand_captures(&captures, &mut new_name);
                labels.set(&new_name, value);
            }
        }
    }

    fn remove_labels(&self, labels: &mut LabelsBuilder, remove_matching: bool) {
        let to_remove: Vec<String> = labels
            .pairs()
            .map(|(name, _)| name)
            .filter(|name| self.regex.is_match(name) == remove_matching)
            .map(str::to_owned)
            .collect();
        for name in to_remove {
            labels.remove(&name);
        }
    }
}

/// Applies `rules` in order. Returns false, and skips the remaining rules, if the label set is
/// dropped.
pub fn apply_relabel_rules(rules: &[Rule], labels: &mut LabelsBuilder) -> bool {
    rules.iter().all(|rule| rule.apply_to_labels(labels))
}

fn validate_config(config: &RelabelConfig, scheme: NameScheme) -> Result<(), RelabelError> {
    let action = config.action;
    let defaults = RelabelConfig::default();
    let target = &config.target_label;

    if action == Action::HashMod && config.modulus == 0 {
        return Err(RelabelError::NoModulus);
    }
    if action.needs_target_label() && target.is_empty() {
        return Err(RelabelError::NoTarget(action));
    }

    let is_target_valid = match action {
        Action::Replace if target.contains('$') => is_valid_label_name_template(target, scheme),
        Action::Replace | Action::HashMod => scheme.is_valid_label_name(target),
        _ => !action.has_literal_target_label() || scheme.is_valid_label_name(target),
    };
    if !is_target_valid {
        return Err(RelabelError::BadTarget(action, target.clone()));
    }

    let has_default_replacement = config.replacement == DEFAULT_REPLACEMENT;
    if action.has_literal_target_label() && !has_default_replacement {
        return Err(RelabelError::ReplacementSet(action));
    }
    if action == Action::LabelMap && !is_valid_label_name_template(&config.replacement, scheme) {
        return Err(RelabelError::BadReplacement(
            action,
            config.replacement.clone(),
        ));
    }

    let has_default_options =
        config.modulus == 0 && config.separator == defaults.separator && has_default_replacement;
    if matches!(action, Action::DropEqual | Action::KeepEqual)
        && !(has_default_options && config.regex == defaults.regex)
    {
        return Err(RelabelError::OnlySourceAndTarget(action));
    }
    let only_regex = has_default_options && config.source_labels.is_empty() && target.is_empty();
    if matches!(action, Action::LabelDrop | Action::LabelKeep) && !only_regex {
        return Err(RelabelError::OnlyRegex(action));
    }
    Ok(())
}

/// Whether a template can produce valid label names. With UTF-8 names, any non-empty template can.
fn is_valid_label_name_template(template: &str, scheme: NameScheme) -> bool {
    if scheme == NameScheme::Utf8 {
        return !template.is_empty();
    }

    // Like Prometheus's `relabelTargetLegacy`, allow word characters, `$name` and `${name}`, but no
    // leading digit.
    let is_word = |b: u8| b.is_ascii_alphanumeric() || b == b'_';
    let bytes = template.as_bytes();
    let mut offset = 0;
    while offset < bytes.len() {
        if bytes[offset] != b'$' {
            if !is_word(bytes[offset]) || (offset == 0 && bytes[offset].is_ascii_digit()) {
                return false;
            }
            offset += 1;
            continue;
        }

        offset += 1;
        let braced = bytes.get(offset) == Some(&b'{');
        offset += usize::from(braced);
        let start = offset;
        while offset < bytes.len() && is_word(bytes[offset]) {
            offset += 1;
        }
        if offset == start || (braced && bytes.get(offset) != Some(&b'}')) {
            return false;
        }
        offset += usize::from(braced);
    }
    !bytes.is_empty()
}

/// Maps one character to one lower-case character, like Go's `unicode.ToLower`.
fn to_simple_lowercase(c: char) -> char {
    let mut lower = c.to_lowercase();
    match (lower.next(), lower.next()) {
        (Some(only), None) => only,
        // Only İ has a lower case of several characters; its single-character mapping is i.
        (Some(first), _) => first,
        (None, _) => c,
    }
}

/// Maps one character to one upper-case character, like Go's `unicode.ToUpper`. Rust's own mapping
/// may produce several.
fn to_simple_uppercase(c: char) -> char {
    let mut upper = c.to_uppercase();
    if let (Some(only), None) = (upper.next(), upper.next()) {
        return only;
    }
    // Greek letters with iota subscript have a title-case letter as their simple mapping; the rest
    // map to themselves.
    let step = match c as u32 {
        0x1f80..=0x1f87 | 0x1f90..=0x1f97 | 0x1fa0..=0x1fa7 => 8,
        0x1fb3 | 0x1fc3 | 0x1ff3 => 9,
        _ => 0,
    };
    char::from_u32(c as u32 + step).unwrap_or(c)
}

#[cfg(test)]
mod tests;
