//! Prints the canonical text of a tree, like Prometheus (`promql/parser/printer.go`). Parsing it
//! yields the same tree, and printing that yields the same text. Queries are sent to other nodes
//! and compared in this form.
//!
//! Names that are not plain (`[a-zA-Z_][a-zA-Z0-9_]*`) are quoted, so that the text means the same
//! with and without the feature for unquoted UTF-8 names. Not here: line breaks (`pretty.rs`).

use std::fmt::{self, Write};

use model::regex::is_letter;
use model::time::format_duration;
use model::{METRIC_NAME, MatchOp, Matcher, number};

use crate::ast::{
    Aggregate, At, Binary, Cardinality, DurationExpr, DurationKind, DurationOp, Expr, ExprKind,
    Extended, MatrixSelector, Modifiers, Selector, Subquery, VectorMatching,
};
use crate::quote::{quote_bytes, quote_go_string};

/// The options for printing expressions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Style {
    /// Whether names with Unicode letters and dots stay unquoted, as in Prometheus with the feature
    /// `promql-unquoted-utf8-names`. The text can then only be parsed with that feature.
    pub unquoted_utf8_names: bool,
}

/// Formats `expr` on one line. With the default style, this is the canonical text that [`Expr`]
/// displays as.
pub fn format_expr_with_style(expr: &Expr, style: Style) -> String {
    let mut out = String::new();
    // Writing into a String cannot fail.
    let _ = Printer {
        out: &mut out,
        style,
    }
    .write_expr(expr);
    out
}

impl fmt::Display for Expr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Printer {
            out: f,
            style: Style::default(),
        }
        .write_expr(self)
    }
}

impl fmt::Display for DurationExpr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Printer {
            out: f,
            style: Style::default(),
        }
        .write_duration_expr(self)
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Printer {
            out: f,
            style: Style::default(),
        }
        .write_selector(self)
    }
}

/// Whether `name` is a valid label name without quotes.
fn is_valid_unquoted_name(name: &str, style: Style) -> bool {
    let is_start = |c: char| {
        c.is_ascii_alphabetic()
            || c == '_'
            || style.unquoted_utf8_names && !c.is_ascii() && is_letter(c)
    };
    let is_part =
        |c: char| is_start(c) || c.is_ascii_digit() || style.unquoted_utf8_names && c == '.';
    name.starts_with(is_start) && name.chars().all(is_part)
}

/// Whether the printed `offset` expression has an unambiguous end, so that a following operator is
/// not parsed as part of it. See `parse/duration.rs`.
fn is_offset_expr_safe_before_operator(offset: &DurationExpr) -> bool {
    let is_atom = |duration: &DurationExpr| match &duration.kind {
        DurationKind::Number(..) | DurationKind::Step | DurationKind::Range => true,
        DurationKind::Binary(op, ..) => matches!(op, DurationOp::MinOf | DurationOp::MaxOf),
        DurationKind::Unary(..) | DurationKind::Paren(_) => false,
    };
    match &offset.kind {
        DurationKind::Unary(_, inner) => {
            is_atom(inner) || matches!(inner.kind, DurationKind::Paren(_))
        }
        _ => is_atom(offset),
    }
}

/// Whether the text of `offset` starts with a parenthesis, in which case it is parsed together with
/// the operators in it.
fn offset_expr_begins_with_parenthesis(offset: &DurationExpr) -> bool {
    match &offset.kind {
        DurationKind::Paren(_) => true,
        DurationKind::Binary(op, lhs, _)
            if !matches!(op, DurationOp::MinOf | DurationOp::MaxOf) =>
        {
            offset_expr_begins_with_parenthesis(lhs)
        }
        _ => false,
    }
}

/// Prints PromQL syntax trees as text to `out`.
pub(crate) struct Printer<'w> {
    pub(crate) out: &'w mut dyn Write,
    pub(crate) style: Style,
}

impl Printer<'_> {
    pub(crate) fn write_expr(&mut self, expr: &Expr) -> fmt::Result {
        match &expr.kind {
            ExprKind::Number { value, is_duration } => self.write_number(*value, *is_duration),
            ExprKind::String(text) => self.out.write_str(&quote_go_string(text)),
            ExprKind::Bytes(bytes) => self.out.write_str(&quote_bytes(bytes)),
            ExprKind::Selector(selector) => self.write_selector(selector),
            ExprKind::Matrix(matrix) => self.write_range_selector(matrix),
            ExprKind::Subquery(subquery) => {
                self.write_expr(&subquery.expr)?;
                self.write_subquery_suffix(subquery)
            }
            ExprKind::Call(call) => {
                self.out.write_str(call.function.name)?;
                self.out.write_char('(')?;
                for (index, arg) in call.args.iter().enumerate() {
                    if index > 0 {
                        self.out.write_str(", ")?;
                    }
                    self.write_expr(arg)?;
                }
                self.out.write_char(')')
            }
            ExprKind::Aggregate(aggregate) => {
                self.write_aggregation_head(aggregate)?;
                self.out.write_char('(')?;
                if let Some(param) = &aggregate.param {
                    self.write_expr(param)?;
                    self.out.write_str(", ")?;
                }
                self.write_expr(&aggregate.expr)?;
                self.out.write_char(')')
            }
            ExprKind::Binary(binary) => {
                self.write_expr(&binary.lhs)?;
                self.out.write_char(' ')?;
                self.write_operator(binary)?;
                self.out.write_char(' ')?;
                self.write_expr(&binary.rhs)
            }
            ExprKind::Unary(minus, inner) => {
                self.out.write_char(if *minus { '-' } else { '+' })?;
                self.write_expr(inner)
            }
            ExprKind::Paren(inner) => {
                self.out.write_char('(')?;
                self.write_expr(inner)?;
                self.out.write_char(')')
            }
        }
    }

    fn write_number(&mut self, value: f64, is_duration: bool) -> fmt::Result {
        if !is_duration {
            return self.out.write_str(&number::format_float(value));
        }
        // Round to nanoseconds first, because float seconds are not exact below that.
        let ms = (value.abs() * 1e9).round() as i64 / 1_000_000;
        if value < 0.0 {
            self.out.write_char('-')?;
        }
        self.out.write_str(&format_duration(ms))
    }

    /// Writes the operator and grouping, such as `sum by (a, b) `, with the space that Prometheus
    /// leaves before the parenthesis.
    pub(crate) fn write_aggregation_head(&mut self, aggregate: &Aggregate) -> fmt::Result {
        self.out.write_str(aggregate.op.as_str())?;
        if aggregate.without {
            self.out.write_str(" without (")?;
        } else if !aggregate.grouping.is_empty() {
            self.out.write_str(" by (")?;
        } else {
            return Ok(());
        }
        self.write_label_list(&aggregate.grouping)?;
        self.out.write_str(") ")
    }

    fn write_label_list(&mut self, labels: &[String]) -> fmt::Result {
        for (index, label) in labels.iter().enumerate() {
            if index > 0 {
                self.out.write_str(", ")?;
            }
            self.write_label_name(label)?;
        }
        Ok(())
    }

    fn write_label_name(&mut self, name: &str) -> fmt::Result {
        if is_valid_unquoted_name(name, self.style) {
            self.out.write_str(name)
        } else {
            self.out.write_str(&quote_go_string(name))
        }
    }

    /// Writes a binary operator with its `bool` modifier and vector matching.
    pub(crate) fn write_operator(&mut self, binary: &Binary) -> fmt::Result {
        self.out.write_str(binary.op.as_str())?;
        if binary.return_bool {
            self.out.write_str(" bool")?;
        }
        match &binary.matching {
            Some(matching) => self.write_vector_matching(matching),
            None => Ok(()),
        }
    }

    fn write_vector_matching(&mut self, matching: &VectorMatching) -> fmt::Result {
        let group = match matching.cardinality {
            Cardinality::ManyToOne => Some(" group_left ("),
            Cardinality::OneToMany => Some(" group_right ("),
            Cardinality::OneToOne | Cardinality::ManyToMany => None,
        };

        if !matching.labels.is_empty() || matching.on || group.is_some() {
            self.out
                .write_str(if matching.on { " on (" } else { " ignoring (" })?;
            self.write_label_list(&matching.labels)?;
            self.out.write_char(')')?;
        }
        if let Some(group) = group {
            self.out.write_str(group)?;
            self.write_label_list(&matching.include)?;
            self.out.write_char(')')?;
        }

        let format_value = number::format_float_in_go_g_format;
        match (matching.fill_left, matching.fill_right) {
            (Some(left), Some(right)) if left == right => {
                write!(self.out, " fill ({})", format_value(left))
            }
            (left, right) => {
                if let Some(left) = left {
                    write!(self.out, " fill_left ({})", format_value(left))?;
                }
                match right {
                    Some(right) => write!(self.out, " fill_right ({})", format_value(right)),
                    None => Ok(()),
                }
            }
        }
    }

    fn write_selector(&mut self, selector: &Selector) -> fmt::Result {
        self.write_name_and_matchers(selector)?;
        self.write_selector_modifiers(&selector.modifiers, |p| {
            p.write_at_modifier(&selector.modifiers)?;
            p.write_anchored_or_smoothed(selector.extended)
        })
    }

    fn write_range_selector(&mut self, matrix: &MatrixSelector) -> fmt::Result {
        self.write_name_and_matchers(&matrix.selector)?;
        self.out.write_char('[')?;
        self.write_duration_literal_or_expr(matrix.range_ms, matrix.range_expr.as_ref())?;
        self.out.write_char(']')?;
        let selector = &matrix.selector;
        self.write_selector_modifiers(&selector.modifiers, |p| {
            p.write_anchored_or_smoothed(selector.extended)?;
            p.write_at_modifier(&selector.modifiers)
        })
    }

    /// Writes the `[range:step]` of a subquery and its modifiers.
    pub(crate) fn write_subquery_suffix(&mut self, subquery: &Subquery) -> fmt::Result {
        self.out.write_char('[')?;
        self.write_duration_literal_or_expr(subquery.range_ms, subquery.range_expr.as_ref())?;
        self.out.write_char(':')?;
        if subquery.step_expr.is_some() || subquery.step_ms != 0 {
            self.write_duration_literal_or_expr(subquery.step_ms, subquery.step_expr.as_ref())?;
        }
        self.out.write_char(']')?;
        self.write_selector_modifiers(&subquery.modifiers, |p| {
            p.write_at_modifier(&subquery.modifiers)
        })
    }

    /// Writes the offset, and the other modifiers by calling `write_others`. As in Prometheus the
    /// offset is last, unless a following operator would be parsed as part of it.
    fn write_selector_modifiers(
        &mut self,
        modifiers: &Modifiers,
        write_others: impl FnOnce(&mut Self) -> fmt::Result,
    ) -> fmt::Result {
        if modifiers
            .offset_expr
            .as_ref()
            .is_some_and(|offset| !is_offset_expr_safe_before_operator(offset))
        {
            self.write_offset(modifiers)?;
            write_others(self)
        } else {
            write_others(self)?;
            self.write_offset(modifiers)
        }
    }

    fn write_duration_literal_or_expr(
        &mut self,
        ms: i64,
        expr: Option<&DurationExpr>,
    ) -> fmt::Result {
        match expr {
            Some(expr) => self.write_duration_expr(expr),
            None => self.out.write_str(&format_duration(ms)),
        }
    }

    fn write_name_and_matchers(&mut self, selector: &Selector) -> fmt::Result {
        // A metric name that needs quotes is printed as a `__name__` matcher.
        let plain = self.style.unquoted_utf8_names
            || selector
                .name
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b':'));
        let is_name_matcher = |m: &&Matcher| {
            m.name() == METRIC_NAME
                && m.match_op() == MatchOp::Equal
                && m.value() == selector.name
                && !selector.name.is_empty()
                && plain
        };
        if plain {
            self.out.write_str(&selector.name)?;
        }

        let mut matchers: Vec<String> = selector
            .matchers
            .iter()
            .filter(|m| !is_name_matcher(m))
            .map(|m| self.format_matcher(m))
            .collect();
        if matchers.is_empty() {
            // `{}` is a selector only as the second argument of `info`.
            return if selector.name.is_empty() {
                self.out.write_str("{}")
            } else {
                Ok(())
            };
        }

        matchers.sort_unstable();
        self.out.write_char('{')?;
        for (index, matcher) in matchers.iter().enumerate() {
            if index > 0 {
                self.out.write_char(',')?;
            }
            self.out.write_str(matcher)?;
        }
        self.out.write_char('}')
    }

    fn write_anchored_or_smoothed(&mut self, extended: Extended) -> fmt::Result {
        match extended {
            Extended::None => Ok(()),
            Extended::Anchored => self.out.write_str(" anchored"),
            Extended::Smoothed => self.out.write_str(" smoothed"),
        }
    }

    fn write_at_modifier(&mut self, modifiers: &Modifiers) -> fmt::Result {
        match modifiers.at {
            None => Ok(()),
            Some(At::Start) => self.out.write_str(" @ start()"),
            Some(At::End) => self.out.write_str(" @ end()"),
            Some(At::Time(ms)) => {
                let sign = if ms < 0 { "-" } else { "" };
                let magnitude = ms.unsigned_abs();
                write!(
                    self.out,
                    " @ {sign}{}.{:03}",
                    magnitude / 1000,
                    magnitude % 1000
                )
            }
        }
    }

    fn write_offset(&mut self, modifiers: &Modifiers) -> fmt::Result {
        match &modifiers.offset_expr {
            Some(offset) => {
                self.out.write_str(" offset ")?;
                if is_offset_expr_safe_before_operator(offset)
                    || offset_expr_begins_with_parenthesis(offset)
                {
                    return self.write_duration_expr(offset);
                }
                self.out.write_char('(')?;
                self.write_duration_expr(offset)?;
                self.out.write_char(')')
            }
            None if modifiers.offset_ms != 0 => {
                write!(self.out, " offset {}", format_duration(modifiers.offset_ms))
            }
            None => Ok(()),
        }
    }

    fn write_duration_expr(&mut self, duration: &DurationExpr) -> fmt::Result {
        match &duration.kind {
            DurationKind::Number(seconds, is_duration) => self.write_number(*seconds, *is_duration),
            DurationKind::Step => self.out.write_str("step()"),
            DurationKind::Range => self.out.write_str("range()"),
            DurationKind::Unary(minus, inner) => {
                if *minus {
                    self.out.write_char('-')?;
                }
                self.write_duration_expr(inner)
            }
            DurationKind::Paren(inner) => {
                self.out.write_char('(')?;
                self.write_duration_expr(inner)?;
                self.out.write_char(')')
            }
            DurationKind::Binary(op @ (DurationOp::MinOf | DurationOp::MaxOf), lhs, rhs) => {
                write!(self.out, "{}(", op.as_str())?;
                self.write_duration_expr(lhs)?;
                self.out.write_str(", ")?;
                self.write_duration_expr(rhs)?;
                self.out.write_char(')')
            }
            DurationKind::Binary(op, lhs, rhs) => {
                self.write_duration_expr(lhs)?;
                write!(self.out, " {} ", op.as_str())?;
                self.write_duration_expr(rhs)
            }
        }
    }

    /// Formats a matcher in PromQL syntax, with Go's quoting.
    fn format_matcher(&self, matcher: &Matcher) -> String {
        let name = matcher.name();
        let name = if is_valid_unquoted_name(name, self.style) {
            name.to_owned()
        } else {
            quote_go_string(name)
        };
        format!(
            "{name}{}{}",
            matcher.match_op().as_str(),
            quote_go_string(matcher.value())
        )
    }
}
