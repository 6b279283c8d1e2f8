//! The prettifier: an expression longer than a line is broken at its operator or parentheses and
//! indented, as upstream does it (`promql/parser/prettier.go`, `prettier_rules.md`). Linear in the
//! length of the text.

use std::fmt::{self, Write};

use crate::ast::{Expr, ExprKind};
use crate::print::{Printer, Style};

/// The maximum length in bytes of an expression that stays on one line.
const MAX_LINE: usize = 100;

/// Formats `expr` over as many lines as it needs.
pub fn prettify(expr: &Expr) -> String {
    prettify_with_style(expr, Style::default())
}

/// Like [`prettify`], with names quoted according to `style`.
pub fn prettify_with_style(expr: &Expr, style: Style) -> String {
    let mut pretty = Prettifier {
        out: String::new(),
        style,
    };
    // Writing into a String cannot fail.
    let _ = pretty.write_expr(expr, 0);
    pretty.out
}

struct Prettifier {
    out: String,
    style: Style,
}

impl Prettifier {
    /// Writes `expr`, which begins a line, at indentation `level`.
    fn write_expr(&mut self, expr: &Expr, level: usize) -> fmt::Result {
        let line = self.try_format_on_one_line(expr);
        // Prometheus does not indent a subquery that fits on a line. An expression that starts with
        // a subexpression lets that subexpression write the indentation.
        let child_indents = line.is_none() && matches!(expr.kind, ExprKind::Binary(_));
        if !child_indents && !matches!(expr.kind, ExprKind::Subquery(_)) {
            self.write_indent(level);
        }
        if let Some(line) = line {
            return self.out.write_str(&line);
        }

        match &expr.kind {
            ExprKind::Aggregate(aggregate) => {
                self.single_line_printer()
                    .write_aggregation_head(aggregate)?;
                self.out.push_str("(\n");
                if let Some(param) = &aggregate.param {
                    self.write_expr(param, level + 1)?;
                    self.out.push_str(",\n");
                }
                self.write_expr(&aggregate.expr, level + 1)?;
                self.write_closing_paren(level)
            }
            ExprKind::Call(call) => {
                self.out.push_str(call.function.name);
                self.out.push_str("(\n");
                for (index, arg) in call.args.iter().enumerate() {
                    if index > 0 {
                        self.out.push_str(",\n");
                    }
                    self.write_expr(arg, level + 1)?;
                }
                self.write_closing_paren(level)
            }
            ExprKind::Paren(inner) => {
                self.out.push_str("(\n");
                self.write_expr(inner, level + 1)?;
                self.write_closing_paren(level)
            }
            ExprKind::Binary(binary) => {
                self.write_expr(&binary.lhs, level + 1)?;
                self.out.push('\n');
                self.write_indent(level);
                self.single_line_printer().write_operator(binary)?;
                self.out.push('\n');
                self.write_expr(&binary.rhs, level + 1)
            }
            ExprKind::Unary(minus, inner) => {
                self.out.push(if *minus { '-' } else { '+' });
                let start = self.out.len();
                self.write_expr(inner, level)?;
                let indentation = self.out[start..].len() - self.out[start..].trim_start().len();
                self.out.drain(start..start + indentation);
                Ok(())
            }
            ExprKind::Subquery(subquery) => {
                self.write_expr(&subquery.expr, level)?;
                self.single_line_printer().write_subquery_suffix(subquery)
            }
            ExprKind::Number { .. }
            | ExprKind::String(_)
            | ExprKind::Bytes(_)
            | ExprKind::Selector(_)
            | ExprKind::Matrix(_) => self.single_line_printer().write_expr(expr),
        }
    }

    fn write_indent(&mut self, level: usize) {
        self.out.extend(std::iter::repeat_n("  ", level));
    }

    fn write_closing_paren(&mut self, level: usize) -> fmt::Result {
        self.out.push('\n');
        self.write_indent(level);
        self.out.push(')');
        Ok(())
    }

    /// Returns the text of `expr` if it fits on one line. Stops printing as soon as it does not.
    fn try_format_on_one_line(&self, expr: &Expr) -> Option<String> {
        // Give up early on a long operator chain, to avoid deep recursion: each operator adds at
        // least one byte, so a chain deeper than the maximum line length cannot fit on one line.
        let mut leftmost = expr;
        for _ in 0..=MAX_LINE {
            leftmost = match &leftmost.kind {
                ExprKind::Binary(binary) => &binary.lhs,
                ExprKind::Subquery(subquery) => &subquery.expr,
                _ => break,
            };
        }
        if matches!(leftmost.kind, ExprKind::Binary(_) | ExprKind::Subquery(_)) {
            return None;
        }

        let mut line = LimitedLine(String::new());
        Printer {
            out: &mut line,
            style: self.style,
        }
        .write_expr(expr)
        .ok()
        .map(|()| line.0)
    }

    fn single_line_printer(&mut self) -> Printer<'_> {
        Printer {
            out: &mut self.out,
            style: self.style,
        }
    }
}

/// A buffer that fails once it would exceed [`MAX_LINE`] bytes.
struct LimitedLine(String);

impl Write for LimitedLine {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        if self.0.len() + text.len() > MAX_LINE {
            return Err(fmt::Error);
        }
        self.0.push_str(text);
        Ok(())
    }
}
