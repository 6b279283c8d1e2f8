//! A typed reader for one YAML mapping. Each method consumes a key, validates its value and records
//! it in the effective configuration; the `raw` methods do not record it. Any remaining key is
//! unknown.
//!
//! A null is not absence. As in upstream's parser it means the empty string, 0, false or an empty
//! list, and only a missing key means the default. Where upstream treats 0 or empty as the default,
//! so does a null. Errors are collected, so that a check reports all of them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use golang::yaml::{self, Kind, Node};
use http_client::{REDACTED, Secret, redact_url};
use model::size;
use model::time::{format_duration, parse_duration};

use crate::Env;
use crate::effective::EffectiveValue;

/// The maximum number of validation errors that are collected for one configuration file.
const MAX_PROBLEMS: usize = 50;

/// An error at a position in a configuration file. Line 0 refers to the whole file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The line of the error in the configuration file, starting at 1.
    pub line: u64,
    /// The column of the error in its line, starting at 1.
    pub column: u64,
    /// The description of the configuration error, without its position.
    pub message: String,
}

/// Parses the first YAML document of `text`. Prometheus ignores further documents too.
pub(crate) fn parse_yaml(text: &str) -> Result<Node, Problem> {
    yaml::parse_yaml_document(text).map_err(
        |yaml::YamlError {
             line,
             column,
             message,
         }| Problem {
            line,
            column,
            message,
        },
    )
}

/// A line and column in a configuration file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConfigPosition {
    line: u64,
    column: u64,
}

impl From<&Node> for ConfigPosition {
    fn from(node: &Node) -> Self {
        Self {
            line: node.line,
            column: node.column,
        }
    }
}

/// The state that all sections of one configuration file share: its directory, the environment and
/// the collected diagnostics.
pub(crate) struct Reader<'a> {
    /// The directory against which relative paths are resolved.
    pub(crate) dir: &'a Path,
    /// The function that looks up an environment variable by name.
    pub(crate) env: Env<'a>,
    problems: RefCell<Vec<Problem>>,
    inactive_keys: RefCell<Vec<String>>,
    warnings: RefCell<Vec<String>>,
    unsupported: RefCell<Vec<String>>,
    files: RefCell<Vec<(&'static str, PathBuf)>>,
}

impl<'a> Reader<'a> {
    /// Creates a reader for a file whose relative paths are resolved against `dir`.
    pub(crate) fn new(dir: &'a Path, env: Env<'a>) -> Self {
        Self {
            dir,
            env,
            problems: RefCell::default(),
            inactive_keys: RefCell::default(),
            warnings: RefCell::default(),
            unsupported: RefCell::default(),
            files: RefCell::default(),
        }
    }

    /// Records a validation error at `position`.
    pub(crate) fn report_validation_error(
        &self,
        position: impl Into<ConfigPosition>,
        message: impl Into<String>,
    ) {
        let ConfigPosition { line, column } = position.into();
        let mut problems = self.problems.borrow_mut();
        if problems.len() < MAX_PROBLEMS {
            problems.push(Problem {
                line,
                column,
                message: message.into(),
            });
        }
    }

    /// Records that a configuration key is accepted but has no effect.
    pub(crate) fn record_key_without_effect(&self, key: impl Into<String>) {
        self.inactive_keys.borrow_mut().push(key.into());
    }

    /// Records a warning about an accepted setting that is probably a mistake.
    pub(crate) fn report_warning(&self, position: ConfigPosition, message: &str) {
        self.warnings
            .borrow_mut()
            .push(format!("line {}: {message}", position.line));
    }

    /// Records a setting that Prometheus supports and Isobar does not. It fails configuration
    /// checks, but not loading.
    pub(crate) fn report_unsupported(&self, position: ConfigPosition, message: &str) {
        self.unsupported
            .borrow_mut()
            .push(format!("{}:{}: {message}", position.line, position.column));
    }

    /// Records a file that the configuration refers to.
    pub(crate) fn record_referenced_file(&self, purpose: &'static str, path: &Path) {
        self.files.borrow_mut().push((purpose, path.to_owned()));
    }

    /// Resolves `path` against the configuration's directory. An empty path stays empty.
    pub(crate) fn resolve_path(&self, path: &str) -> PathBuf {
        if path.is_empty() {
            PathBuf::new()
        } else {
            self.dir.join(path)
        }
    }

    /// Removes and returns the warnings that were recorded about the configuration file.
    pub(crate) fn take_warnings(&self) -> Vec<String> {
        self.warnings.take()
    }

    /// Removes and returns the messages about unsupported settings, each with its position.
    pub(crate) fn take_unsupported_messages(&self) -> Vec<String> {
        self.unsupported.take()
    }

    /// Consumes the reader and returns the validation errors, the keys without effect, and the
    /// files that the configuration refers to.
    #[allow(
        clippy::type_complexity,
        reason = "callers destructure the three lists immediately"
    )]
    pub(crate) fn into_diagnostics_and_files(
        self,
    ) -> (Vec<Problem>, Vec<String>, Vec<(&'static str, PathBuf)>) {
        (
            self.problems.into_inner(),
            self.inactive_keys.into_inner(),
            self.files.into_inner(),
        )
    }
}

/// A key-value pair of a YAML mapping.
struct Entry<'a> {
    name: &'a str,
    key: &'a Node,
    value: &'a Node,
    /// Whether the key has been read. Keys that are never read are reported as unknown.
    is_consumed: bool,
}

/// A reader for one YAML mapping of the configuration file. It tracks which keys were read and
/// collects their effective values.
pub(crate) struct Section<'a> {
    /// The context and diagnostics that all sections of the configuration file share.
    pub(crate) reader: &'a Reader<'a>,
    /// The path of the mapping in the configuration, for messages: `scrape_configs[0].tls_config`.
    pub(crate) path: String,
    /// The line and column of the YAML mapping in the configuration file.
    pub(crate) position: ConfigPosition,
    entries: Vec<Entry<'a>>,
    /// Keys that were looked up but are absent: the candidates to suggest for a mistyped key.
    absent_keys: Vec<String>,
    effective: Vec<(String, EffectiveValue)>,
}

impl<'a> Section<'a> {
    /// Creates a reader for the mapping `node`. A null is an empty mapping.
    pub(crate) fn new(reader: &'a Reader<'a>, node: &'a Node, path: impl Into<String>) -> Self {
        let path = path.into();
        let entry = |(key, value): &'a (Node, Node)| {
            let name = key.scalar_text().unwrap_or_default();
            Entry {
                name,
                key,
                value,
                is_consumed: false,
            }
        };

        let entries = match &node.kind {
            Kind::Map(pairs) => pairs.iter().map(entry).collect(),
            Kind::Null => Vec::new(),
            _ => {
                reader.report_validation_error(
                    node,
                    format!("{} must be a mapping", format_config_key_path(&path)),
                );
                Vec::new()
            }
        };
        Self {
            reader,
            path,
            position: node.into(),
            entries,
            absent_keys: Vec::new(),
            effective: Vec::new(),
        }
    }

    /// Reports the keys that were never read as unknown, and returns the section's part of the
    /// effective configuration.
    pub(crate) fn into_effective_config(self) -> EffectiveValue {
        for Entry { name, key, .. } in self.entries.iter().filter(|entry| !entry.is_consumed) {
            let hint = match self.suggest_similar_key(name) {
                Some(suggestion) => format!(", did you mean {suggestion}?"),
                None => String::new(),
            };
            self.reader.report_validation_error(
                *key,
                format!(
                    "field {name} not found in {}{hint}",
                    format_config_key_path(&self.path)
                ),
            );
        }
        EffectiveValue::Map(self.effective)
    }

    /// Returns the absent known key that is closest to `key`, within an edit distance of two (one
    /// for short keys).
    fn suggest_similar_key(&self, key: &str) -> Option<&str> {
        let distance = |known: &&String| strsim::damerau_levenshtein(key, known);
        let closest = self.absent_keys.iter().min_by_key(distance)?;
        (distance(&closest) <= (key.len() / 3).clamp(1, 2)).then_some(closest.as_str())
    }

    /// Marks `key` as consumed and returns its value: `None` if it is absent, `Some(None)` if it is
    /// null.
    fn consume_yaml_key(&mut self, key: &str) -> Option<Option<&'a Node>> {
        let Some(entry) = self.entries.iter_mut().find(|entry| entry.name == key) else {
            self.absent_keys.push(key.to_owned());
            return None;
        };
        entry.is_consumed = true;
        Some(Some(entry.value).filter(|node| node.kind != Kind::Null))
    }

    /// Marks `key` as consumed and returns its YAML value. Returns `None` if the value is absent or
    /// null.
    pub(crate) fn consume_non_null_yaml_value(&mut self, key: &str) -> Option<&'a Node> {
        self.consume_yaml_key(key).flatten()
    }

    /// Returns the section's keys that satisfy `predicate`, in file order.
    pub(crate) fn keys_matching(&self, predicate: impl Fn(&str) -> bool) -> Vec<&'a str> {
        self.entries
            .iter()
            .map(|entry| entry.name)
            .filter(|key| predicate(key))
            .collect()
    }

    /// Whether `key` is present with a value that is neither null nor the empty string.
    pub(crate) fn has_value(&self, key: &str) -> bool {
        let is_set = |node: &Node| node.kind != Kind::Null && node.scalar_text() != Some("");
        self.entries
            .iter()
            .any(|entry| entry.name == key && is_set(entry.value))
    }

    /// Returns the position of the value of `key`, or of the section if the key is absent.
    pub(crate) fn value_position(&self, key: &str) -> ConfigPosition {
        self.entries
            .iter()
            .find(|entry| entry.name == key)
            .map_or(self.position, |entry| entry.value.into())
    }

    /// Records a validation error at the value of `key`, or at the section if the key is absent.
    pub(crate) fn report_validation_error(&self, key: &str, message: impl Into<String>) {
        self.reader
            .report_validation_error(self.value_position(key), message);
    }

    /// Records that the configuration key `key` is accepted but has no effect, if it has a value.
    pub(crate) fn record_key_without_effect(&self, key: &str) {
        if self.has_value(key) {
            let dot = if self.path.is_empty() { "" } else { "." };
            self.reader
                .record_key_without_effect(format!("{}{dot}{key}", self.path));
        }
    }

    /// Records the value of `key` in the effective configuration.
    pub(crate) fn record_effective_value(&mut self, key: &str, value: EffectiveValue) {
        self.effective.push((key.to_owned(), value));
    }

    /// Returns the dotted path of `key` from the root of the configuration, for error messages.
    pub(crate) fn key_path(&self, key: &str) -> String {
        if self.path.is_empty() {
            key.to_owned()
        } else {
            format!("{}.{key}", self.path)
        }
    }

    /// Reads a scalar as a string without recording it in the effective configuration. Returns
    /// `None` if the key is absent.
    pub(crate) fn read_raw_text(&mut self, key: &str) -> Option<String> {
        let Some(node) = self.consume_yaml_key(key)? else {
            return Some(String::new());
        };
        if node.scalar_text().is_none() {
            self.reader
                .report_validation_error(node, format!("{} must be a string", self.key_path(key)));
        }
        node.scalar_text().map(str::to_owned)
    }

    /// Reads a string and records it in the effective configuration. Returns `None` if it is absent
    /// or empty.
    pub(crate) fn read_text(&mut self, key: &str) -> Option<String> {
        let text = self.read_raw_text(key).filter(|text| !text.is_empty())?;
        self.record_effective_value(key, EffectiveValue::Text(text.clone()));
        Some(text)
    }

    /// Reads a string, or `default` if the key is absent, and always records it in the effective
    /// configuration.
    pub(crate) fn read_text_or(&mut self, key: &str, default: &str) -> String {
        let text = self
            .read_raw_text(key)
            .unwrap_or_else(|| default.to_owned());
        self.record_effective_value(key, EffectiveValue::Text(text.clone()));
        text
    }

    /// Reads a string that must be one of `allowed`, and records it in the effective configuration
    /// if it is set.
    pub(crate) fn read_enum_string(&mut self, key: &str, allowed: &[&str]) -> Option<String> {
        let text = self.read_text(key)?;
        if !allowed.contains(&text.as_str()) {
            self.report_validation_error(
                key,
                format!("{key} must be one of {}, got {text:?}", allowed.join(", ")),
            );
            return None;
        }
        Some(text)
    }

    /// Reads a secret and records it masked in the effective configuration.
    pub(crate) fn read_secret(&mut self, key: &str) -> Option<Secret> {
        let text = self.read_raw_text(key).filter(|text| !text.is_empty())?;
        self.record_effective_value(key, EffectiveValue::Text(REDACTED.into()));
        Some(Secret::new(text))
    }

    /// Reads a URL and records it in the effective configuration, with its password and query
    /// values masked.
    pub(crate) fn read_url(&mut self, key: &str) -> Option<Secret> {
        self.read_redacted(key, redact_url)
    }

    /// Reads a value and records it in the effective configuration as `redact` shows it.
    pub(crate) fn read_redacted(
        &mut self,
        key: &str,
        redact: fn(&str) -> String,
    ) -> Option<Secret> {
        let text = self.read_raw_text(key).filter(|text| !text.is_empty())?;
        self.record_effective_value(key, EffectiveValue::Text(redact(&text)));
        Some(Secret::new(text))
    }

    /// Reads a file path, resolves it against the configuration's directory, and records the file
    /// for configuration checks.
    pub(crate) fn read_file_path(&mut self, key: &str, purpose: &'static str) -> Option<PathBuf> {
        let text = self.read_raw_text(key).filter(|text| !text.is_empty())?;
        let path = self.reader.resolve_path(&text);
        self.reader.record_referenced_file(purpose, &path);
        self.record_effective_value(
            key,
            EffectiveValue::Text(path.to_string_lossy().into_owned()),
        );
        Some(path)
    }

    /// Reads a boolean and records it in the effective configuration. Returns `None` if it is
    /// absent or null, so that it can be inherited.
    pub(crate) fn read_bool(&mut self, key: &str) -> Option<bool> {
        let value = self.read_raw_bool(key).flatten()?;
        self.record_effective_value(key, EffectiveValue::Bool(value));
        Some(value)
    }

    /// Reads a boolean, or `default` if the key is absent, and always records it in the effective
    /// configuration.
    pub(crate) fn read_bool_or(&mut self, key: &str, default: bool) -> bool {
        let value = self
            .read_raw_bool(key)
            .map_or(default, |value| value.unwrap_or(false));
        self.record_effective_value(key, EffectiveValue::Bool(value));
        value
    }

    /// Like [`Section::read_bool_or`], but records the value in the effective configuration only if
    /// the key is present.
    pub(crate) fn read_bool_omitting_default(&mut self, key: &str, default: bool) -> bool {
        if self.keys_matching(|name| name == key).is_empty() {
            self.read_bool(key).unwrap_or(default)
        } else {
            self.read_bool_or(key, default)
        }
    }

    /// Reads a boolean that defaults to false, and records it in the effective configuration if it
    /// is true.
    pub(crate) fn read_bool_or_false(&mut self, key: &str) -> bool {
        let value = self.read_raw_bool(key).flatten().unwrap_or(false);
        if value {
            self.record_effective_value(key, EffectiveValue::Bool(true));
        }
        value
    }

    /// Reads a boolean without recording it in the effective configuration. Returns `None` if it is
    /// absent or invalid, and `Some(None)` if it is null.
    fn read_raw_bool(&mut self, key: &str) -> Option<Option<bool>> {
        let Some(node) = self.consume_yaml_key(key)? else {
            return Some(None);
        };
        match &node.kind {
            Kind::Bool(value, _) => Some(Some(*value)),
            _ => {
                self.reader.report_validation_error(
                    node,
                    format!("{} must be true or false", self.key_path(key)),
                );
                None
            }
        }
    }

    /// Reads an integer, or `default` if it is absent or 0. Records a non-zero result in the
    /// effective configuration.
    pub(crate) fn read_number_or(&mut self, key: &str, default: u64) -> u64 {
        let value = self
            .read_raw_number(key)
            .filter(|n| *n != 0)
            .unwrap_or(default);
        if value != 0 {
            self.record_effective_value(key, EffectiveValue::Number(value));
        }
        value
    }

    /// Reads an optional non-negative integer without recording it in the effective configuration.
    pub(crate) fn read_raw_number(&mut self, key: &str) -> Option<u64> {
        let Some(node) = self.consume_yaml_key(key)? else {
            return Some(0);
        };
        let value = node.as_integer();
        if value.is_none() {
            self.reader.report_validation_error(
                node,
                format!("{} must be a non-negative integer", self.key_path(key)),
            );
        }
        value
    }

    /// Reads an optional finite float and records it in the effective configuration.
    pub(crate) fn read_float(&mut self, key: &str) -> Option<f64> {
        let node = self.consume_non_null_yaml_value(key)?;
        let value = node.as_float().filter(|value| value.is_finite());
        match value {
            Some(value) => self.record_effective_value(key, EffectiveValue::Float(value)),
            None => self
                .reader
                .report_validation_error(node, format!("{} must be a number", self.key_path(key))),
        }
        value
    }

    /// Reads a duration in ms without recording it in the effective configuration. Returns `None`
    /// if it is absent or 0.
    pub(crate) fn read_raw_duration(&mut self, key: &str) -> Option<i64> {
        self.parse_duration_value(key).filter(|ms| *ms != 0)
    }

    /// Reads and records a duration in ms of one of Isobar's own keys, or `default` if it is
    /// absent. The caller must honour or reject 0.
    pub(crate) fn read_exact_duration_or(&mut self, key: &str, default: i64) -> i64 {
        let ms = self.parse_duration_value(key).unwrap_or(default);
        self.record_effective_value(key, EffectiveValue::Text(format_duration(ms)));
        ms
    }

    /// Like [`Self::read_exact_duration_or`], but rejects 0. A `default` of 0 stands for "not set".
    pub(crate) fn read_positive_duration_or(&mut self, key: &str, default: i64) -> i64 {
        let value = self.parse_duration_value(key);
        if value == Some(0) {
            self.report_validation_error(key, format!("{key} must be longer than 0s"));
        }
        let ms = value.filter(|ms| *ms != 0).unwrap_or(default);
        self.put_effective_duration(key, ms);
        ms
    }

    fn parse_duration_value(&mut self, key: &str) -> Option<i64> {
        self.consume_non_null_yaml_value(key)?;
        let text = self.read_raw_text(key)?;
        match parse_duration(&text) {
            Ok(ms) => Some(ms),
            Err(error) => {
                self.report_validation_error(key, error.to_string());
                None
            }
        }
    }

    /// Reads a duration in ms, or `default` if it is absent or 0. Records a non-zero result in the
    /// effective configuration. This is Prometheus's convention: Isobar's own keys use it only
    /// where 0 and the default both mean "off".
    pub(crate) fn read_duration_or(&mut self, key: &str, default: i64) -> i64 {
        let ms = self.read_raw_duration(key).unwrap_or(default);
        self.put_effective_duration(key, ms);
        ms
    }

    /// Records a duration in the effective configuration, unless it is 0.
    pub(crate) fn put_effective_duration(&mut self, key: &str, ms: i64) {
        if ms != 0 {
            self.record_effective_value(key, EffectiveValue::Text(format_duration(ms)));
        }
    }

    /// Reads a size in bytes, or `default` if it is absent or 0. Records a non-zero result in the
    /// effective configuration.
    pub(crate) fn read_size_or(&mut self, key: &str, default: u64) -> u64 {
        let text = if self.consume_non_null_yaml_value(key).is_some() {
            self.read_raw_text(key)
        } else {
            None
        };
        let parsed = text.map(|text| size::parse_byte_size(&text));
        let bytes = match parsed {
            Some(Err(error)) => {
                self.report_validation_error(key, error);
                default
            }
            Some(Ok(bytes)) if bytes != 0 => bytes,
            _ => default,
        };

        if bytes != 0 {
            self.record_effective_value(key, EffectiveValue::Text(size::format_byte_size(bytes)));
        }
        bytes
    }

    /// Returns the items of the YAML list under `key`. Reports an error if the value is not a list.
    pub(crate) fn read_list_items(&mut self, key: &str) -> Vec<&'a Node> {
        let Some(node) = self.consume_non_null_yaml_value(key) else {
            return Vec::new();
        };
        match &node.kind {
            Kind::List(items) => items.iter().collect(),
            _ => {
                self.reader.report_validation_error(
                    node,
                    format!("{} must be a list", self.key_path(key)),
                );
                Vec::new()
            }
        }
    }

    /// Reads a list of strings without recording it in the effective configuration.
    pub(crate) fn read_raw_text_list(&mut self, key: &str) -> Vec<String> {
        let mut texts = Vec::new();
        for item in self.read_list_items(key) {
            match item.scalar_text() {
                Some(text) => texts.push(text.to_owned()),
                None => self.reader.report_validation_error(
                    item,
                    format!("{} must be a list of strings", self.key_path(key)),
                ),
            }
        }
        texts
    }

    /// Reads a list of strings and records it in the effective configuration, unless it is empty.
    pub(crate) fn read_text_list(&mut self, key: &str) -> Vec<String> {
        let texts = self.read_raw_text_list(key);
        if !texts.is_empty() {
            self.record_effective_value(key, EffectiveValue::from_string_list(&texts));
        }
        texts
    }

    /// Reads a map of strings and records it in the effective configuration, unless it is empty.
    pub(crate) fn read_text_map(&mut self, key: &str) -> BTreeMap<String, String> {
        let mut map = BTreeMap::new();
        if let Some(mut section) = self.subsection(key) {
            for name in section.keys_matching(|_| true) {
                let value = section.read_raw_text(name).unwrap_or_default();
                map.insert(name.to_owned(), value);
            }
        }
        if !map.is_empty() {
            let pairs = map
                .iter()
                .map(|(k, v)| (k.clone(), EffectiveValue::Text(v.clone())))
                .collect();
            self.record_effective_value(key, EffectiveValue::Map(pairs));
        }
        map
    }

    /// Returns a reader for the YAML mapping under `key`, or `None` if the key is absent or null.
    pub(crate) fn subsection(&mut self, key: &str) -> Option<Self> {
        let path = self.key_path(key);
        self.consume_non_null_yaml_value(key)
            .map(|node| Self::new(self.reader, node, path))
    }

    /// Returns a reader for the YAML mapping under `key`, treating a null as an empty mapping.
    pub(crate) fn nullable_subsection(&mut self, key: &str) -> Option<Self> {
        let path = self.key_path(key);
        self.consume_yaml_key(key);
        let entry = self.entries.iter().find(|entry| entry.name == key)?;
        Some(Self::new(self.reader, entry.value, path))
    }

    /// Returns a reader for an empty mapping, so that defaults can be read when `key` is absent.
    pub(crate) fn empty_subsection(&self, key: &str) -> Self {
        let path = self.key_path(key);
        Self {
            reader: self.reader,
            path,
            position: self.position,
            entries: Vec::new(),
            absent_keys: Vec::new(),
            effective: Vec::new(),
        }
    }

    /// Calls `read` for each mapping in the list under `key`, and records the results in the
    /// effective configuration. A null item is reported with `null_message`.
    pub(crate) fn read_subsections(
        &mut self,
        key: &str,
        null_message: &str,
        mut read: impl FnMut(Self) -> EffectiveValue,
    ) {
        let mut effective_items = Vec::new();
        for (i, item) in self.read_list_items(key).into_iter().enumerate() {
            if item.kind == Kind::Null {
                self.reader.report_validation_error(item, null_message);
                continue;
            }
            effective_items.push(read(Self::new(
                self.reader,
                item,
                format!("{}[{i}]", self.key_path(key)),
            )));
        }
        if !effective_items.is_empty() {
            self.record_effective_value(key, EffectiveValue::List(effective_items));
        }
    }

    /// Accepts the value of `key` without validation, and records it in the effective configuration
    /// with possible secrets masked.
    pub(crate) fn read_unvalidated_value(&mut self, key: &str) {
        if let Some(node) = self.consume_non_null_yaml_value(key) {
            let masked = mask_secrets(node, key);
            self.record_effective_value(key, masked);
        }
    }
}

fn format_config_key_path(path: &str) -> &str {
    if path.is_empty() {
        "the configuration"
    } else {
        path
    }
}

/// Converts `node` to an effective value, masking scalars whose key suggests a secret.
fn mask_secrets(node: &Node, key: &str) -> EffectiveValue {
    let mask_pair = |(key, value): &(Node, Node)| {
        let key = key.scalar_text().unwrap_or_default();
        (key.to_owned(), mask_secrets(value, key))
    };
    match &node.kind {
        Kind::Map(pairs) => EffectiveValue::Map(pairs.iter().map(mask_pair).collect()),
        Kind::List(items) => {
            EffectiveValue::List(items.iter().map(|item| mask_secrets(item, key)).collect())
        }
        Kind::Null => EffectiveValue::Map(Vec::new()),
        _ if is_secret_key(key) => EffectiveValue::Text(REDACTED.into()),
        Kind::Bool(value, _) => EffectiveValue::Bool(*value),
        Kind::Number(text) => text.parse().map_or_else(
            |_| EffectiveValue::Text(text.clone()),
            EffectiveValue::Number,
        ),
        Kind::Text(text) => EffectiveValue::Text(text.clone()),
    }
}

fn is_secret_key(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    let words = ["pass", "secret", "token", "credential", "key", "auth"];
    let is_harmless = key.ends_with("_file")
        || key.ends_with("_path")
        || key.ends_with("_url")
        || key.ends_with("_id");
    !is_harmless && words.iter().any(|word| key.contains(word)) && key != "authentication_method"
}
