//! Parses operators, literals, parentheses, function calls and aggregations.

use super::{ErrorContext, ParseResult, Parser};
use crate::ast::{
    Aggregate, AggregateOp, Binary, BinaryOp, Call, Cardinality, Expr, ExprKind, Span,
    VectorMatching,
};
use crate::functions;
use crate::quote::quote_go_string;
use crate::token::{Keyword, Kind, Token, Word};

/// The precedence of `^`, which binds tighter than the unary operators.
const POWER_PRECEDENCE: u8 = 6;

/// Returns the precedence of a binary operator; a higher value binds tighter.
pub(super) fn operator_precedence(op: BinaryOp) -> u8 {
    match op {
        BinaryOp::Or => 1,
        BinaryOp::And | BinaryOp::Unless => 2,
        BinaryOp::Eq
        | BinaryOp::Ne
        | BinaryOp::Gt
        | BinaryOp::Lt
        | BinaryOp::Ge
        | BinaryOp::Le
        | BinaryOp::TrimUpper
        | BinaryOp::TrimLower => 3,
        BinaryOp::Add | BinaryOp::Sub => 4,
        BinaryOp::Mul | BinaryOp::Div | BinaryOp::Mod | BinaryOp::Atan2 => 5,
        BinaryOp::Pow => POWER_PRECEDENCE,
    }
}

impl Parser<'_> {
    /// Parses an expression whose operators outside of parentheses have at least `min_precedence`.
    pub(super) fn parse_expr(&mut self, min_precedence: u8) -> ParseResult<Expr> {
        let mut lhs = self.parse_unary()?;
        while let Kind::Operator(op) = self.token.kind {
            let level = operator_precedence(op);
            if level < min_precedence {
                break;
            }

            self.count_operator_against_limit(self.token.span)?;
            self.consume_token()?;
            let (matching, return_bool) = self.parse_binary_modifiers()?;
            let rhs = if op == BinaryOp::Pow {
                self.parse_with_depth_limit(|p| p.parse_expr(POWER_PRECEDENCE))?
            } else {
                self.parse_expr(level + 1)?
            };

            let span = Span {
                start: lhs.span.start,
                end: rhs.span.end,
            };
            if !self.options.fill_modifiers
                && (matching.fill_left.is_some() || matching.fill_right.is_some())
            {
                self.diagnostics.push(
                    span,
                    "binop fill modifiers are experimental and not enabled",
                );
            }
            let binary = Binary {
                op,
                lhs,
                rhs,
                matching: Some(matching),
                return_bool,
            };
            lhs = Expr {
                kind: ExprKind::Binary(Box::new(binary)),
                span,
            };
        }
        Ok(lhs)
    }

    fn parse_unary(&mut self) -> ParseResult<Expr> {
        let minus = match self.token.kind {
            Kind::Operator(BinaryOp::Sub) => true,
            Kind::Operator(BinaryOp::Add) => false,
            _ => {
                let primary = self.parse_primary()?;
                return self.parse_modifiers(primary);
            }
        };

        let sign = self.consume_token()?;
        let operand = self.parse_with_depth_limit(|p| p.parse_expr(POWER_PRECEDENCE))?;
        let span = Span {
            start: sign.span.start,
            end: operand.span.end,
        };
        let kind = match operand.kind {
            ExprKind::Number { value, is_duration } => ExprKind::Number {
                value: if minus { -value } else { value },
                is_duration,
            },
            _ => ExprKind::Unary(minus, Box::new(operand)),
        };
        Ok(Expr { kind, span })
    }

    /// Parses the modifiers between an operator and its right operand. Returns the vector matching,
    /// and whether `bool` is set.
    fn parse_binary_modifiers(&mut self) -> ParseResult<(VectorMatching, bool)> {
        let mut matching = VectorMatching {
            cardinality: Cardinality::OneToOne,
            labels: Vec::new(),
            on: false,
            include: Vec::new(),
            fill_left: None,
            fill_right: None,
        };

        let return_bool = self.consume_token_if(Kind::Keyword(Keyword::Bool))?;
        if let Kind::Keyword(keyword @ (Keyword::On | Keyword::Ignoring)) = self.token.kind {
            self.consume_token()?;
            matching.on = keyword == Keyword::On;
            matching.labels = self.parse_grouping_labels()?;
            if let Kind::Keyword(keyword @ (Keyword::GroupLeft | Keyword::GroupRight)) =
                self.token.kind
            {
                self.consume_token()?;
                matching.cardinality = match keyword {
                    Keyword::GroupLeft => Cardinality::ManyToOne,
                    _ => Cardinality::OneToMany,
                };
                let at_fill = matches!(
                    self.token.kind,
                    Kind::Keyword(Keyword::Fill | Keyword::FillLeft | Keyword::FillRight)
                );
                // After `group_left` or `group_right`, the label list may be omitted only if the
                // right operand or a `fill` modifier follows.
                if self.token.kind == Kind::LeftParen
                    || !at_fill && !self.token.kind.starts_expression()
                {
                    matching.include = self.parse_grouping_labels()?;
                }
            }
        }

        match self.token.kind {
            Kind::Keyword(Keyword::Fill) => {
                let value = Some(self.parse_fill_value()?);
                (matching.fill_left, matching.fill_right) = (value, value);
            }
            Kind::Keyword(Keyword::FillLeft) => {
                matching.fill_left = Some(self.parse_fill_value()?);
                if self.token.kind == Kind::Keyword(Keyword::FillRight) {
                    matching.fill_right = Some(self.parse_fill_value()?);
                }
            }
            Kind::Keyword(Keyword::FillRight) => {
                matching.fill_right = Some(self.parse_fill_value()?);
                if self.token.kind == Kind::Keyword(Keyword::FillLeft) {
                    matching.fill_left = Some(self.parse_fill_value()?);
                }
            }
            _ => {}
        }
        Ok((matching, return_bool))
    }

    fn parse_fill_value(&mut self) -> ParseResult<f64> {
        self.consume_token()?;
        self.expect_token(Kind::LeftParen, None)?;
        let value = self.parse_signed_number(None)?;
        self.expect_token(Kind::RightParen, None)?;
        Ok(value)
    }

    /// Parses a number or duration with at most one sign.
    pub(super) fn parse_signed_number(
        &mut self,
        context: Option<ErrorContext>,
    ) -> ParseResult<f64> {
        let minus = match self.token.kind {
            Kind::Operator(BinaryOp::Sub) => true,
            Kind::Operator(BinaryOp::Add) => false,
            _ => return self.parse_unsigned_number(context),
        };
        self.consume_token()?;
        let value = self.parse_unsigned_number(context)?;
        Ok(if minus { -value } else { value })
    }

    fn parse_unsigned_number(&mut self, context: Option<ErrorContext>) -> ParseResult<f64> {
        match self.token.kind {
            Kind::Number | Kind::Duration => {
                let token = self.token;
                let value = self.parse_number_or_duration_token(token).0;
                self.consume_token()?;
                Ok(value)
            }
            _ => self.unexpected_token(context),
        }
    }

    fn parse_primary(&mut self) -> ParseResult<Expr> {
        let first = self.token;
        match first.kind {
            Kind::Number | Kind::Duration => {
                let (value, is_duration) = self.parse_number_or_duration_token(first);
                self.consume_token()?;
                Ok(Expr {
                    kind: ExprKind::Number { value, is_duration },
                    span: first.span,
                })
            }
            Kind::String => {
                let kind = match String::from_utf8(crate::quote::unquote_promql_string_literal(
                    self.span_text(first.span),
                )) {
                    Ok(text) => ExprKind::String(text),
                    Err(error) => ExprKind::Bytes(error.into_bytes()),
                };
                self.consume_token()?;
                Ok(Expr {
                    kind,
                    span: first.span,
                })
            }
            Kind::LeftParen => {
                self.consume_token()?;
                let inner = self.parse_with_depth_limit(|p| p.parse_expr(0))?;
                let last = self.expect_token(Kind::RightParen, None)?;
                let span = Span {
                    start: first.span.start,
                    end: last.span.end,
                };
                Ok(Expr {
                    kind: ExprKind::Paren(Box::new(inner)),
                    span,
                })
            }
            Kind::LeftBrace => self.parse_selector_expr(None),
            kind if kind.is_metric_name() => {
                self.consume_token()?;
                let is_call = self.token.kind == Kind::LeftParen;
                match (kind, self.token.kind) {
                    (Kind::Identifier | Kind::Word(_), _) if is_call => self.parse_call(first),
                    (
                        Kind::Aggregator(op),
                        Kind::LeftParen | Kind::Keyword(Keyword::By | Keyword::Without),
                    ) => self.parse_aggregation(op, first),
                    _ => self.parse_selector_expr(Some(first)),
                }
            }
            _ => self.unexpected_token(None),
        }
    }

    /// Parses a function call after its `name`, at the opening parenthesis.
    fn parse_call(&mut self, name: Token) -> ParseResult<Expr> {
        let args = self.parse_arguments()?;
        let span = Span {
            start: name.span.start,
            end: self.last_end,
        };
        let text = self.span_text(name.span);
        let Some(function) = functions::lookup_function(text) else {
            self.diagnostics.push(
                name.span,
                format!("unknown function with name {}", quote_go_string(text)),
            );
            // The recorded error makes the parser discard the tree, so any well-formed placeholder
            // will do.
            return Ok(Expr {
                kind: ExprKind::Number {
                    value: 0.0,
                    is_duration: false,
                },
                span,
            });
        };
        if function.experimental && !self.options.experimental_functions {
            self.diagnostics.push(
                name.span,
                format!("function {} is not enabled", quote_go_string(text)),
            );
        }
        Ok(Expr {
            kind: ExprKind::Call(Box::new(Call { function, args })),
            span,
        })
    }

    /// Parses an argument list with its parentheses.
    fn parse_arguments(&mut self) -> ParseResult<Vec<Expr>> {
        self.expect_token(Kind::LeftParen, None)?;
        let mut args = Vec::new();
        if self.consume_token_if(Kind::RightParen)? {
            return Ok(args);
        }

        args.push(self.parse_with_depth_limit(|p| p.parse_expr(0))?);
        while self.token.kind == Kind::Comma {
            let comma = self.consume_token()?;
            if self.token.kind == Kind::Error {
                return self.unexpected_token(None);
            }
            if !self.token.kind.starts_expression() {
                self.diagnostics.push(
                    comma.span,
                    "trailing commas not allowed in function call args",
                );
                break;
            }
            args.push(self.parse_with_depth_limit(|p| p.parse_expr(0))?);
        }

        self.expect_token(Kind::RightParen, None)?;
        Ok(args)
    }

    /// Parses an aggregation after its operator, at the opening parenthesis, `by` or `without`.
    fn parse_aggregation(&mut self, op: AggregateOp, first: Token) -> ParseResult<Expr> {
        self.open_aggregations += 1;
        let mut grouping = self.parse_grouping()?;
        let args = self.parse_arguments()?;
        if grouping.is_none() {
            if self.token.kind == Kind::Error {
                return self.unexpected_token(None);
            }
            grouping = self.parse_grouping()?;
        }
        self.open_aggregations -= 1;

        let span = Span {
            start: first.span.start,
            end: self.last_end,
        };
        let (grouping, without) = grouping.unwrap_or_default();
        let with_param = op.has_param();
        let expected = if with_param { 2 } else { 1 };
        let count = args.len();

        if count == 0 {
            self.diagnostics
                .push(span, "no arguments for aggregate expression provided");
        } else if op.is_experimental() && !self.options.experimental_functions {
            let message = format!(
                "{}() is experimental and must be enabled with --enable-feature=promql-experimental-functions",
                op.as_str()
            );
            self.diagnostics.push(span, message);
        } else if count != expected {
            let message = format!(
                "wrong number of arguments for aggregate expression provided, expected {expected}, got {count}"
            );
            self.diagnostics.push(span, message);
        }

        let mut args = args.into_iter();
        let param = if with_param { args.next() } else { None };
        let Some(expr) = args.next() else {
            return Ok(Expr {
                kind: ExprKind::Number {
                    value: 0.0,
                    is_duration: false,
                },
                span,
            });
        };
        let aggregate = Aggregate {
            op,
            expr,
            param,
            grouping,
            without,
        };
        Ok(Expr {
            kind: ExprKind::Aggregate(Box::new(aggregate)),
            span,
        })
    }

    /// Parses an optional `by (…)` or `without (…)`. Returns the labels, and whether it is
    /// `without`.
    fn parse_grouping(&mut self) -> ParseResult<Option<(Vec<String>, bool)>> {
        let Kind::Keyword(keyword @ (Keyword::By | Keyword::Without)) = self.token.kind else {
            return Ok(None);
        };
        self.consume_token()?;
        Ok(Some((
            self.parse_grouping_labels()?,
            keyword == Keyword::Without,
        )))
    }

    /// Consumes the `()` after a word such as `step` or `start`.
    pub(super) fn expect_empty_parens(&mut self, context: ErrorContext) -> ParseResult<()> {
        self.expect_token(Kind::LeftParen, Some(context))?;
        self.expect_token(Kind::RightParen, Some(context))?;
        Ok(())
    }

    /// Returns the next token if it is a contextual keyword, without consuming it.
    pub(super) fn peek_contextual_keyword(&self) -> Option<Word> {
        match self.token.kind {
            Kind::Word(word) => Some(word),
            _ => None,
        }
    }
}
