//! Typed reader of one YAML mapping: each method consumes a key, and any remaining key is an
//! unknown field. Errors are collected with line and column.
//!
//! As in go-yaml, `null` is the zero value of a string, number or boolean, and so replaces a
//! default. It means the same as an absent key only for fields that Alertmanager stores in a
//! pointer, list or map.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use golang::Decoder;
use golang::yaml::{Kind, Node};
use http_client::{Secret, Source};
use model::time::parse_duration;

use crate::config::MASK;

/// The state that the readers of all mappings in one file share: the base directory, errors and
/// warnings.
#[derive(Default)]
pub(crate) struct Reader {
    /// The directory against which relative paths in the configuration are resolved.
    pub(crate) dir: PathBuf,
    decoder: RefCell<Decoder>,
    settings_without_effect: RefCell<Vec<String>>,
    warnings: RefCell<Vec<String>>,
}

impl Reader {
    /// Creates a reader that resolves relative paths against `dir`.
    pub(crate) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            ..Self::default()
        }
    }

    /// Returns a reader for the mapping `node`. `kind` is the Go type name that errors show.
    pub(crate) fn mapping_reader<'n>(
        &'n self,
        node: &'n Node,
        kind: &'static str,
    ) -> MappingReader<'n> {
        let pairs = self.decoder.borrow_mut().mapping_pairs(node, kind);
        MappingReader {
            reader: self,
            node,
            kind,
            pairs: pairs
                .iter()
                .map(|(key, value)| (key, value, false))
                .collect(),
        }
    }

    /// Consumes the reader and returns all collected errors.
    pub(crate) fn into_errors(self) -> Vec<String> {
        self.decoder.into_inner().into_errors()
    }

    /// Removes and returns the settings that were accepted but have no effect yet.
    pub(crate) fn take_settings_without_effect(&self) -> Vec<String> {
        self.settings_without_effect.take()
    }

    /// Removes and returns the warnings: mistakes that do not stop the file from loading.
    pub(crate) fn take_warnings(&self) -> Vec<String> {
        self.warnings.take()
    }

    pub(crate) fn report_warning_at(&self, node: &Node, message: impl std::fmt::Display) {
        self.warnings
            .borrow_mut()
            .push(format!("{}:{}: {message}", node.line, node.column));
    }

    pub(crate) fn record_setting_without_effect(&self, setting: impl Into<String>) {
        self.settings_without_effect
            .borrow_mut()
            .push(setting.into());
    }
}

/// A reader for one YAML mapping, which tracks the keys that were consumed.
pub(crate) struct MappingReader<'n> {
    pub(crate) reader: &'n Reader,
    pub(crate) node: &'n Node,
    kind: &'static str,
    /// Each key, its value, and whether the key has been consumed.
    pairs: Vec<(&'n Node, &'n Node, bool)>,
}

impl<'n> MappingReader<'n> {
    /// Consumes `key` and returns its value, even if it is null.
    fn take_value_of_key(&mut self, key: &str) -> Option<&'n Node> {
        let pair = self
            .pairs
            .iter_mut()
            .find(|(name, ..)| name.scalar_text() == Some(key))?;
        pair.2 = true;
        Some(pair.1)
    }

    /// Consumes `key` and returns its value, unless it is absent or null.
    pub(crate) fn take_non_null_value(&mut self, key: &str) -> Option<&'n Node> {
        self.take_value_of_key(key)
            .filter(|value| value.kind != Kind::Null)
    }

    /// Whether `key` is present with the value null.
    pub(crate) fn is_null(&mut self, key: &str) -> bool {
        self.take_value_of_key(key)
            .is_some_and(|value| value.kind == Kind::Null)
    }

    /// Returns the node at which errors about `key` are reported: its value, or the mapping if the
    /// key is absent.
    fn yaml_node_for_errors(&self, key: &str) -> &'n Node {
        self.pairs
            .iter()
            .find(|(name, ..)| name.scalar_text() == Some(key))
            .map_or(self.node, |(_, value, _)| *value)
    }

    /// Reports a configuration error at the position of `key`.
    pub(crate) fn report_error(&self, key: &str, message: impl std::fmt::Display) {
        self.report_error_at(self.yaml_node_for_errors(key), message);
    }

    /// Reports a mistake at `key` that does not stop the file from loading.
    pub(crate) fn report_warning(&self, key: &str, message: impl std::fmt::Display) {
        self.reader
            .report_warning_at(self.yaml_node_for_errors(key), message);
    }

    /// Reports a configuration error at the position of `node`.
    pub(crate) fn report_error_at(&self, node: &Node, message: impl std::fmt::Display) {
        self.reader
            .decoder
            .borrow_mut()
            .record_invalid_value(node, message);
    }

    /// Reports every key that was not consumed as an unknown field.
    pub(crate) fn report_unknown_keys(self) {
        let mut decoder = self.reader.decoder.borrow_mut();
        for (key, ..) in self.pairs.iter().filter(|(.., used)| !used) {
            decoder.record_unknown_field(key, self.kind);
        }
    }

    /// Returns a reader for the nested mapping `node`.
    pub(crate) fn nested_reader(&self, node: &'n Node, kind: &'static str) -> MappingReader<'n> {
        self.reader.mapping_reader(node, kind)
    }

    /// Returns a reader for the mapping under `key`, unless it is absent or null.
    pub(crate) fn read_section(
        &mut self,
        key: &str,
        kind: &'static str,
    ) -> Option<MappingReader<'n>> {
        self.take_non_null_value(key)
            .map(|node| self.reader.mapping_reader(node, kind))
    }

    /// Reads the items of the list under `key`.
    pub(crate) fn read_list(&mut self, key: &str) -> Option<&'n [Node]> {
        self.take_non_null_value(key).map(|node| {
            self.reader
                .decoder
                .borrow_mut()
                .list_items(node, "[]interface {}")
        })
    }

    /// Reads the entries of the mapping under `key`.
    pub(crate) fn read_key_value_pairs(&mut self, key: &str) -> &'n [(Node, Node)] {
        self.take_non_null_value(key).map_or(&[], |node| {
            self.reader
                .decoder
                .borrow_mut()
                .mapping_pairs(node, "map[string]interface {}")
        })
    }

    /// Reads the string under `key`. YAML null is read as the empty string.
    pub(crate) fn read_string(&mut self, key: &str) -> Option<String> {
        self.take_value_of_key(key)
            .map(|node| self.reader.decoder.borrow_mut().decode_string(node))
    }

    /// Reads a string. Returns `None` if it is absent, empty or null.
    pub(crate) fn read_non_empty_string(&mut self, key: &str) -> Option<String> {
        self.read_string(key).filter(|text| !text.is_empty())
    }

    /// Reads a file path, and resolves a relative one against [`Reader::dir`].
    pub(crate) fn read_path(&mut self, key: &str) -> Option<PathBuf> {
        self.read_non_empty_string(key)
            .map(|path| self.reader.dir.join(path))
    }

    /// Warns if `text` is not a valid template. This is not an error, because Alertmanager parses
    /// the template only when it notifies, and so loads such a file.
    pub(crate) fn warn_if_template_invalid(&self, key: &str, name: &str, text: &str) {
        if let Err(error) = crate::templates::check_template_syntax(text) {
            self.report_warning(key, format!("{name} will fail to render: {error}"));
        }
    }

    /// Reads a template, and warns if its syntax is invalid.
    pub(crate) fn read_template(&mut self, key: &str) -> Option<String> {
        self.read_string(key)
            .inspect(|text| self.warn_if_template_invalid(key, key, text))
    }

    /// Reads a mapping whose values are templates, and warns of invalid ones.
    pub(crate) fn read_template_map(&mut self, key: &str) -> BTreeMap<String, String> {
        let templates = self.read_string_map(key);
        templates.iter().for_each(|(name, text)| {
            self.warn_if_template_invalid(key, &format!("{key}.{name}"), text)
        });
        templates
    }

    /// Reads a list of strings.
    pub(crate) fn read_string_list(&mut self, key: &str) -> Option<Vec<String>> {
        self.take_non_null_value(key)
            .map(|node| self.reader.decoder.borrow_mut().decode_string_list(node))
    }

    /// Reads a mapping whose values are strings.
    pub(crate) fn read_string_map(&mut self, key: &str) -> BTreeMap<String, String> {
        self.take_non_null_value(key)
            .map(|node| self.reader.decoder.borrow_mut().decode_string_map(node))
            .unwrap_or_default()
    }

    /// Reads an optional boolean. Null is the same as absent.
    pub(crate) fn read_bool(&mut self, key: &str) -> Option<bool> {
        self.take_non_null_value(key)
            .map(|node| self.reader.decoder.borrow_mut().decode_bool(node))
    }

    /// Reads the boolean under `key`, or returns `default` if the key is absent. YAML null is read
    /// as false.
    pub(crate) fn read_bool_or_default(&mut self, key: &str, default: bool) -> bool {
        if default && self.is_null(key) {
            self.report_warning(key, format!("{key} has no value, which means false"));
        }
        self.take_value_of_key(key).map_or(default, |node| {
            self.reader.decoder.borrow_mut().decode_bool(node)
        })
    }

    /// Reads an integer, or returns 0 if the key is absent.
    pub(crate) fn read_int(&mut self, key: &str) -> i64 {
        self.take_non_null_value(key)
            .map_or(0, |node| self.reader.decoder.borrow_mut().decode_int(node))
    }

    /// Reads an optional Prometheus duration, in ms. Null is the same as absent.
    pub(crate) fn read_duration(&mut self, key: &str) -> Option<i64> {
        self.take_non_null_value(key)?;
        let text = self.read_string(key)?;
        match parse_duration(&text) {
            Ok(ms) => Some(ms),
            Err(error) => {
                self.report_error(key, error);
                None
            }
        }
    }

    /// Reads the Go `time.Duration` under `key`, in ms. YAML null is read as 0.
    pub(crate) fn read_go_duration(&mut self, key: &str) -> Option<i64> {
        self.take_value_of_key(key)
            .map(|node| self.reader.decoder.borrow_mut().decode_go_duration(node))
    }

    /// Reads a Go `time.Duration`, in ms. Returns `None` unless it is positive.
    pub(crate) fn read_timeout(&mut self, key: &str) -> Option<i64> {
        self.read_go_duration(key).filter(|ms| *ms > 0)
    }

    /// Reads an optional `http` or `https` URL. Null is the same as absent.
    pub(crate) fn read_url(&mut self, key: &str) -> Option<String> {
        self.take_non_null_value(key)?;
        let text = self.read_string(key)?;
        if let Err(error) = validate_http_url(&text) {
            self.report_error(key, error);
        }
        Some(text)
    }

    /// Reads a URL. Returns `default` if the key is absent, and `None` if it is null.
    pub(crate) fn read_url_or_default(&mut self, key: &str, default: &str) -> Option<String> {
        self.read_url(key)
            .or_else(|| (!self.is_null(key)).then(|| default.to_owned()))
    }

    /// Reads the secret that is written inline under `key`. Returns `None` if it is absent, empty
    /// or null.
    pub(crate) fn read_secret(&mut self, key: &str) -> Option<Secret> {
        self.read_non_empty_string(key).map(Secret::new)
    }

    /// Reads a secret that is either inline under `key` or in the file that `file_key` names.
    pub(crate) fn read_inline_or_file_secret(
        &mut self,
        key: &str,
        file_key: &str,
    ) -> Option<Source> {
        let inline = self.read_secret(key);
        let file = self.read_path(file_key);
        if inline.is_some() && file.is_some() {
            self.report_error(
                file_key,
                format!("at most one of {key} & {file_key} must be configured"),
            );
        }
        inline.map(Source::Inline).or(file.map(Source::File))
    }

    /// Reads a secret URL like [`MappingReader::read_inline_or_file_secret`]. Validates an inline
    /// URL, unless it is a template.
    pub(crate) fn read_secret_url(&mut self, key: &str, file_key: &str) -> Option<Source> {
        let source = self.read_inline_or_file_secret(key, file_key);
        if let Some(Source::Inline(url)) = &source {
            match url.expose() {
                MASK => self.report_warning(
                    key,
                    format!("{key} is the placeholder {MASK}: notifications will fail"),
                ),
                // The details of the syntax error are omitted, because they could quote a part of
                // the secret URL.
                url if crate::templates::check_template_syntax(url).is_err() => {
                    self.report_error(key, "invalid template syntax")
                }
                url if url.contains("{{") => {}
                url => validate_http_url(url).unwrap_or_else(|error| self.report_error(key, error)),
            }
        }
        source
    }

    /// Whether `http_config` sets the `Authorization` header to a token.
    pub(crate) fn has_authorization(&mut self) -> bool {
        let is_set = |http: &Node, key: &&str| {
            http.get(key)
                .is_some_and(|value| value.scalar_text() != Some(""))
        };
        self.take_non_null_value("http_config")
            .is_some_and(|http| AUTHORIZATION_KEYS.iter().any(|key| is_set(http, key)))
    }
}

/// The keys of `http_config` that set the `Authorization` header to a token.
pub(crate) const AUTHORIZATION_KEYS: [&str; 3] =
    ["authorization", "bearer_token", "bearer_token_file"];

/// Validates a URL as Alertmanager does. The error messages do not show the URL.
fn validate_http_url(text: &str) -> Result<(), String> {
    let Some((scheme, rest)) = text.split_once("://") else {
        return Err("unsupported scheme \"\" for URL".into());
    };
    let scheme = scheme.to_ascii_lowercase();
    if !matches!(scheme.as_str(), "http" | "https") {
        return Err(format!(
            "unsupported scheme {} for URL",
            golang::quote_go_string(&scheme)
        ));
    }
    if rest.is_empty() || rest.starts_with(['/', '?', '#']) {
        return Err("missing host for URL".into());
    }
    Ok(())
}
