//! Duration expressions: in brackets and after `offset`.
//!
//! After `offset`, the grammar is that of Prometheus. A literal, `step()`, `range()` or
//! `min_of(…)`, each with at most one sign, and `-(…)` end the offset, so that `a offset 5m + b` is
//! a sum. But `(…)` or two signs begin a duration expression that extends over the following
//! arithmetic operators.

use super::expr::operator_precedence;
use super::{ErrorContext, ParseResult, Parser};
use crate::ast::{BinaryOp, DurationExpr, DurationKind, DurationOp, Span};
use crate::token::{Kind, Word};

/// The precedence of `^`, which binds tighter than signs.
const POWER_PRECEDENCE: u8 = 6;

impl Parser<'_> {
    /// Parses the duration after `offset`.
    pub(super) fn parse_offset_duration(
        &mut self,
        context: ErrorContext,
    ) -> ParseResult<DurationExpr> {
        let Some(minus) = self.peek_sign() else {
            if self.token.kind != Kind::LeftParen {
                return self.parse_duration_primary(context);
            }
            let duration = self.parse_duration_expr(0, context)?;
            return self.fail_on_lex_error(duration);
        };

        let sign = self.consume_token()?;
        match self.token.kind {
            Kind::LeftParen => {
                self.consume_token()?;
                let inner = self.parse_with_depth_limit(|p| p.parse_duration_expr(0, context))?;
                self.expect_token(Kind::RightParen, Some(context))?;
                let start = inner.span.start;
                Ok(self.apply_unary_sign_to_duration(
                    minus,
                    sign.span,
                    wrap_duration_expr_in_parens(inner, start),
                ))
            }
            Kind::Operator(BinaryOp::Add | BinaryOp::Sub) => {
                self.count_operator_against_limit(sign.span)?;
                let operand = self
                    .parse_with_depth_limit(|p| p.parse_duration_expr(POWER_PRECEDENCE, context))?;
                let signed = self.apply_unary_sign_to_duration(minus, sign.span, operand);
                let duration = self.parse_duration_binary_operators(signed, 0, context)?;
                self.fail_on_lex_error(duration)
            }
            _ => {
                if let Kind::Number | Kind::Duration = self.token.kind {
                    let literal = self.parse_duration_literal()?;
                    return Ok(self.apply_unary_sign_to_duration(minus, sign.span, literal));
                }
                // A signed `step()`, `range()`, `min_of(…)` or `max_of(…)` after `offset` is the
                // only case in which Prometheus keeps a unary plus in a duration expression.
                let operand = self.parse_duration_primary(context)?;
                let span = Span {
                    start: sign.span.start,
                    end: operand.span.end,
                };
                Ok(DurationExpr {
                    kind: DurationKind::Unary(minus, Box::new(operand)),
                    span,
                })
            }
        }
    }

    /// Returns `duration`, unless the next token is a lexer error. Where the duration of an
    /// `offset` could have continued with an operator, that error takes priority over errors about
    /// the offset.
    fn fail_on_lex_error(&mut self, duration: DurationExpr) -> ParseResult<DurationExpr> {
        if self.token.kind == Kind::Error {
            self.unexpected_token(None)
        } else {
            Ok(duration)
        }
    }

    /// Parses a number or duration literal without checking its range.
    fn parse_duration_literal(&mut self) -> ParseResult<DurationExpr> {
        let token = self.token;
        let (seconds, is_duration) = self.parse_number_or_duration_token(token);
        self.consume_token()?;
        Ok(DurationExpr {
            kind: DurationKind::Number(seconds, is_duration),
            span: token.span,
        })
    }

    /// Parses a duration expression whose operators outside of parentheses have at least
    /// `min_precedence`.
    pub(super) fn parse_duration_expr(
        &mut self,
        min_precedence: u8,
        context: ErrorContext,
    ) -> ParseResult<DurationExpr> {
        let first = match self.peek_sign() {
            None => self.parse_duration_primary(context)?,
            Some(minus) => {
                self.count_operator_against_limit(self.token.span)?;
                let sign = self.consume_token()?;
                let operand = self
                    .parse_with_depth_limit(|p| p.parse_duration_expr(POWER_PRECEDENCE, context))?;
                self.apply_unary_sign_to_duration(minus, sign.span, operand)
            }
        };
        self.parse_duration_binary_operators(first, min_precedence, context)
    }

    fn parse_duration_binary_operators(
        &mut self,
        mut lhs: DurationExpr,
        min_precedence: u8,
        context: ErrorContext,
    ) -> ParseResult<DurationExpr> {
        while let Kind::Operator(op) = self.token.kind {
            let duration_op = match op {
                BinaryOp::Add => DurationOp::Add,
                BinaryOp::Sub => DurationOp::Sub,
                BinaryOp::Mul => DurationOp::Mul,
                BinaryOp::Div => DurationOp::Div,
                BinaryOp::Mod => DurationOp::Mod,
                BinaryOp::Pow => DurationOp::Pow,
                _ => break,
            };

            let level = operator_precedence(op);
            if level < min_precedence {
                break;
            }

            let operator = self.token.span;
            self.count_operator_against_limit(operator)?;
            self.consume_token()?;
            let rhs = if op == BinaryOp::Pow {
                self.parse_with_depth_limit(|p| p.parse_duration_expr(POWER_PRECEDENCE, context))?
            } else {
                self.parse_duration_expr(level + 1, context)?
            };
            if self.token.kind == Kind::Error {
                return self.unexpected_token(None);
            }

            let by_zero = matches!(rhs.kind, DurationKind::Number(0.0, _));
            let error = match duration_op {
                DurationOp::Div if by_zero => Some("division by zero"),
                DurationOp::Mod if by_zero => Some("modulo by zero"),
                _ => None,
            };
            if let Some(message) = error {
                self.diagnostics.push(operator, message);
                lhs = DurationExpr {
                    kind: DurationKind::Number(0.0, false),
                    span: Span::default(),
                };
                continue;
            }

            let span = Span {
                start: lhs.span.start,
                end: rhs.span.end,
            };
            lhs = DurationExpr {
                kind: DurationKind::Binary(duration_op, Box::new(lhs), Box::new(rhs)),
                span,
            };
        }
        Ok(lhs)
    }

    fn parse_duration_primary(&mut self, context: ErrorContext) -> ParseResult<DurationExpr> {
        let first = self.token;
        match first.kind {
            Kind::Number | Kind::Duration => {
                let (seconds, is_duration) = self.parse_number_or_duration_token(first);
                self.consume_token()?;
                let literal = DurationExpr {
                    kind: DurationKind::Number(seconds, is_duration),
                    span: first.span,
                };
                Ok(self.check_duration_in_range(literal, first.span))
            }
            Kind::LeftParen => {
                self.consume_token()?;
                let inner = self.parse_with_depth_limit(|p| p.parse_duration_expr(0, context))?;
                self.expect_token(Kind::RightParen, Some(context))?;
                Ok(wrap_duration_expr_in_parens(inner, first.span.start))
            }
            Kind::Word(word @ (Word::Step | Word::Range)) => {
                self.consume_token()?;
                self.expect_empty_parens(context)?;
                let kind = if word == Word::Step {
                    DurationKind::Step
                } else {
                    DurationKind::Range
                };
                Ok(DurationExpr {
                    kind,
                    span: Span {
                        start: first.span.start,
                        end: self.last_end,
                    },
                })
            }
            Kind::Word(word @ (Word::MinOf | Word::MaxOf)) => {
                self.consume_token()?;
                self.count_operator_against_limit(first.span)?;
                self.expect_token(Kind::LeftParen, Some(context))?;
                let lhs = self.parse_with_depth_limit(|p| p.parse_duration_expr(0, context))?;
                self.expect_token(Kind::Comma, Some(context))?;
                let rhs = self.parse_with_depth_limit(|p| p.parse_duration_expr(0, context))?;
                self.expect_token(Kind::RightParen, Some(context))?;
                let op = if word == Word::MinOf {
                    DurationOp::MinOf
                } else {
                    DurationOp::MaxOf
                };
                let span = Span {
                    start: first.span.start,
                    end: self.last_end,
                };
                Ok(DurationExpr {
                    kind: DurationKind::Binary(op, Box::new(lhs), Box::new(rhs)),
                    span,
                })
            }
            _ => self.unexpected_token(Some(context)),
        }
    }

    /// Returns whether the next token is a minus, or `None` if it is not a sign.
    fn peek_sign(&self) -> Option<bool> {
        match self.token.kind {
            Kind::Operator(BinaryOp::Sub) => Some(true),
            Kind::Operator(BinaryOp::Add) => Some(false),
            _ => None,
        }
    }

    /// Applies a sign to `operand`. A minus is folded into literals, and a plus is dropped.
    fn apply_unary_sign_to_duration(
        &mut self,
        minus: bool,
        sign: Span,
        operand: DurationExpr,
    ) -> DurationExpr {
        let span = Span {
            start: sign.start,
            end: operand.span.end,
        };
        match operand.kind {
            DurationKind::Number(seconds, is_duration) => {
                let seconds = if minus { -seconds } else { seconds };
                self.check_duration_in_range(
                    DurationExpr {
                        kind: DurationKind::Number(seconds, is_duration),
                        span,
                    },
                    sign,
                )
            }
            _ if minus => DurationExpr {
                kind: DurationKind::Unary(true, Box::new(operand)),
                span,
            },
            _ => operand,
        }
    }

    /// Returns `literal`. If it exceeds 2^63 ns, records an error at `error_span` and returns 0
    /// instead.
    fn check_duration_in_range(&mut self, literal: DurationExpr, error_span: Span) -> DurationExpr {
        match literal.kind {
            DurationKind::Number(seconds, _)
                if seconds.is_nan() || seconds.abs() > crate::duration::MAX_SECONDS =>
            {
                self.diagnostics.push(error_span, "duration out of range");
                DurationExpr {
                    kind: DurationKind::Number(0.0, false),
                    span: Span::default(),
                }
            }
            _ => literal,
        }
    }
}

/// Wraps the duration expression `inner` in parentheses that begin at `start`, unless it is already
/// parenthesised. The resulting span is the one that Prometheus reports.
fn wrap_duration_expr_in_parens(inner: DurationExpr, start: u32) -> DurationExpr {
    let span = match inner.kind {
        DurationKind::Paren(_) => return inner,
        DurationKind::Number(..) => Span {
            start,
            end: inner.span.end,
        },
        _ => inner.span,
    };
    DurationExpr {
        kind: DurationKind::Paren(Box::new(inner)),
        span,
    }
}
