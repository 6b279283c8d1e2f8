//! Typed reader of one YAML mapping: each method consumes a key, and any remaining key is an unknown field. Errors are
//! collected with line and column.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use golang::Decoder;
use golang::yaml::{Kind, Node};
use http_client::{Secret, Source};
use model::time::parse_duration;

/// What all mappings of a file share.
#[derive(Default)]
pub(crate) struct Reader {
    /// Relative paths are relative to this folder.
    pub(crate) dir: PathBuf,
    decoder: RefCell<Decoder>,
    not_active: RefCell<Vec<String>>,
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
    /// The value of `key`, unless it is absent or nothing.
    pub(crate) fn get(&mut self, key: &str) -> Option<&'n Node> {
        let pair = self.pairs.iter_mut().find(|(name, ..)| name.text() == Some(key))?;
        pair.2 = true;
        (pair.1.kind != Kind::Null).then_some(pair.1)
    }

    /// Whether `key` is there with a value.
    pub(crate) fn has(&self, key: &str) -> bool {
        self.pairs.iter().any(|(name, value, _)| name.text() == Some(key) && value.kind != Kind::Null)
    }

    /// Notes a problem with the value of `key`, or with the mapping when it is not there.
    pub(crate) fn error(&self, key: &str, message: impl std::fmt::Display) {
        let node = self
            .pairs
            .iter()
            .find(|(name, ..)| name.text() == Some(key))
            .map_or(self.node, |(_, value, _)| value);
        self.error_at(node, message);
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

    /// A text.
    pub(crate) fn text(&mut self, key: &str) -> Option<String> {
        self.get(key).map(|node| self.reader.decoder.borrow_mut().text(node))
    }

    /// A text that is a template; checked.
    pub(crate) fn template(&mut self, key: &str) -> Option<String> {
        let text = self.text(key)?;
        if let Err(error) = crate::templates::check(&text) {
            self.error(key, format!("{key}: {error}"));
        }
        Some(text)
    }

    /// A list of texts.
    pub(crate) fn texts(&mut self, key: &str) -> Option<Vec<String>> {
        self.get(key).map(|node| self.reader.decoder.borrow_mut().strings(node))
    }

    /// A mapping of texts.
    pub(crate) fn text_map(&mut self, key: &str) -> BTreeMap<String, String> {
        self.get(key).map(|node| self.reader.decoder.borrow_mut().texts(node)).unwrap_or_default()
    }

    /// A boolean.
    pub(crate) fn bool(&mut self, key: &str) -> Option<bool> {
        self.get(key).map(|node| self.reader.decoder.borrow_mut().bool(node))
    }

    /// A whole number, 0 when it is not there.
    pub(crate) fn int(&mut self, key: &str) -> i64 {
        self.get(key).map_or(0, |node| self.reader.decoder.borrow_mut().int(node))
    }

    /// A Prometheus duration in ms.
    pub(crate) fn duration(&mut self, key: &str) -> Option<i64> {
        let text = self.text(key)?;
        match parse_duration(&text) {
            Ok(ms) => Some(ms),
            Err(error) => {
                self.error(key, error);
                None
            }
        }
    }

    /// A `time.Duration` in ms; `None` for none and 0.
    pub(crate) fn timeout(&mut self, key: &str) -> Option<i64> {
        self.get(key).map(|node| self.reader.decoder.borrow_mut().go_duration(node)).filter(|ms| *ms > 0)
    }

    /// A URL with `http` or `https`.
    pub(crate) fn url(&mut self, key: &str) -> Option<String> {
        let text = self.text(key)?;
        if let Err(error) = check_url(&text) {
            self.error(key, error);
        }
        Some(text)
    }

    /// A secret in place.
    pub(crate) fn secret(&mut self, key: &str) -> Option<Secret> {
        self.text(key).filter(|text| !text.is_empty()).map(Secret::new)
    }

    /// A secret in place, or in a file that another key names.
    pub(crate) fn source(&mut self, key: &str, file_key: &str) -> Option<Source> {
        let inline = self.text(key).filter(|text| !text.is_empty());
        let file = self.text(file_key).filter(|text| !text.is_empty());
        if inline.is_some() && file.is_some() {
            self.error(file_key, format!("at most one of {key} & {file_key} must be configured"));
        }
        inline
            .map(|text| Source::Inline(Secret::new(text)))
            .or(file.map(|file| Source::File(self.reader.dir.join(file))))
    }

    /// As [`MappingReader::source`], for a URL, which is checked when it stands in place and is no template.
    pub(crate) fn secret_url(&mut self, key: &str, file_key: &str) -> Option<Source> {
        let source = self.source(key, file_key);
        if let Some(Source::Inline(url)) = &source
            && !url.expose().contains("{{")
            && let Err(error) = check_url(url.expose())
        {
            self.error(key, error);
        }
        source
    }
}

/// Upstream's checks of a URL; the messages do not show it.
fn check_url(text: &str) -> Result<(), String> {
    let Some((scheme, rest)) = text.split_once("://") else {
        return Err("unsupported scheme \"\" for URL".into());
    };
    if !matches!(scheme, "http" | "https") {
        return Err(format!("unsupported scheme {} for URL", golang::quote(scheme)));
    }
    if rest.is_empty() || rest.starts_with(['/', '?', '#']) {
        return Err("missing host for URL".into());
    }
    Ok(())
}
