//! PromQL: the parser, the checked syntax tree, the canonical printer and the prettifier.
//!
//! A query goes through `lex.rs` (tokens), `parse.rs` and its submodules (a tree with spans) and
//! `check.rs` (types), and back through `print.rs` (canonical text, as used in plan fragments) or
//! `pretty.rs` (several lines). `series.rs` parses the series descriptions of test scripts. Error
//! messages match those of Prometheus.
//!
//! Not here: how anything is evaluated (`engine`) or distributed.

pub mod ast;
mod check;
pub mod duration;
pub mod error;
pub mod functions;
mod lex;
pub mod parse;
mod pretty;
mod print;
pub mod quote;
pub mod series;
mod token;

#[cfg(test)]
mod parse_test;
#[cfg(test)]
mod print_test;
#[cfg(test)]
mod series_test;

pub use ast::{Expr, ExprKind, Span, ValueType};
pub use error::{ParseError, ParseErrors};
pub use parse::{Limits, ParseOptions, parse, parse_metric, parse_selector};
pub use pretty::{prettify, prettify_with_style};
pub use print::{Style, format_expr_with_style};
pub use series::{SeriesDescription, parse_series_description};
