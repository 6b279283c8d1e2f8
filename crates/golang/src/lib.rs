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
pub use json::to_json;
pub use model::percent::query_escape;
pub use print::{format_value, sprint, sprintf};
pub use quote::{quote, unquote};
pub use strings::{base64_url_decode, query_unescape, to_lower, to_upper};
pub use template::{
    Budget, Functions, Limits, Mode, Param, Signature, TemplateError, Templates, check_template,
};
pub use time::{Location, Time, format_go_duration, parse_go_duration, time_zone_exists};
pub use title::to_title_case;
pub use value::{Field, Kind, List, MAX_NESTING, Map, Markup, Method, STRING_MAP, STRINGS, Struct, Value};
