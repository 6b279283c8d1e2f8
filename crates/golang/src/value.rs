//! Template values, with the properties that Go's reflection would report: type names, methods, and
//! the result of a missing key.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::template::CONSTANT_BRACKET;
use crate::time::{DAYS, Location, MONTHS, Time, format_go_duration};

/// The maximum nesting depth of lists, maps and structs that a template can create.
pub const MAX_NESTING: usize = 64;

/// A dynamically typed Go value that a template operates on.
#[derive(Clone, Debug, Default)]
pub enum Value {
    /// Go's `nil`, or a missing key.
    #[default]
    Nil,
    /// A Go `bool`.
    Bool(bool),
    /// A Go `int`.
    Int(i64),
    /// An integer of a Go type other than `int`, such as `int64` or `time.Month`, with the name of
    /// that type.
    Named(&'static str, i64),
    /// A Go `float64`.
    Float(f64),
    /// A Go `complex128`: the real and the imaginary part.
    Complex(f64, f64),
    /// A Go `string`.
    Text(Arc<str>),
    /// A string that an HTML template does not escape in the matching context.
    Markup(Markup, Arc<str>),
    /// A Go `time.Time` value.
    Time(Time),
    /// A Go `time.Duration`, in nanoseconds.
    Duration(i64),
    /// A time zone, of the Go type `*time.Location`.
    Location(Location),
    /// A Go slice of template values.
    List(Arc<List>),
    /// A Go map from strings to template values.
    Map(Arc<Map>),
    /// A Go struct whose fields a template can read.
    Struct(Arc<Struct>),
}

/// The kind of trusted markup that a string holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Markup {
    /// A trusted HTML fragment, like Go's `template.HTML`.
    Html,
    /// A trusted URL, like Go's `template.URL`.
    Url,
}

/// The implementation of a Go method that templates can call. It takes the method's receiver and
/// the arguments, which have been checked against the signature.
pub type Method = fn(&Value, &[Value]) -> Result<Value, String>;

/// Describes the Go type of a slice, map or struct value: its name and its methods.
#[derive(Debug)]
pub struct Kind {
    /// The type's name as Go prints it, such as `template.KV`.
    pub name: &'static str,
    /// The underlying Go type, such as `map[string]string`. It equals `name` if the type is not
    /// defined in terms of another.
    pub underlying: &'static str,
    /// The type's methods: name, parameter types and implementation.
    pub methods: &'static [(&'static str, &'static [crate::Param], Method)],
    /// The type's `String` method, if it has one.
    pub string_method: Option<fn(&Value) -> String>,
    /// Whether the elements are strings. A missing map key then yields an empty string instead of
    /// nil.
    pub has_string_elements: bool,
}

impl PartialEq for Kind {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for Kind {}

impl Kind {
    /// Creates the description of a Go type that has no methods.
    pub const fn new_type_without_methods(name: &'static str, has_string_elements: bool) -> Self {
        Self {
            name,
            underlying: name,
            methods: &[],
            string_method: None,
            has_string_elements,
        }
    }
}

pub(crate) const MONTH: &str = "time.Month";
pub(crate) const WEEKDAY: &str = "time.Weekday";
pub(crate) const BYTE: &str = "uint8";

pub(crate) static BYTES: Kind = Kind::new_type_without_methods("[]uint8", false);
static ANY_LIST: Kind = Kind::new_type_without_methods("[]interface {}", false);
static ANY_MAP: Kind = Kind::new_type_without_methods("map[string]interface {}", false);
/// The Go type `map[string]string`.
pub static STRING_MAP: Kind = Kind::new_type_without_methods("map[string]string", true);
/// The Go type `[]string`.
pub static STRINGS: Kind = Kind::new_type_without_methods("[]string", true);

/// The contents and type of a Go slice in a template value.
#[derive(Debug)]
pub struct List {
    /// The Go type of the slice.
    pub kind: &'static Kind,
    /// The elements of the slice.
    pub items: Vec<Value>,
    summary: ContentSummary,
}

/// The contents and type of a Go map with string keys in a template value.
#[derive(Debug)]
pub struct Map {
    /// The Go type of the map.
    pub kind: &'static Kind,
    /// The entries of the map, sorted by key.
    pub entries: BTreeMap<String, Value>,
    summary: ContentSummary,
}

/// A field of a Go struct in a template value.
#[derive(Clone, Debug)]
pub struct Field {
    /// The field's name in templates.
    pub name: &'static str,
    /// The field's name in JSON.
    pub json: &'static str,
    /// The value that a template gets when it reads the struct field.
    pub value: Value,
}

/// The fields and type of a Go struct in a template value.
#[derive(Debug)]
pub struct Struct {
    /// The Go type of the struct.
    pub kind: &'static Kind,
    /// The fields of the struct, in declaration order.
    pub fields: Vec<Field>,
    summary: ContentSummary,
}

/// Cached properties of a template list, map or struct and of all values nested in it. They are
/// computed once, because collections share their elements.
#[derive(Clone, Copy, Debug, Default)]
struct ContentSummary {
    nesting: usize,
    has_constant_bracket: bool,
}

impl ContentSummary {
    fn from_elements<'a>(values: impl Iterator<Item = &'a Value>) -> Self {
        values.map(Value::nesting_and_bracket_summary).fold(
            Self {
                nesting: 1,
                has_constant_bracket: false,
            },
            |total, element| Self {
                nesting: total.nesting.max(element.nesting + 1),
                has_constant_bracket: total.has_constant_bracket || element.has_constant_bracket,
            },
        )
    }
}

impl Value {
    /// Creates a string value.
    pub fn new_text(text: impl AsRef<str>) -> Self {
        Self::Text(text.as_ref().into())
    }

    /// Creates a slice of type `kind`.
    pub fn new_list(kind: &'static Kind, items: Vec<Self>) -> Self {
        let summary = ContentSummary::from_elements(items.iter());
        Self::List(Arc::new(List {
            kind,
            items,
            summary,
        }))
    }

    /// Creates a `[]interface {}`.
    pub fn new_untyped_list(items: Vec<Self>) -> Self {
        Self::new_list(&ANY_LIST, items)
    }

    /// Creates a slice of strings, of type `kind`.
    pub fn new_string_list<T: AsRef<str>>(
        kind: &'static Kind,
        items: impl IntoIterator<Item = T>,
    ) -> Self {
        Self::new_list(kind, items.into_iter().map(Self::new_text).collect())
    }

    /// Creates a map of type `kind`.
    pub fn new_map(kind: &'static Kind, entries: BTreeMap<String, Self>) -> Self {
        let mut summary = ContentSummary::from_elements(entries.values());
        summary.has_constant_bracket |= entries.keys().any(|key| key.contains(CONSTANT_BRACKET));
        Self::Map(Arc::new(Map {
            kind,
            entries,
            summary,
        }))
    }

    /// Creates a `map[string]interface {}`.
    pub fn new_untyped_map(entries: BTreeMap<String, Self>) -> Self {
        Self::new_map(&ANY_MAP, entries)
    }

    /// Creates a map of strings, of type `kind`.
    pub fn new_string_map<'a>(
        kind: &'static Kind,
        pairs: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Self {
        Self::new_map(
            kind,
            pairs
                .into_iter()
                .map(|(name, value)| (name.to_owned(), Self::new_text(value)))
                .collect(),
        )
    }

    /// Creates a struct of type `kind` from the name, JSON name and value of each field.
    pub fn new_struct(
        kind: &'static Kind,
        fields: Vec<(&'static str, &'static str, Self)>,
    ) -> Self {
        let fields: Vec<_> = fields
            .into_iter()
            .map(|(name, json, value)| Field { name, json, value })
            .collect();
        let summary = ContentSummary::from_elements(fields.iter().map(|field| &field.value));
        Self::Struct(Arc::new(Struct {
            kind,
            fields,
            summary,
        }))
    }

    /// Creates a `[]byte`.
    pub(crate) fn from_bytes(bytes: impl IntoIterator<Item = u8>) -> Self {
        Self::new_list(
            &BYTES,
            bytes
                .into_iter()
                .map(|byte| Self::Named(BYTE, byte.into()))
                .collect(),
        )
    }

    fn nesting_and_bracket_summary(&self) -> ContentSummary {
        match self {
            Self::List(list) => list.summary,
            Self::Map(map) => map.summary,
            Self::Struct(record) => record.summary,
            _ => {
                let has_constant_bracket = self
                    .as_text()
                    .is_some_and(|text| text.contains(CONSTANT_BRACKET));
                ContentSummary {
                    nesting: 0,
                    has_constant_bracket,
                }
            }
        }
    }

    /// Returns the nesting depth of lists, maps and structs in this value.
    pub fn nesting_depth(&self) -> usize {
        if self.go_type().is_some() {
            self.nesting_and_bracket_summary().nesting
        } else {
            0
        }
    }

    /// Whether any string in this value contains [`CONSTANT_BRACKET`], the marker of a `<` that
    /// comes from one of the template's string constants.
    pub(crate) fn has_bracket_from_template_constant(&self) -> bool {
        self.nesting_and_bracket_summary().has_constant_bracket
    }

    /// Returns the number if this is a value of any integer type.
    pub(crate) fn as_integer(&self) -> Option<i64> {
        match self {
            Self::Int(number) | Self::Named(_, number) | Self::Duration(number) => Some(*number),
            _ => None,
        }
    }

    /// Returns the bytes if this is a `[]byte`.
    pub(crate) fn as_bytes(&self) -> Option<Vec<u8>> {
        let items = self
            .as_list_items()
            .filter(|_| self.go_type() == Some(&BYTES))?;
        Some(
            items
                .iter()
                .filter_map(Self::as_integer)
                .map(|byte| byte as u8)
                .collect(),
        )
    }

    /// Returns the result of the `String` method, if the type has one.
    pub(crate) fn call_string_method(&self) -> Option<String> {
        let name = |names: &[&str], first: i64, number: i64, kind: &str| {
            let name = usize::try_from(number - first)
                .ok()
                .and_then(|index| names.get(index));
            name.map_or_else(|| format!("%!{kind}({number})"), |name| (*name).to_owned())
        };
        match self {
            Self::Named(MONTH, number) => Some(name(&MONTHS, 1, *number, "Month")),
            Self::Named(WEEKDAY, number) => Some(name(&DAYS, 0, *number, "Weekday")),
            Self::Time(time) => Some(time.to_go_string()),
            Self::Duration(nanos) => Some(format_go_duration(*nanos)),
            Self::Location(location) => Some(location.name().to_owned()),
            _ => Some(self.go_type()?.string_method?(self)),
        }
    }

    /// Returns the named type of a list, map or struct.
    pub fn go_type(&self) -> Option<&'static Kind> {
        match self {
            Self::List(list) => Some(list.kind),
            Self::Map(map) => Some(map.kind),
            Self::Struct(record) => Some(record.kind),
            _ => None,
        }
    }

    /// Returns the type's name as Go prints it.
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

    /// Returns the string if this is a string or markup.
    pub fn as_text(&self) -> Option<&str> {
        match self {
            Self::Text(text) | Self::Markup(_, text) => Some(text),
            _ => None,
        }
    }

    /// Returns the elements if this is a slice.
    pub fn as_list_items(&self) -> Option<&[Self]> {
        match self {
            Self::List(list) => Some(&list.items),
            _ => None,
        }
    }

    /// Returns the entries if this is a map.
    pub fn as_map_entries(&self) -> Option<&BTreeMap<String, Self>> {
        match self {
            Self::Map(map) => Some(&map.entries),
            _ => None,
        }
    }

    /// Returns the field `name` if this is a struct that has it.
    pub fn get_struct_field(&self, name: &str) -> Option<&Self> {
        match self {
            Self::Struct(record) => record
                .fields
                .iter()
                .find(|f| f.name == name)
                .map(|f| &f.value),
            _ => None,
        }
    }

    /// Whether a template's `{{if}}` treats the value as true, which it does unless the value is
    /// empty or zero.
    pub fn is_truthy(&self) -> bool {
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

    /// Returns the approximate size of the value in bytes, which is used to charge the template's
    /// step budget.
    pub(crate) fn approximate_size(&self) -> u64 {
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
        Self::new_text(text)
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::Text(text.into())
    }
}
