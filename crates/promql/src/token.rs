//! Tokens: their kinds, the keywords, and their descriptions in error messages.

use crate::ast::{AggregateOp, BinaryOp, Span};
use crate::quote::quote_go_string;

/// The kind of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Eof,
    /// A lexical error: the text is invalid from this token on.
    Error,
    Comma,
    Colon,
    LeftParen,
    RightParen,
    LeftBrace,
    RightBrace,
    LeftBracket,
    RightBracket,
    Identifier,
    /// An identifier that contains a colon. It can name a recorded metric, but never a label or
    /// function.
    MetricIdentifier,
    Number,
    Duration,
    String,
    /// `=`, the equality matcher or the separator in a label set.
    Equal,
    /// `=~`, the regex matcher.
    EqualRegex,
    /// `!~`, the negated regex matcher.
    NotRegex,
    /// `@`, which begins an `@` modifier.
    At,
    /// A binary operator. `!=` is also a matcher operator.
    Operator(BinaryOp),
    Aggregator(AggregateOp),
    Keyword(Keyword),
    /// A contextual keyword such as `start` or `step`: a function name that is also special after
    /// `@` or in a duration expression.
    Word(Word),
}

/// The keywords of modifiers and grouping clauses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Keyword {
    Offset,
    Smoothed,
    Anchored,
    By,
    Without,
    On,
    Ignoring,
    GroupLeft,
    GroupRight,
    Fill,
    FillLeft,
    FillRight,
    Bool,
}

/// Contextual keywords, which are special only after `@` and in duration expressions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Word {
    Start,
    End,
    Step,
    Range,
    MaxOf,
    MinOf,
}

/// A token with its position in the query text.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Token {
    pub(crate) kind: Kind,
    pub(crate) span: Span,
}

/// Returns the token kind of `word` if it is a keyword, an operator or a special number, ignoring
/// case.
pub(crate) fn lookup_promql_keyword(word: &str) -> Option<Kind> {
    let mut lower = [0u8; 12];
    let lower = lower.get_mut(..word.len())?;
    lower.copy_from_slice(word.as_bytes());
    lower.make_ascii_lowercase();

    Some(match &*lower {
        b"and" => Kind::Operator(BinaryOp::And),
        b"or" => Kind::Operator(BinaryOp::Or),
        b"unless" => Kind::Operator(BinaryOp::Unless),
        b"atan2" => Kind::Operator(BinaryOp::Atan2),
        b"sum" => Kind::Aggregator(AggregateOp::Sum),
        b"avg" => Kind::Aggregator(AggregateOp::Avg),
        b"count" => Kind::Aggregator(AggregateOp::Count),
        b"min" => Kind::Aggregator(AggregateOp::Min),
        b"max" => Kind::Aggregator(AggregateOp::Max),
        b"group" => Kind::Aggregator(AggregateOp::Group),
        b"stddev" => Kind::Aggregator(AggregateOp::Stddev),
        b"stdvar" => Kind::Aggregator(AggregateOp::Stdvar),
        b"topk" => Kind::Aggregator(AggregateOp::Topk),
        b"bottomk" => Kind::Aggregator(AggregateOp::Bottomk),
        b"count_values" => Kind::Aggregator(AggregateOp::CountValues),
        b"quantile" => Kind::Aggregator(AggregateOp::Quantile),
        b"limitk" => Kind::Aggregator(AggregateOp::Limitk),
        b"limit_ratio" => Kind::Aggregator(AggregateOp::LimitRatio),
        b"offset" => Kind::Keyword(Keyword::Offset),
        b"smoothed" => Kind::Keyword(Keyword::Smoothed),
        b"anchored" => Kind::Keyword(Keyword::Anchored),
        b"by" => Kind::Keyword(Keyword::By),
        b"without" => Kind::Keyword(Keyword::Without),
        b"on" => Kind::Keyword(Keyword::On),
        b"ignoring" => Kind::Keyword(Keyword::Ignoring),
        b"group_left" => Kind::Keyword(Keyword::GroupLeft),
        b"group_right" => Kind::Keyword(Keyword::GroupRight),
        b"fill" => Kind::Keyword(Keyword::Fill),
        b"fill_left" => Kind::Keyword(Keyword::FillLeft),
        b"fill_right" => Kind::Keyword(Keyword::FillRight),
        b"bool" => Kind::Keyword(Keyword::Bool),
        b"inf" | b"nan" => Kind::Number,
        _ => {
            return lookup_duration_function(word).or(match &*lower {
                b"start" => Some(Kind::Word(Word::Start)),
                b"end" => Some(Kind::Word(Word::End)),
                _ => None,
            });
        }
    })
}

/// Returns the token kind of `word` if it is a function of duration expressions, ignoring case.
pub(crate) fn lookup_duration_function(word: &str) -> Option<Kind> {
    let words = [
        ("step", Word::Step),
        ("range", Word::Range),
        ("max_of", Word::MaxOf),
        ("min_of", Word::MinOf),
    ];
    words
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(word))
        .map(|(_, kind)| Kind::Word(*kind))
}

impl Kind {
    /// Whether a token of this kind can be an unquoted metric name.
    pub(crate) fn is_metric_name(self) -> bool {
        match self {
            Self::Identifier | Self::MetricIdentifier | Self::Aggregator(_) | Self::Word(_) => true,
            Self::Operator(op) => matches!(op, BinaryOp::And | BinaryOp::Or | BinaryOp::Unless),
            Self::Keyword(keyword) => !matches!(
                keyword,
                Keyword::Bool
                    | Keyword::GroupLeft
                    | Keyword::GroupRight
                    | Keyword::Ignoring
                    | Keyword::On
            ),
            _ => false,
        }
    }

    /// Whether a token of this kind can be an unquoted label name in `by`, `on` and similar
    /// clauses.
    pub(crate) fn is_grouping_label(self) -> bool {
        match self {
            Self::Identifier | Self::MetricIdentifier | Self::Aggregator(_) | Self::Word(_) => true,
            Self::Operator(op) => {
                matches!(
                    op,
                    BinaryOp::And | BinaryOp::Or | BinaryOp::Unless | BinaryOp::Atan2
                )
            }
            Self::Keyword(keyword) => keyword != Keyword::Without,
            _ => false,
        }
    }

    /// Whether an expression can begin with a token of this kind.
    pub(crate) fn starts_expression(self) -> bool {
        matches!(
            self,
            Self::LeftParen
                | Self::LeftBrace
                | Self::Number
                | Self::Duration
                | Self::String
                | Self::Operator(BinaryOp::Add | BinaryOp::Sub)
        ) || self.is_metric_name()
    }
}

impl Token {
    /// Describes the token for error messages. `text` is its source text.
    pub(crate) fn describe_for_error(&self, text: &str) -> String {
        match self.kind {
            Kind::Eof => "end of input".to_owned(),
            Kind::Identifier => format!("identifier {}", quote_go_string(text)),
            Kind::MetricIdentifier => format!("metric identifier {}", quote_go_string(text)),
            Kind::Number => format!("number {}", quote_first_ten_chars(text)),
            Kind::Duration => format!("duration {}", quote_first_ten_chars(text)),
            Kind::String => format!("string {}", quote_first_ten_chars(text)),
            Kind::Operator(_) | Kind::At | Kind::EqualRegex | Kind::NotRegex => {
                format!("<op:{text}>")
            }
            Kind::Aggregator(_) => format!("<aggr:{text}>"),
            Kind::Keyword(_) => format!("<{text}>"),
            _ => quote_first_ten_chars(text),
        }
    }
}

/// Quotes `text`, truncated to ten characters.
fn quote_first_ten_chars(text: &str) -> String {
    if text.len() <= 10 {
        return quote_go_string(text);
    }
    let cut = text
        .char_indices()
        .nth(10)
        .map_or(text.len(), |(offset, _)| offset);
    format!("{}...", quote_go_string(&text[..cut]))
}
