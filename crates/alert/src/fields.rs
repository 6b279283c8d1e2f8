//! Typed reader of one YAML mapping: each method consumes a key, and any remaining key is an unknown field. Errors are
//! collected with line and column.
//!
//! As in go-yaml, `null` is the zero value of a string, number or boolean, and so replaces a default. Only for what
//! Alertmanager keeps in a pointer, list or map does it mean the same as an absent key.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use golang::Decoder;
use golang::yaml::{Kind, Node};
use http_client::{Secret, Source};
use model::time::parse_duration;

use crate::config::MASK;

/// What all mappings of a file share.
#[derive(Default)]
pub(crate) struct Reader {
    /// Relative paths are relative to this directory.
    pub(crate) dir: PathBuf,
    decoder: RefCell<Decoder>,
    not_active: RefCell<Vec<String>>,
    warnings: RefCell<Vec<String>>,
}

impl Reader {
    /// Relative paths are relative to `dir`.
    pub(crate) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), ..Self::default() }
    }

    /// A mapping.
    pub(crate) fn fields<'n>(&'n self, node: &'n Node, kind: &'static str) -> MappingReader<'n> {
        let pairs = self.decoder.borrow_mut().pairs(node, kind);
        MappingReader {
            reader: self,
            node,
            kind,
            pairs: pairs.iter().map(|(key, value)| (key, value, false)).collect(),
        }
    }

    /// Everything that is wrong.
    pub(crate) fn finish(self) -> Vec<String> {
        self.decoder.into_inner().finish()
    }

    /// What is accepted but has no effect yet.
    pub(crate) fn take_not_active(&self) -> Vec<String> {
        self.not_active.take()
    }

    /// Mistakes that do not stop the file from loading.
    pub(crate) fn take_warnings(&self) -> Vec<String> {
        self.warnings.take()
    }

    pub(crate) fn warn(&self, node: &Node, message: impl std::fmt::Display) {
        self.warnings.borrow_mut().push(format!("{}:{}: {message}", node.line, node.column));
    }

    pub(crate) fn not_active(&self, what: impl Into<String>) {
        self.not_active.borrow_mut().push(what.into());
    }
}

/// One mapping that is being read.
pub(crate) struct MappingReader<'n> {
    pub(crate) reader: &'n Reader,
    pub(crate) node: &'n Node,
    kind: &'static str,
    pairs: Vec<(&'n Node, &'n Node, bool)>,
}

impl<'n> MappingReader<'n> {
    /// The value of `key`, even if it is null.
    fn value(&mut self, key: &str) -> Option<&'n Node> {
        let pair = self.pairs.iter_mut().find(|(name, ..)| name.text() == Some(key))?;
        pair.2 = true;
        Some(pair.1)
    }

    /// The value of `key`, unless it is absent or null.
    pub(crate) fn get(&mut self, key: &str) -> Option<&'n Node> {
        self.value(key).filter(|value| value.kind != Kind::Null)
    }

    /// Whether `key` is present with the value null.
    pub(crate) fn is_null(&mut self, key: &str) -> bool {
        self.value(key).is_some_and(|value| value.kind == Kind::Null)
    }

    /// The value of `key`, or the mapping if the key is absent.
    fn position(&self, key: &str) -> &'n Node {
        self.pairs
            .iter()
            .find(|(name, ..)| name.text() == Some(key))
            .map_or(self.node, |(_, value, _)| *value)
    }

    /// Reports an error at `key`.
    pub(crate) fn error(&self, key: &str, message: impl std::fmt::Display) {
        self.error_at(self.position(key), message);
    }

    /// Reports a mistake at `key` that does not stop the file from loading.
    pub(crate) fn warn(&self, key: &str, message: impl std::fmt::Display) {
        self.reader.warn(self.position(key), message);
    }

    /// Notes a problem with a node.
    pub(crate) fn error_at(&self, node: &Node, message: impl std::fmt::Display) {
        self.reader.decoder.borrow_mut().error(node, message);
    }

    /// Reports what no method took.
    pub(crate) fn finish(self) {
        let mut decoder = self.reader.decoder.borrow_mut();
        for (key, ..) in self.pairs.iter().filter(|(.., used)| !used) {
            decoder.unknown(key, self.kind);
        }
    }

    /// A mapping inside a node.
    pub(crate) fn inner(&self, node: &'n Node, kind: &'static str) -> MappingReader<'n> {
        self.reader.fields(node, kind)
    }

    /// A mapping as value of `key`.
    pub(crate) fn section(&mut self, key: &str, kind: &'static str) -> Option<MappingReader<'n>> {
        self.get(key).map(|node| self.reader.fields(node, kind))
    }

    /// The items of a list.
    pub(crate) fn list(&mut self, key: &str) -> Option<&'n [Node]> {
        self.get(key).map(|node| self.reader.decoder.borrow_mut().items(node, "[]interface {}"))
    }

    /// The entries of a mapping.
    pub(crate) fn pairs(&mut self, key: &str) -> &'n [(Node, Node)] {
        self.get(key)
            .map_or(&[], |node| self.reader.decoder.borrow_mut().pairs(node, "map[string]interface {}"))
    }

    /// A string; null is the empty one.
    pub(crate) fn text(&mut self, key: &str) -> Option<String> {
        self.value(key).map(|node| self.reader.decoder.borrow_mut().text(node))
    }

    /// A string, unless it is empty or null.
    pub(crate) fn non_empty(&mut self, key: &str) -> Option<String> {
        self.text(key).filter(|text| !text.is_empty())
    }

    /// The path of a file.
    pub(crate) fn path(&mut self, key: &str) -> Option<PathBuf> {
        self.non_empty(key).map(|path| self.reader.dir.join(path))
    }

    /// Warns if `text` is not a valid template. Alertmanager parses it only for a notification, so the file must load.
    pub(crate) fn check_template(&self, key: &str, name: &str, text: &str) {
        if let Err(error) = crate::templates::check(text) {
            self.warn(key, format!("{name} will fail to render: {error}"));
        }
    }

    /// A template.
    pub(crate) fn template(&mut self, key: &str) -> Option<String> {
        self.text(key).inspect(|text| self.check_template(key, key, text))
    }

    /// A mapping whose values are templates.
    pub(crate) fn template_map(&mut self, key: &str) -> BTreeMap<String, String> {
        let templates = self.text_map(key);
        templates.iter().for_each(|(name, text)| self.check_template(key, &format!("{key}.{name}"), text));
        templates
    }

    /// A list of texts.
    pub(crate) fn texts(&mut self, key: &str) -> Option<Vec<String>> {
        self.get(key).map(|node| self.reader.decoder.borrow_mut().strings(node))
    }

    /// A mapping of texts.
    pub(crate) fn text_map(&mut self, key: &str) -> BTreeMap<String, String> {
        self.get(key).map(|node| self.reader.decoder.borrow_mut().texts(node)).unwrap_or_default()
    }

    /// An optional boolean: null is the same as absent.
    pub(crate) fn bool(&mut self, key: &str) -> Option<bool> {
        self.get(key).map(|node| self.reader.decoder.borrow_mut().bool(node))
    }

    /// A boolean with a default; null is false.
    pub(crate) fn bool_or(&mut self, key: &str, default: bool) -> bool {
        if default && self.is_null(key) {
            self.warn(key, format!("{key} has no value, which means false"));
        }
        self.value(key).map_or(default, |node| self.reader.decoder.borrow_mut().bool(node))
    }

    /// An integer, 0 if absent.
    pub(crate) fn int(&mut self, key: &str) -> i64 {
        self.get(key).map_or(0, |node| self.reader.decoder.borrow_mut().int(node))
    }

    /// An optional Prometheus duration in ms: null is the same as absent.
    pub(crate) fn duration(&mut self, key: &str) -> Option<i64> {
        self.get(key)?;
        let text = self.text(key)?;
        match parse_duration(&text) {
            Ok(ms) => Some(ms),
            Err(error) => {
                self.error(key, error);
                None
            }
        }
    }

    /// A `time.Duration` in ms; null is 0.
    pub(crate) fn go_duration(&mut self, key: &str) -> Option<i64> {
        self.value(key).map(|node| self.reader.decoder.borrow_mut().go_duration(node))
    }

    /// A `time.Duration` in ms, if it is positive.
    pub(crate) fn timeout(&mut self, key: &str) -> Option<i64> {
        self.go_duration(key).filter(|ms| *ms > 0)
    }

    /// An optional `http` or `https` URL: null is the same as absent.
    pub(crate) fn url(&mut self, key: &str) -> Option<String> {
        self.get(key)?;
        let text = self.text(key)?;
        if let Err(error) = check_url(&text) {
            self.error(key, error);
        }
        Some(text)
    }

    /// A URL with a default, which null removes.
    pub(crate) fn url_or(&mut self, key: &str, default: &str) -> Option<String> {
        self.url(key).or_else(|| (!self.is_null(key)).then(|| default.to_owned()))
    }

    /// An inline secret.
    pub(crate) fn secret(&mut self, key: &str) -> Option<Secret> {
        self.non_empty(key).map(Secret::new)
    }

    /// A secret that is inline, or in the file that `file_key` names.
    pub(crate) fn source(&mut self, key: &str, file_key: &str) -> Option<Source> {
        let (inline, file) = (self.secret(key), self.path(file_key));
        if inline.is_some() && file.is_some() {
            self.error(file_key, format!("at most one of {key} & {file_key} must be configured"));
        }
        inline.map(Source::Inline).or(file.map(Source::File))
    }

    /// As [`MappingReader::source`], for a URL. An inline one is checked, unless it is a template.
    pub(crate) fn secret_url(&mut self, key: &str, file_key: &str) -> Option<Source> {
        let source = self.source(key, file_key);
        if let Some(Source::Inline(url)) = &source {
            match url.expose() {
                MASK => self.warn(key, format!("{key} is the placeholder {MASK}: notifications will fail")),
                // The template's own error could quote a part of the URL.
                url if crate::templates::check(url).is_err() => self.error(key, "invalid template syntax"),
                url if url.contains("{{") => {}
                url => check_url(url).unwrap_or_else(|error| self.error(key, error)),
            }
        }
        source
    }

    /// Whether `http_config` sets the `Authorization` header to a token.
    pub(crate) fn has_authorization(&mut self) -> bool {
        let is_set = |http: &Node, key: &&str| http.get(key).is_some_and(|value| value.text() != Some(""));
        self.get("http_config").is_some_and(|http| AUTHORIZATION.iter().any(|key| is_set(http, key)))
    }
}

/// The keys of `http_config` that set the `Authorization` header to a token.
pub(crate) const AUTHORIZATION: [&str; 3] = ["authorization", "bearer_token", "bearer_token_file"];

/// Alertmanager's checks of a URL. The messages do not show it.
fn check_url(text: &str) -> Result<(), String> {
    let Some((scheme, rest)) = text.split_once("://") else {
        return Err("unsupported scheme \"\" for URL".into());
    };
    let scheme = scheme.to_ascii_lowercase();
    if !matches!(scheme.as_str(), "http" | "https") {
        return Err(format!("unsupported scheme {} for URL", golang::quote(&scheme)));
    }
    if rest.is_empty() || rest.starts_with(['/', '?', '#']) {
        return Err("missing host for URL".into());
    }
    Ok(())
}
