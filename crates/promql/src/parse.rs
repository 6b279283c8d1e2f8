//! The parser: its entry points, their options and limits, and code shared by all its submodules.
//!
//! The parser is written by hand, using precedence climbing with one token of look-ahead. The
//! language is that of Prometheus 3.16 (`promql/parser/generated_parser.y`), including how its
//! parser generator resolves ambiguities. `expr.rs` has operators and primaries, `selector.rs`
//! matchers and grouping labels, `modifier.rs` the modifiers of a selector, and `duration.rs`
//! duration expressions. The first syntax error aborts parsing; errors that leave the tree
//! well-formed are collected.
//!
//! Not here: types (`check.rs`), the values of series descriptions (`series.rs`).

mod duration;
mod expr;
mod modifier;
mod selector;

use model::{Labels, Matcher, number};

use crate::ast::{Expr, Span};
use crate::error::{Diagnostics, ParseErrors};
use crate::lex::Lexer;
use crate::quote::quote_go_string;
use crate::token::{Kind, Token};

/// The experimental syntax that the parser accepts, and its size limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ParseOptions {
    /// Whether experimental functions and aggregations are accepted (feature
    /// `promql-experimental-functions`).
    pub experimental_functions: bool,
    /// Whether the modifiers `fill`, `fill_left` and `fill_right` are accepted (feature
    /// `promql-binop-fill-modifiers`).
    pub fill_modifiers: bool,
    /// Whether unquoted names may contain Unicode letters and dots (feature
    /// `promql-unquoted-utf8-names`).
    pub unquoted_utf8_names: bool,
    /// The limits on the size and depth of a query.
    pub limits: Limits,
}

impl ParseOptions {
    /// Parser options with all experimental features enabled and the default limits.
    pub const ALL: Self = Self {
        experimental_functions: true,
        fill_modifiers: true,
        unquoted_utf8_names: true,
        limits: Limits::DEFAULT,
    };
}

/// The limits on one query. A tree is never deeper than `max_depth` + `max_operators`, which bounds
/// recursion over it. Error messages name the flag that sets the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum length of the query in bytes (`--query.max-length`).
    pub max_length: usize,
    /// How deep parentheses, calls, aggregations, unary operators and `^` may nest
    /// (`--query.max-depth`).
    pub max_depth: usize,
    /// The maximum number of operators, subqueries and duration operators
    /// (`--query.max-operators`).
    pub max_operators: usize,
}

impl Limits {
    /// The default query limits: 1 MiB of text, 200 nesting levels and 1,000 operators.
    pub const DEFAULT: Self = Self {
        max_length: 1 << 20,
        max_depth: 200,
        max_operators: 1000,
    };
}

impl Default for Limits {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// Parses and type-checks `text`, in time and memory linear in its length.
pub fn parse(text: &str, options: &ParseOptions) -> Result<Expr, ParseErrors> {
    let mut parser = Parser::new(text, options);
    let expr = parser.read_first_token().and_then(|()| {
        if parser.token.kind == Kind::Eof {
            return parser.abort_with_error(Span::default(), "no expression found in input");
        }
        let expr = parser.parse_expr(0)?;
        parser.expect_end()?;
        Ok(expr)
    });

    match expr {
        Ok(mut expr) if parser.diagnostics.is_empty() => {
            crate::check::type_check_promql_expr(text, &mut expr, &mut parser.diagnostics);
            parser.into_result(Ok(expr))
        }
        other => parser.into_result(other),
    }
}

/// Parses an instant vector selector without modifiers, as in `match[]`, into its matchers, with
/// the name matcher last. The caller must check that at least one of them rejects the empty string
/// ([`Matcher::matches_empty`]).
pub fn parse_selector(text: &str, options: &ParseOptions) -> Result<Vec<Matcher>, ParseErrors> {
    let mut parser = Parser::new(text, options);
    let matchers = parser.read_first_token().and_then(|()| {
        let selector = parser.parse_vector_selector()?;
        parser.expect_end()?;
        Ok(selector.0.matchers)
    });
    parser.into_result(matchers)
}

/// Parses the labels of a metric such as `up{job="a"}` or `{"a.b", "c.d"="e"}`.
pub fn parse_metric(text: &str, options: &ParseOptions) -> Result<Labels, ParseErrors> {
    let mut parser = Parser::new(text, options);
    let labels = parser.read_first_token().and_then(|()| {
        let labels = parser.parse_metric_labels()?;
        parser.expect_end()?;
        Ok(labels)
    });
    parser.into_result(labels)
}

/// Signals that a syntax error has been recorded and parsing cannot continue.
#[derive(Debug)]
pub(crate) struct ParseAborted;

pub(crate) type ParseResult<T> = Result<T, ParseAborted>;

/// The context for an "unexpected token" message: the enclosing construct, and the tokens that are
/// expected there.
#[derive(Clone, Copy)]
pub(crate) struct ErrorContext {
    construct: &'static str,
    expected: &'static str,
}

impl ErrorContext {
    const fn new(construct: &'static str, expected: &'static str) -> Self {
        Self {
            construct,
            expected,
        }
    }
}

/// The state of the parser while it parses one query text.
pub(crate) struct Parser<'a> {
    pub(crate) text: &'a str,
    options: &'a ParseOptions,
    lexer: Lexer<'a>,
    /// The look-ahead token.
    token: Token,
    /// The lexer's error message, if the look-ahead token is [`Kind::Error`].
    lex_error: Option<String>,
    /// The end offset of the last consumed token.
    last_end: u32,
    pub(crate) diagnostics: Diagnostics,
    depth: usize,
    operators: usize,
    /// The number of enclosing aggregations. Prometheus appends "in aggregation" to
    /// unexpected-token errors inside one.
    open_aggregations: usize,
}

impl<'a> Parser<'a> {
    pub(crate) fn new(text: &'a str, options: &'a ParseOptions) -> Self {
        Self {
            text,
            options,
            lexer: Lexer::new(text, options.unquoted_utf8_names),
            token: Token {
                kind: Kind::Eof,
                span: Span::default(),
            },
            lex_error: None,
            last_end: 0,
            diagnostics: Diagnostics::default(),
            depth: 0,
            operators: 0,
            open_aggregations: 0,
        }
    }

    /// Checks the query's length against its limit and reads the first token.
    pub(crate) fn read_first_token(&mut self) -> ParseResult<()> {
        let length = self.text.len();
        let limit = self.options.limits.max_length.min(u32::MAX as usize);
        if length > limit {
            return self.abort_with_error(
                Span::default(),
                format!("the text has {length} bytes, the limit is {limit} (--query.max-length)"),
            );
        }
        self.consume_token().map(|_| ())
    }

    /// Ends parsing and returns `result`, or the recorded parse errors if there are any.
    pub(crate) fn into_result<T>(self, result: ParseResult<T>) -> Result<T, ParseErrors> {
        match result {
            Ok(value) if self.diagnostics.is_empty() => Ok(value),
            _ => Err(self.diagnostics.into_errors(self.text)),
        }
    }

    /// Consumes and returns the look-ahead token, and reads the next one.
    fn consume_token(&mut self) -> ParseResult<Token> {
        let consumed = self.token;
        self.last_end = consumed.span.end;
        self.token = self.lexer.next_token().unwrap_or_else(|(span, message)| {
            // A lexical error is reported only when the parser reaches its token, so that errors in
            // earlier tokens come first.
            self.lex_error = Some(message);
            Token {
                kind: Kind::Error,
                span,
            }
        });
        Ok(consumed)
    }

    /// Consumes the next token if it is of `kind`, and returns whether it did.
    fn consume_token_if(&mut self, kind: Kind) -> ParseResult<bool> {
        let found = self.token.kind == kind;
        if found {
            self.consume_token()?;
        }
        Ok(found)
    }

    /// Consumes the next token, which must be of `kind`.
    fn expect_token(&mut self, kind: Kind, context: Option<ErrorContext>) -> ParseResult<Token> {
        if self.token.kind == kind {
            self.consume_token()
        } else {
            self.unexpected_token(context)
        }
    }

    fn expect_end(&mut self) -> ParseResult<()> {
        if self.token.kind == Kind::Eof {
            Ok(())
        } else {
            self.unexpected_token(None)
        }
    }

    fn span_text(&self, span: Span) -> &'a str {
        &self.text[span.start as usize..span.end as usize]
    }

    /// Records an error for the unexpected look-ahead token and aborts parsing.
    fn unexpected_token<T>(&mut self, context: Option<ErrorContext>) -> ParseResult<T> {
        if let Some(message) = self.lex_error.take() {
            return self.abort_with_error(self.token.span, message);
        }
        let mut message = format!(
            "unexpected {}",
            self.token
                .describe_for_error(self.span_text(self.token.span))
        );
        match context {
            Some(ErrorContext {
                construct,
                expected,
            }) => {
                message.push_str(&format!(" in {construct}, expected {expected}"));
            }
            None if self.open_aggregations > 0 => message.push_str(" in aggregation"),
            None => {}
        }
        self.abort_with_error(self.token.span, message)
    }

    fn abort_with_error<T>(&mut self, span: Span, message: impl Into<String>) -> ParseResult<T> {
        self.diagnostics.push(span, message);
        Err(ParseAborted)
    }

    /// Runs `inner` one nesting level deeper, and enforces the depth limit.
    fn parse_with_depth_limit<T>(
        &mut self,
        inner: impl FnOnce(&mut Self) -> ParseResult<T>,
    ) -> ParseResult<T> {
        let limit = self.options.limits.max_depth;
        if self.depth >= limit {
            return self.abort_with_error(
                self.token.span,
                format!("the expression nests deeper than the limit of {limit} levels (--query.max-depth)"),
            );
        }
        self.depth += 1;
        let result = inner(self);
        self.depth -= 1;
        result
    }

    /// Counts the operator at `span` against the operator limit.
    fn count_operator_against_limit(&mut self, span: Span) -> ParseResult<()> {
        let limit = self.options.limits.max_operators;
        self.operators += 1;
        if self.operators > limit {
            return self.abort_with_error(
                span,
                format!(
                    "the expression has more operators than the limit of {limit} (--query.max-operators)"
                ),
            );
        }
        Ok(())
    }

    /// Returns the value of a number or duration token (a duration in seconds), and whether it is a
    /// duration.
    fn parse_number_or_duration_token(&mut self, token: Token) -> (f64, bool) {
        let text = self.span_text(token.span);
        if token.kind == Kind::Duration {
            let ms = model::time::parse_duration(text).unwrap_or_else(|error| {
                self.diagnostics.push(token.span, error.to_string());
                0
            });
            return (ms_to_seconds(ms), true);
        }

        let value = parse_promql_number(text).unwrap_or_else(|error| {
            let message = format!(
                "error parsing number: strconv.ParseFloat: parsing {}: {error}",
                quote_go_string(text)
            );
            self.diagnostics.push(token.span, message);
            0.0
        });
        (value, false)
    }

    /// Returns the unquoted value of a string token. Records an error if it is not valid UTF-8.
    fn unquote_string_token(&mut self, token: Token) -> String {
        let literal = self.span_text(token.span);
        String::from_utf8(crate::quote::unquote_promql_string_literal(literal)).unwrap_or_else(
            |error| {
                let quoted = crate::quote::quote_bytes(error.as_bytes());
                self.diagnostics
                    .push(token.span, format!("{quoted} is not valid UTF-8"));
                String::new()
            },
        )
    }
}

/// Parses a PromQL number: an integer in any of Go's bases, or else a float.
pub(crate) fn parse_promql_number(text: &str) -> Result<f64, number::NumberError> {
    match number::parse_int_with_base_prefix(text) {
        Some(integer) => Ok(integer as f64),
        None => number::parse_float(text),
    }
}

/// Converts ms to seconds like Go's `Duration.Seconds`, with the whole and fractional parts
/// converted separately.
fn ms_to_seconds(ms: i64) -> f64 {
    (ms / 1000) as f64 + ((ms % 1000) * 1_000_000) as f64 / 1e9
}
