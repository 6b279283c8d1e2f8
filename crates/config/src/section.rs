//! Typed reader of one mapping: each method consumes a key, validates its value and records the effective value. Any
//! remaining key is unknown.
//!
//! A null is not absence. As in upstream's parser it means the empty string, 0, false or an empty list, and only a missing
//! key means the default. Where upstream treats 0 or empty as the default, so does a null. Errors are collected, so that a
//! check reports all of them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use golang::yaml::{self, Kind, Node};
use http_client::{REDACTED, Secret, redact_url};
use model::size;
use model::time::{format_duration, parse_duration};

use crate::Env;
use crate::effective::EffectiveValue;

/// More problems than this are not collected.
const MAX_PROBLEMS: usize = 50;

/// What is wrong with a text at a place; line 0 = the whole text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// From 1.
    pub line: u64,
    /// From 1.
    pub column: u64,
    /// What is wrong.
    pub message: String,
}

/// The tree of the first document of `text`; upstream reads no further.
pub(crate) fn parse(text: &str) -> Result<Node, Problem> {
    yaml::parse(text).map_err(|yaml::YamlError { line, column, message }| Problem { line, column, message })
}

/// Where something stands in the text.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConfigPosition {
    line: u64,
    column: u64,
}

impl From<&Node> for ConfigPosition {
    fn from(node: &Node) -> Self {
        Self { line: node.line, column: node.column }
    }
}

/// What all sections of one text share.
pub(crate) struct Reader<'a> {
    /// Relative paths are relative to this folder.
    pub(crate) dir: &'a Path,
    /// The environment.
    pub(crate) env: Env<'a>,
    problems: RefCell<Vec<Problem>>,
    not_active: RefCell<Vec<String>>,
    warnings: RefCell<Vec<String>>,
    unsupported: RefCell<Vec<String>>,
    files: RefCell<Vec<(&'static str, PathBuf)>>,
}

impl<'a> Reader<'a> {
    /// A reader for a text whose relative paths are relative to `dir`.
    pub(crate) fn new(dir: &'a Path, env: Env<'a>) -> Self {
        Self {
            dir,
            env,
            problems: RefCell::default(),
            not_active: RefCell::default(),
            warnings: RefCell::default(),
            unsupported: RefCell::default(),
            files: RefCell::default(),
        }
    }

    /// Notes a problem.
    pub(crate) fn problem(&self, at: impl Into<ConfigPosition>, message: impl Into<String>) {
        let ConfigPosition { line, column } = at.into();
        let mut problems = self.problems.borrow_mut();
        if problems.len() < MAX_PROBLEMS {
            problems.push(Problem { line, column, message: message.into() });
        }
    }

    /// Notes that something accepted has no effect yet.
    pub(crate) fn not_active(&self, what: impl Into<String>) {
        self.not_active.borrow_mut().push(what.into());
    }

    /// Notes something accepted that is probably a mistake.
    pub(crate) fn warning(&self, at: ConfigPosition, message: &str) {
        self.warnings.borrow_mut().push(format!("line {}: {message}", at.line));
    }

    /// Notes something that others know and this product does not: it fails checks, but stops nothing else.
    pub(crate) fn unsupported(&self, at: ConfigPosition, message: &str) {
        self.unsupported.borrow_mut().push(format!("{}:{}: {message}", at.line, at.column));
    }

    /// Notes a file that the configuration names.
    pub(crate) fn names_file(&self, what: &'static str, path: &Path) {
        self.files.borrow_mut().push((what, path.to_owned()));
    }

    /// `path` as seen from the configuration's folder.
    pub(crate) fn join(&self, path: &str) -> PathBuf {
        if path.is_empty() { PathBuf::new() } else { self.dir.join(path) }
    }

    /// What is accepted and probably a mistake.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.warnings.take()
    }

    /// What is not supported, with its place.
    pub(crate) fn all_unsupported(&self) -> Vec<String> {
        self.unsupported.take()
    }

    /// Problems, what is not active, files named.
    #[allow(clippy::type_complexity, reason = "three lists that belong together for one moment")]
    pub(crate) fn finish(self) -> (Vec<Problem>, Vec<String>, Vec<(&'static str, PathBuf)>) {
        (self.problems.into_inner(), self.not_active.into_inner(), self.files.into_inner())
    }
}

/// A key of a mapping with its value.
struct Entry<'a> {
    name: &'a str,
    key: &'a Node,
    value: &'a Node,
    /// Some method has asked for it.
    used: bool,
}

/// One mapping that is being read.
pub(crate) struct Section<'a> {
    /// What the text's sections share.
    pub(crate) reader: &'a Reader<'a>,
    /// Where the mapping stands in the configuration, for messages: `scrape_configs[0].tls_config`.
    pub(crate) path: String,
    /// Where it stands in the text.
    pub(crate) at: ConfigPosition,
    entries: Vec<Entry<'a>>,
    /// Keys that were asked for and are not there, to suggest one for a mistyped key.
    missing: Vec<String>,
    out: Vec<(String, EffectiveValue)>,
}

impl<'a> Section<'a> {
    /// The mapping `node`; a null is an empty one.
    pub(crate) fn new(reader: &'a Reader<'a>, node: &'a Node, path: impl Into<String>) -> Self {
        let path = path.into();
        let entry = |(key, value): &'a (Node, Node)| {
            let name = key.text().unwrap_or_default();
            Entry { name, key, value, used: false }
        };
        let entries = match &node.kind {
            Kind::Map(pairs) => pairs.iter().map(entry).collect(),
            Kind::Null => Vec::new(),
            _ => {
                reader.problem(node, format!("{} must be a mapping", shown(&path)));
                Vec::new()
            }
        };
        Self { reader, path, at: node.into(), entries, missing: Vec::new(), out: Vec::new() }
    }

    /// Reports what no method took, and gives the effective values.
    pub(crate) fn finish(self) -> EffectiveValue {
        for Entry { name, key, .. } in self.entries.iter().filter(|entry| !entry.used) {
            let hint = match self.meant_by(name) {
                Some(meant) => format!(", did you mean {meant}?"),
                None => String::new(),
            };
            self.reader.problem(*key, format!("field {name} not found in {}{hint}", shown(&self.path)));
        }
        EffectiveValue::Map(self.out)
    }

    /// The known key that is not there and that `key` is close to: two slips, and fewer in short ones.
    fn meant_by(&self, key: &str) -> Option<&str> {
        let distance = |known: &&String| strsim::damerau_levenshtein(key, known);
        let closest = self.missing.iter().min_by_key(distance)?;
        (distance(&closest) <= (key.len() / 3).clamp(1, 2)).then_some(closest.as_str())
    }

    /// What `key` says: `None` when it is absent, `Some(None)` when it is null.
    fn given(&mut self, key: &str) -> Option<Option<&'a Node>> {
        let Some(entry) = self.entries.iter_mut().find(|entry| entry.name == key) else {
            self.missing.push(key.to_owned());
            return None;
        };
        entry.used = true;
        Some(Some(entry.value).filter(|node| node.kind != Kind::Null))
    }

    /// The value of `key`, unless it is absent or null.
    pub(crate) fn get(&mut self, key: &str) -> Option<&'a Node> {
        self.given(key).flatten()
    }

    /// The keys that satisfy `wanted`, in order.
    pub(crate) fn keys(&self, wanted: impl Fn(&str) -> bool) -> Vec<&'a str> {
        self.entries.iter().map(|entry| entry.name).filter(|key| wanted(key)).collect()
    }

    /// Whether `key` is there and says something: neither null nor the empty text.
    pub(crate) fn has(&self, key: &str) -> bool {
        let says = |node: &Node| node.kind != Kind::Null && node.text() != Some("");
        self.entries.iter().any(|entry| entry.name == key && says(entry.value))
    }

    /// Where the value of `key` stands, or the section.
    pub(crate) fn place(&self, key: &str) -> ConfigPosition {
        self.entries.iter().find(|entry| entry.name == key).map_or(self.at, |entry| entry.value.into())
    }

    /// Notes a problem with the value of `key` (or with the section, where there is none).
    pub(crate) fn problem(&self, key: &str, message: impl Into<String>) {
        self.reader.problem(self.place(key), message);
    }

    /// Notes that `key`, if it is there, has no effect yet.
    pub(crate) fn not_active(&self, key: &str) {
        if self.has(key) {
            let dot = if self.path.is_empty() { "" } else { "." };
            self.reader.not_active(format!("{}{dot}{key}", self.path));
        }
    }

    /// Puts an effective value.
    pub(crate) fn put(&mut self, key: &str, value: EffectiveValue) {
        self.out.push((key.to_owned(), value));
    }

    /// Where `key` stands, for messages.
    pub(crate) fn path_of(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }

    /// A scalar as text, not put out; `None` when it is absent.
    pub(crate) fn raw(&mut self, key: &str) -> Option<String> {
        let Some(node) = self.given(key)? else { return Some(String::new()) };
        if node.text().is_none() {
            self.reader.problem(node, format!("{} must be a string", self.path_of(key)));
        }
        node.text().map(str::to_owned)
    }

    /// A text; put out when it is not empty.
    pub(crate) fn text(&mut self, key: &str) -> Option<String> {
        let text = self.raw(key).filter(|text| !text.is_empty())?;
        self.put(key, EffectiveValue::Text(text.clone()));
        Some(text)
    }

    /// A text with a default for an absent one; always put out.
    pub(crate) fn text_or(&mut self, key: &str, default: &str) -> String {
        let text = self.raw(key).unwrap_or_else(|| default.to_owned());
        self.put(key, EffectiveValue::Text(text.clone()));
        text
    }

    /// A text that must be one of `allowed`; put out when it is there.
    pub(crate) fn one_of(&mut self, key: &str, allowed: &[&str]) -> Option<String> {
        let text = self.text(key)?;
        if !allowed.contains(&text.as_str()) {
            self.problem(key, format!("{key} must be one of {}, got {text:?}", allowed.join(", ")));
            return None;
        }
        Some(text)
    }

    /// A secret; put out masked.
    pub(crate) fn secret(&mut self, key: &str) -> Option<Secret> {
        let text = self.raw(key).filter(|text| !text.is_empty())?;
        self.put(key, EffectiveValue::Text(REDACTED.into()));
        Some(Secret::new(text))
    }

    /// A URL; put out without its password and the values of its query.
    pub(crate) fn url(&mut self, key: &str) -> Option<Secret> {
        let text = self.raw(key).filter(|text| !text.is_empty())?;
        self.put(key, EffectiveValue::Text(redact_url(&text)));
        Some(Secret::new(text))
    }

    /// The path of a file, from the configuration's folder; remembered for checks.
    pub(crate) fn file(&mut self, key: &str, what: &'static str) -> Option<PathBuf> {
        let text = self.raw(key).filter(|text| !text.is_empty())?;
        let path = self.reader.join(&text);
        self.reader.names_file(what, &path);
        self.put(key, EffectiveValue::Text(path.to_string_lossy().into_owned()));
        Some(path)
    }

    /// A boolean that is inherited where it is absent or null; put out when it is there.
    pub(crate) fn bool(&mut self, key: &str) -> Option<bool> {
        let value = self.raw_bool(key).flatten()?;
        self.put(key, EffectiveValue::Bool(value));
        Some(value)
    }

    /// A boolean with a default for an absent one; always put out.
    pub(crate) fn bool_or(&mut self, key: &str, default: bool) -> bool {
        let value = self.raw_bool(key).map_or(default, |value| value.unwrap_or(false));
        self.put(key, EffectiveValue::Bool(value));
        value
    }

    /// As [`Section::bool_or`], but put out only when the key is there.
    pub(crate) fn bool_unless_absent(&mut self, key: &str, default: bool) -> bool {
        if self.keys(|name| name == key).is_empty() {
            self.bool(key).unwrap_or(default)
        } else {
            self.bool_or(key, default)
        }
    }

    /// A boolean, false by default; put out when true.
    pub(crate) fn flag(&mut self, key: &str) -> bool {
        let value = self.raw_bool(key).flatten().unwrap_or(false);
        if value {
            self.put(key, EffectiveValue::Bool(true));
        }
        value
    }

    /// `None` when it is absent, `Some(None)` when it is null.
    fn raw_bool(&mut self, key: &str) -> Option<Option<bool>> {
        let Some(node) = self.given(key)? else { return Some(None) };
        match &node.kind {
            Kind::Bool(value, _) => Some(Some(*value)),
            _ => {
                self.reader.problem(node, format!("{} must be true or false", self.path_of(key)));
                None
            }
        }
    }

    /// A whole number, `default` when absent or 0; put out unless 0.
    pub(crate) fn number_or(&mut self, key: &str, default: u64) -> u64 {
        let value = self.raw_number(key).filter(|n| *n != 0).unwrap_or(default);
        if value != 0 {
            self.put(key, EffectiveValue::Number(value));
        }
        value
    }

    /// A whole number that is not negative, if it is there; not put out.
    pub(crate) fn raw_number(&mut self, key: &str) -> Option<u64> {
        let Some(node) = self.given(key)? else { return Some(0) };
        let value = node.integer();
        if value.is_none() {
            self.reader.problem(node, format!("{} must be a non-negative integer", self.path_of(key)));
        }
        value
    }

    /// A number; put out when it is there.
    pub(crate) fn float(&mut self, key: &str) -> Option<f64> {
        let node = self.get(key)?;
        let value = node.float().filter(|value| value.is_finite());
        match value {
            Some(value) => self.put(key, EffectiveValue::Float(value)),
            None => self.reader.problem(node, format!("{} must be a number", self.path_of(key))),
        }
        value
    }

    /// A duration in ms, if it is there and not 0; not put out.
    pub(crate) fn raw_duration(&mut self, key: &str) -> Option<i64> {
        self.get(key)?;
        let text = self.raw(key)?;
        match parse_duration(&text) {
            Ok(ms) => (ms != 0).then_some(ms),
            Err(error) => {
                self.problem(key, error.to_string());
                None
            }
        }
    }

    /// A duration in ms with a default (also for 0); put out unless 0.
    pub(crate) fn duration_or(&mut self, key: &str, default: i64) -> i64 {
        let ms = self.raw_duration(key).unwrap_or(default);
        self.put_duration(key, ms);
        ms
    }

    /// Puts a duration unless it is 0.
    pub(crate) fn put_duration(&mut self, key: &str, ms: i64) {
        if ms != 0 {
            self.put(key, EffectiveValue::Text(format_duration(ms)));
        }
    }

    /// A size in bytes with a default (also for 0); put out unless 0.
    pub(crate) fn size_or(&mut self, key: &str, default: u64) -> u64 {
        let text = if self.get(key).is_some() { self.raw(key) } else { None };
        let parsed = text.map(|text| size::parse(&text));
        let bytes = match parsed {
            Some(Err(error)) => {
                self.problem(key, error);
                default
            }
            Some(Ok(bytes)) if bytes != 0 => bytes,
            _ => default,
        };
        if bytes != 0 {
            self.put(key, EffectiveValue::Text(size::format(bytes)));
        }
        bytes
    }

    /// The items of a sequence.
    pub(crate) fn items(&mut self, key: &str) -> Vec<&'a Node> {
        let Some(node) = self.get(key) else { return Vec::new() };
        match &node.kind {
            Kind::List(items) => items.iter().collect(),
            _ => {
                self.reader.problem(node, format!("{} must be a list", self.path_of(key)));
                Vec::new()
            }
        }
    }

    /// A list of texts; not put out.
    pub(crate) fn raw_texts(&mut self, key: &str) -> Vec<String> {
        let mut texts = Vec::new();
        for item in self.items(key) {
            match item.text() {
                Some(text) => texts.push(text.to_owned()),
                None => self.reader.problem(item, format!("{} must be a list of strings", self.path_of(key))),
            }
        }
        texts
    }

    /// A list of texts; put out when it is not empty.
    pub(crate) fn texts(&mut self, key: &str) -> Vec<String> {
        let texts = self.raw_texts(key);
        if !texts.is_empty() {
            self.put(key, EffectiveValue::texts(&texts));
        }
        texts
    }

    /// A mapping of texts to texts; put out when it is not empty.
    pub(crate) fn text_map(&mut self, key: &str) -> BTreeMap<String, String> {
        let mut map = BTreeMap::new();
        if let Some(mut section) = self.section(key) {
            for name in section.keys(|_| true) {
                let value = section.raw(name).unwrap_or_default();
                map.insert(name.to_owned(), value);
            }
        }
        if !map.is_empty() {
            let pairs = map.iter().map(|(k, v)| (k.clone(), EffectiveValue::Text(v.clone()))).collect();
            self.put(key, EffectiveValue::Map(pairs));
        }
        map
    }

    /// The mapping under `key`.
    pub(crate) fn section(&mut self, key: &str) -> Option<Self> {
        let path = self.path_of(key);
        self.get(key).map(|node| Self::new(self.reader, node, path))
    }

    /// The mapping under `key`, also when it is there but null.
    pub(crate) fn open_section(&mut self, key: &str) -> Option<Self> {
        let path = self.path_of(key);
        self.given(key);
        let entry = self.entries.iter().find(|entry| entry.name == key)?;
        Some(Self::new(self.reader, entry.value, path))
    }

    /// An empty mapping in place of the absent one under `key`.
    pub(crate) fn empty_section(&self, key: &str) -> Self {
        let path = self.path_of(key);
        Self {
            reader: self.reader,
            path,
            at: self.at,
            entries: Vec::new(),
            missing: Vec::new(),
            out: Vec::new(),
        }
    }

    /// Reads each item of a list of mappings and puts out what `read` gives back of it. A null item is a problem.
    pub(crate) fn sections(&mut self, key: &str, null: &str, mut read: impl FnMut(Self) -> EffectiveValue) {
        let mut outs = Vec::new();
        for (i, item) in self.items(key).into_iter().enumerate() {
            if item.kind == Kind::Null {
                self.reader.problem(item, null);
                continue;
            }
            outs.push(read(Self::new(self.reader, item, format!("{}[{i}]", self.path_of(key)))));
        }
        if !outs.is_empty() {
            self.put(key, EffectiveValue::List(outs));
        }
    }

    /// A part that is accepted without being understood in detail; put out with whatever may be a secret masked.
    pub(crate) fn opaque(&mut self, key: &str) {
        if let Some(node) = self.get(key) {
            let out = masked(node, key);
            self.put(key, out);
        }
    }
}

fn shown(path: &str) -> &str {
    if path.is_empty() { "the configuration" } else { path }
}

/// A part of a configuration with texts masked whose key suggests a secret.
fn masked(node: &Node, key: &str) -> EffectiveValue {
    let pair = |(key, value): &(Node, Node)| {
        let key = key.text().unwrap_or_default();
        (key.to_owned(), masked(value, key))
    };
    match &node.kind {
        Kind::Map(pairs) => EffectiveValue::Map(pairs.iter().map(pair).collect()),
        Kind::List(items) => EffectiveValue::List(items.iter().map(|item| masked(item, key)).collect()),
        Kind::Null => EffectiveValue::Map(Vec::new()),
        _ if is_secret_key(key) => EffectiveValue::Text(REDACTED.into()),
        Kind::Bool(value, _) => EffectiveValue::Bool(*value),
        Kind::Number(text) => {
            text.parse().map_or_else(|_| EffectiveValue::Text(text.clone()), EffectiveValue::Number)
        }
        Kind::Text(text) => EffectiveValue::Text(text.clone()),
    }
}

fn is_secret_key(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    let words = ["pass", "secret", "token", "credential", "key", "auth"];
    let harmless =
        key.ends_with("_file") || key.ends_with("_path") || key.ends_with("_url") || key.ends_with("_id");
    !harmless && words.iter().any(|word| key.contains(word)) && key != "authentication_method"
}
