//! Template values, with the properties that Go's reflection would report: type names, methods, and the result of a missing
//! key.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::template::CONSTANT_BRACKET;
use crate::time::{DAYS, Location, MONTHS, Time, format_go_duration};

/// Lists, maps and structs within each other at most; what nests deeper cannot be made by a template.
pub const MAX_NESTING: usize = 64;

/// A value.
#[derive(Clone, Debug, Default)]
pub enum Value {
    /// Nothing: Go's `nil`, a key that is not there.
    #[default]
    Nil,
    /// `bool`.
    Bool(bool),
    /// `int`.
    Int(i64),
    /// An integer of another type, such as `int64` or `time.Month`.
    Named(&'static str, i64),
    /// `float64`.
    Float(f64),
    /// `complex128`.
    Complex(f64, f64),
    /// `string`.
    Text(Arc<str>),
    /// A text that an HTML template does not escape where it belongs.
    Markup(Markup, Arc<str>),
    /// `time.Time`.
    Time(Time),
    /// `time.Duration`, ns.
    Duration(i64),
    /// `*time.Location`.
    Location(Location),
    /// A slice.
    List(Arc<List>),
    /// A map with texts as keys.
    Map(Arc<Map>),
    /// A struct.
    Struct(Arc<Struct>),
}

/// What kind of markup a text is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Markup {
    /// `template.HTML`.
    Html,
    /// `template.URL`.
    Url,
}

/// A method: the receiver and its arguments, which have been checked against the signature.
pub type Method = fn(&Value, &[Value]) -> Result<Value, String>;

/// A named type of lists, maps or structs.
#[derive(Debug)]
pub struct Kind {
    /// As Go prints it: `template.KV`.
    pub name: &'static str,
    /// The type that it is made of, if it is another: `map[string]string`.
    pub underlying: &'static str,
    /// Methods by name.
    pub methods: &'static [(&'static str, &'static [crate::Param], Method)],
    /// `String()`, where the type has it.
    pub show: Option<fn(&Value) -> String>,
    /// Of a map: what a missing key gives is an empty text (else nothing).
    pub has_texts: bool,
}

impl PartialEq for Kind {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for Kind {}

impl Kind {
    /// A type without methods.
    pub const fn plain(name: &'static str, has_texts: bool) -> Self {
        Self { name, underlying: name, methods: &[], show: None, has_texts }
    }
}

pub(crate) const MONTH: &str = "time.Month";
pub(crate) const WEEKDAY: &str = "time.Weekday";
pub(crate) const BYTE: &str = "uint8";

pub(crate) static BYTES: Kind = Kind::plain("[]uint8", false);
static ANY_LIST: Kind = Kind::plain("[]interface {}", false);
static ANY_MAP: Kind = Kind::plain("map[string]interface {}", false);
/// `map[string]string`.
pub static STRING_MAP: Kind = Kind::plain("map[string]string", true);
/// `[]string`.
pub static STRINGS: Kind = Kind::plain("[]string", true);

/// A slice.
#[derive(Debug)]
pub struct List {
    /// Its type.
    pub kind: &'static Kind,
    /// Its elements.
    pub items: Vec<Value>,
    summary: Summary,
}

/// A map.
#[derive(Debug)]
pub struct Map {
    /// Its type.
    pub kind: &'static Kind,
    /// Its entries.
    pub entries: BTreeMap<String, Value>,
    summary: Summary,
}

/// A field of a struct.
#[derive(Clone, Debug)]
pub struct Field {
    /// Its name in templates.
    pub name: &'static str,
    /// Its name in JSON.
    pub json: &'static str,
    /// Its value.
    pub value: Value,
}

/// A struct.
#[derive(Debug)]
pub struct Struct {
    /// Its type.
    pub kind: &'static Kind,
    /// Its fields, in order.
    pub fields: Vec<Field>,
    summary: Summary,
}

/// Properties of everything in a collection. They are computed once, because collections share their parts.
#[derive(Clone, Copy, Debug, Default)]
struct Summary {
    nesting: usize,
    has_constant_bracket: bool,
}

impl Summary {
    fn of<'a>(values: impl Iterator<Item = &'a Value>) -> Self {
        values.map(Value::summary).fold(Self { nesting: 1, has_constant_bracket: false }, |all, one| Self {
            nesting: all.nesting.max(one.nesting + 1),
            has_constant_bracket: all.has_constant_bracket || one.has_constant_bracket,
        })
    }
}

impl Value {
    /// A text.
    pub fn text(text: impl AsRef<str>) -> Self {
        Self::Text(text.as_ref().into())
    }

    /// A slice of `kind`.
    pub fn list(kind: &'static Kind, items: Vec<Self>) -> Self {
        let summary = Summary::of(items.iter());
        Self::List(Arc::new(List { kind, items, summary }))
    }

    /// A slice of anything.
    pub fn any_list(items: Vec<Self>) -> Self {
        Self::list(&ANY_LIST, items)
    }

    /// A slice of texts.
    pub fn strings<T: AsRef<str>>(kind: &'static Kind, items: impl IntoIterator<Item = T>) -> Self {
        Self::list(kind, items.into_iter().map(Self::text).collect())
    }

    /// A map of `kind`.
    pub fn map(kind: &'static Kind, entries: BTreeMap<String, Self>) -> Self {
        let mut summary = Summary::of(entries.values());
        summary.has_constant_bracket |= entries.keys().any(|key| key.contains(CONSTANT_BRACKET));
        Self::Map(Arc::new(Map { kind, entries, summary }))
    }

    /// A map of anything.
    pub fn any_map(entries: BTreeMap<String, Self>) -> Self {
        Self::map(&ANY_MAP, entries)
    }

    /// A map of texts.
    pub fn texts<'a>(kind: &'static Kind, pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        Self::map(kind, pairs.into_iter().map(|(name, value)| (name.to_owned(), Self::text(value))).collect())
    }

    /// A struct of `kind` from (name, name in JSON, value).
    pub fn record(kind: &'static Kind, fields: Vec<(&'static str, &'static str, Self)>) -> Self {
        let fields: Vec<_> =
            fields.into_iter().map(|(name, json, value)| Field { name, json, value }).collect();
        let summary = Summary::of(fields.iter().map(|field| &field.value));
        Self::Struct(Arc::new(Struct { kind, fields, summary }))
    }

    /// A `[]byte`.
    pub(crate) fn bytes(bytes: impl IntoIterator<Item = u8>) -> Self {
        Self::list(&BYTES, bytes.into_iter().map(|byte| Self::Named(BYTE, byte.into())).collect())
    }

    fn summary(&self) -> Summary {
        match self {
            Self::List(list) => list.summary,
            Self::Map(map) => map.summary,
            Self::Struct(record) => record.summary,
            _ => {
                let has_constant_bracket = self.as_text().is_some_and(|text| text.contains(CONSTANT_BRACKET));
                Summary { nesting: 0, has_constant_bracket }
            }
        }
    }

    /// The levels of lists, maps and structs in it.
    pub fn nesting(&self) -> usize {
        if self.kind().is_some() { self.summary().nesting } else { 0 }
    }

    /// Whether a string anywhere in it contains [`CONSTANT_BRACKET`].
    pub(crate) fn has_constant_bracket(&self) -> bool {
        self.summary().has_constant_bracket
    }

    /// The number, of any integer type.
    pub(crate) fn as_integer(&self) -> Option<i64> {
        match self {
            Self::Int(number) | Self::Named(_, number) | Self::Duration(number) => Some(*number),
            _ => None,
        }
    }

    /// The content of a `[]byte`.
    pub(crate) fn as_bytes(&self) -> Option<Vec<u8>> {
        let items = self.items().filter(|_| self.kind() == Some(&BYTES))?;
        Some(items.iter().filter_map(Self::as_integer).map(|byte| byte as u8).collect())
    }

    /// The result of the `String` method, if the type has one.
    pub(crate) fn stringer(&self) -> Option<String> {
        let name = |names: &[&str], first: i64, number: i64, kind: &str| {
            let name = usize::try_from(number - first).ok().and_then(|at| names.get(at));
            name.map_or_else(|| format!("%!{kind}({number})"), |name| (*name).to_owned())
        };
        match self {
            Self::Named(MONTH, number) => Some(name(&MONTHS, 1, *number, "Month")),
            Self::Named(WEEKDAY, number) => Some(name(&DAYS, 0, *number, "Weekday")),
            Self::Time(time) => Some(time.to_text()),
            Self::Duration(nanos) => Some(format_go_duration(*nanos)),
            Self::Location(location) => Some(location.name().to_owned()),
            _ => Some(self.kind()?.show?(self)),
        }
    }

    /// The named type, of what has one.
    pub fn kind(&self) -> Option<&'static Kind> {
        match self {
            Self::List(list) => Some(list.kind),
            Self::Map(map) => Some(map.kind),
            Self::Struct(record) => Some(record.kind),
            _ => None,
        }
    }

    /// The type's name as Go prints it.
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Nil => "<nil>",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Named(name, ..) => name,
            Self::Float(_) => "float64",
            Self::Complex(..) => "complex128",
            Self::Location(_) => "*time.Location",
            Self::Text(_) => "string",
            Self::Markup(Markup::Html, _) => "template.HTML",
            Self::Markup(Markup::Url, _) => "template.URL",
            Self::Time(_) => "time.Time",
            Self::Duration(_) => "time.Duration",
            Self::List(list) => list.kind.name,
            Self::Map(map) => map.kind.name,
            Self::Struct(record) => record.kind.name,
        }
    }

    /// The text, of what is one.
    pub fn as_text(&self) -> Option<&str> {
        match self {
            Self::Text(text) | Self::Markup(_, text) => Some(text),
            _ => None,
        }
    }

    /// The elements, of a slice.
    pub fn items(&self) -> Option<&[Self]> {
        match self {
            Self::List(list) => Some(&list.items),
            _ => None,
        }
    }

    /// The entries, of a map.
    pub fn entries(&self) -> Option<&BTreeMap<String, Self>> {
        match self {
            Self::Map(map) => Some(&map.entries),
            _ => None,
        }
    }

    /// A field of a struct.
    pub fn field(&self, name: &str) -> Option<&Self> {
        match self {
            Self::Struct(record) => record.fields.iter().find(|f| f.name == name).map(|f| &f.value),
            _ => None,
        }
    }

    /// Whether `if` takes it for true: not empty, not zero.
    pub fn is_true(&self) -> bool {
        match self {
            Self::Nil => false,
            Self::Bool(value) => *value,
            Self::Int(value) | Self::Named(_, value) | Self::Duration(value) => *value != 0,
            Self::Float(value) => *value != 0.0,
            Self::Text(text) | Self::Markup(_, text) => !text.is_empty(),
            Self::List(list) => !list.items.is_empty(),
            Self::Map(map) => !map.entries.is_empty(),
            Self::Complex(real, imaginary) => *real != 0.0 || *imaginary != 0.0,
            Self::Time(_) | Self::Location(_) | Self::Struct(_) => true,
        }
    }

    /// About how many bytes there are, for budgets.
    pub(crate) fn weight(&self) -> u64 {
        match self {
            Self::Text(text) | Self::Markup(_, text) => text.len() as u64,
            Self::List(list) => 8 * list.items.len() as u64,
            Self::Map(map) => 16 * map.entries.len() as u64,
            _ => 0,
        }
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::text(text)
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::Text(text.into())
    }
}
