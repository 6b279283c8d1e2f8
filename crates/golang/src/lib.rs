//! Go-compatible handling of user input for Prometheus and Alertmanager: templates (`text/template`
//! and `html/template`), `fmt` verbs, time layouts, file patterns, and YAML with the position of
//! every value.
//!
//! Every template terminates: steps, output, depth and the size of values are bounded ([`Limits`]).
//!
//! This crate does not choose the functions and values that a template gets (see `ruler` and
//! `alert`). It uses no clock and no network, and reads no files other than time zones. [`glob`]
//! lists directories.

mod decode;
pub mod glob;
pub mod humanize;
mod json;
mod print;
mod quote;
pub mod regexp;
mod strings;
mod template;
mod time;
mod title;
mod value;
pub mod yaml;

pub use decode::Decoder;
pub use json::encode_go_value_as_json;
pub use model::percent::query_escape;
pub use print::{format_value, sprint, sprintf};
pub use quote::{quote_go_string, unquote_go_string_literal};
pub use strings::{base64_url_decode, lowercase_like_go, query_unescape, uppercase_like_go};
pub use template::{
    Budget, Functions, Limits, Mode, Param, Signature, TemplateError, Templates,
    validate_template_syntax,
};
pub use time::{Location, Time, format_go_duration, parse_go_duration, time_zone_exists};
pub use title::to_title_case;
pub use value::{
    Field, Kind, List, MAX_NESTING, Map, Markup, Method, STRING_MAP, STRINGS, Struct, Value,
};
