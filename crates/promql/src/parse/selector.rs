//! Parses matchers in braces, label sets, and the label lists of `by`, `on` and similar clauses.

use model::{Labels, LabelsBuilder, METRIC_NAME, MatchOp, Matcher};

use super::{ErrorContext, ParseResult, Parser};
use crate::ast::{BinaryOp, Expr, ExprKind, Extended, Modifiers, Selector, Span};
use crate::quote::quote_go_string;
use crate::token::{Kind, Token};

const GROUPING: &str = "grouping opts";
const MATCHING: &str = "label matching";
const LABEL_SET: &str = "label set";

impl Parser<'_> {
    /// Parses an instant vector selector and returns it with its span.
    pub(super) fn parse_vector_selector(&mut self) -> ParseResult<(Selector, Span)> {
        let name = match self.token.kind {
            Kind::LeftBrace => None,
            kind if kind.is_metric_name() => Some(self.consume_token()?),
            _ => return self.unexpected_token(None),
        };
        self.parse_selector_body(name)
    }

    /// Parses the rest of a selector after its optional `name`, as an expression.
    pub(super) fn parse_selector_expr(&mut self, name: Option<Token>) -> ParseResult<Expr> {
        let (selector, span) = self.parse_selector_body(name)?;
        Ok(Expr {
            kind: ExprKind::Selector(Box::new(selector)),
            span,
        })
    }

    fn parse_selector_body(&mut self, name: Option<Token>) -> ParseResult<(Selector, Span)> {
        let start = name.map_or(self.token.span.start, |n| n.span.start);
        let mut matchers = Vec::new();
        if self.consume_token_if(Kind::LeftBrace)? {
            self.parse_matchers(&mut matchers)?;
        }
        let span = Span {
            start,
            end: self.last_end,
        };
        let name = name.map_or(String::new(), |n| self.span_text(n.span).to_owned());
        if !name.is_empty() {
            matchers.push(Matcher::equal(METRIC_NAME, name.clone()));
        }
        Ok((
            Selector {
                name,
                matchers,
                modifiers: Modifiers::default(),
                extended: Extended::None,
            },
            span,
        ))
    }

    /// Parses the matchers after an opening brace, up to and including the closing one.
    fn parse_matchers(&mut self, matchers: &mut Vec<Matcher>) -> ParseResult<()> {
        while !self.consume_token_if(Kind::RightBrace)? {
            self.parse_matcher(matchers)?;
            if !self.consume_token_if(Kind::Comma)? && self.token.kind != Kind::RightBrace {
                return self.unexpected_token(Some(ErrorContext::new(MATCHING, "\",\" or \"}\"")));
            }
        }
        Ok(())
    }

    fn parse_matcher(&mut self, matchers: &mut Vec<Matcher>) -> ParseResult<()> {
        let name = self.token;
        if !matches!(name.kind, Kind::Identifier | Kind::String) {
            return self.unexpected_token(Some(ErrorContext::new(MATCHING, "identifier or \"}\"")));
        }
        self.consume_token()?;

        let op = match self.token.kind {
            Kind::Equal => MatchOp::Equal,
            Kind::Operator(BinaryOp::Ne) => MatchOp::NotEqual,
            Kind::EqualRegex => MatchOp::Regex,
            Kind::NotRegex => MatchOp::NotRegex,
            _ if name.kind == Kind::String => {
                let value = self.unquote_string_token(name);
                matchers.push(Matcher::equal(METRIC_NAME, value));
                return Ok(());
            }
            _ => {
                return self.unexpected_token(Some(ErrorContext::new(
                    MATCHING,
                    "label matching operator",
                )));
            }
        };
        self.consume_token()?;

        if self.token.kind != Kind::String {
            return self.unexpected_token(Some(ErrorContext::new(MATCHING, "string")));
        }
        let value = self.token;
        let label = self.label_name_from_token(name);
        let text = self.unquote_string_token(value);
        match Matcher::new(label, op, text) {
            Ok(matcher) => matchers.push(matcher),
            Err(error) => {
                let span = Span {
                    start: name.span.start,
                    end: value.span.end,
                };
                self.diagnostics.push(span, error.to_string());
            }
        }
        self.consume_token()?;
        Ok(())
    }

    /// Returns the label name that an identifier or string token denotes.
    fn label_name_from_token(&mut self, token: Token) -> String {
        match token.kind {
            Kind::String => self.unquote_string_token(token),
            _ => self.span_text(token.span).to_owned(),
        }
    }

    /// Parses a list of label names in parentheses.
    pub(super) fn parse_grouping_labels(&mut self) -> ParseResult<Vec<String>> {
        self.expect_token(Kind::LeftParen, Some(ErrorContext::new(GROUPING, "\"(\"")))?;
        let mut labels = Vec::new();
        if self.consume_token_if(Kind::RightParen)? {
            return Ok(labels);
        }
        loop {
            labels.push(self.parse_grouping_label()?);
            if !self.consume_token_if(Kind::Comma)? && self.token.kind != Kind::RightParen {
                return self.unexpected_token(Some(ErrorContext::new(GROUPING, "\",\" or \")\"")));
            }
            if self.consume_token_if(Kind::RightParen)? {
                return Ok(labels);
            }
        }
    }

    fn parse_grouping_label(&mut self) -> ParseResult<String> {
        let token = self.token;
        let (label, valid) = if token.kind == Kind::String {
            let label = self.unquote_string_token(token);
            let valid = !label.is_empty();
            (label, valid)
        } else if token.kind.is_grouping_label() {
            // Prometheus accepts colons in grouping labels, unless unquoted UTF-8 names are
            // enabled.
            let valid = !(self.options.unquoted_utf8_names && token.kind == Kind::MetricIdentifier);
            (self.span_text(token.span).to_owned(), valid)
        } else {
            return self.unexpected_token(Some(ErrorContext::new(GROUPING, "label")));
        };

        if !valid {
            self.diagnostics.push(
                token.span,
                format!(
                    "invalid label name for grouping: {}",
                    quote_go_string(&label)
                ),
            );
        }
        self.consume_token()?;
        Ok(label)
    }

    /// Parses a metric: a name, a label set, or both.
    pub(crate) fn parse_metric_labels(&mut self) -> ParseResult<Labels> {
        let mut builder = LabelsBuilder::new();
        let start = self.token.span.start;
        let name = if self.token.kind.is_metric_name() {
            Some(self.consume_token()?)
        } else {
            None
        };
        if name.is_none() && !matches!(self.token.kind, Kind::LeftBrace | Kind::Eof) {
            return self.unexpected_token(None);
        }

        if self.consume_token_if(Kind::LeftBrace)? {
            self.parse_label_set(&mut builder)?;
        }
        if let Some(name) = name {
            builder.set(METRIC_NAME, self.span_text(name.span));
        }

        match builder.build() {
            Ok(labels) => Ok(labels),
            Err(error) => self.abort_with_error(
                Span {
                    start,
                    end: self.last_end,
                },
                error.to_string(),
            ),
        }
    }

    /// Parses the labels after an opening brace, up to and including the closing one.
    fn parse_label_set(&mut self, builder: &mut LabelsBuilder) -> ParseResult<()> {
        while !self.consume_token_if(Kind::RightBrace)? {
            let name = self.token;
            if !matches!(name.kind, Kind::Identifier | Kind::String) {
                return self
                    .unexpected_token(Some(ErrorContext::new(LABEL_SET, "identifier or \"}\"")));
            }
            self.consume_token()?;

            if self.consume_token_if(Kind::Equal)? {
                let value = self.token;
                if value.kind != Kind::String {
                    return self.unexpected_token(Some(ErrorContext::new(LABEL_SET, "string")));
                }
                let label = self.label_name_from_token(name);
                let text = self.unquote_string_token(value);
                if label.is_empty() {
                    return self.abort_with_error(name.span, "a label name is empty");
                }
                if builder.get(&label).is_some() {
                    return self.abort_with_error(
                        name.span,
                        format!("label name {} appears twice", quote_go_string(&label)),
                    );
                }
                builder.set(&label, &text);
                self.consume_token()?;
            } else if name.kind == Kind::String {
                let value = self.unquote_string_token(name);
                builder.set(METRIC_NAME, &value);
            } else {
                return self.unexpected_token(Some(ErrorContext::new(LABEL_SET, "\"=\"")));
            }

            if !self.consume_token_if(Kind::Comma)? && self.token.kind != Kind::RightBrace {
                return self.unexpected_token(Some(ErrorContext::new(LABEL_SET, "\",\" or \"}\"")));
            }
        }
        Ok(())
    }
}
