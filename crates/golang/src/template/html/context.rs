//! The state of an HTML parser at some point in a template. The names of variants appear in Go's
//! error messages.

use std::fmt;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum State {
    #[default]
    Text,
    /// The parser is inside an HTML tag, before an attribute name or the closing `>`.
    Tag,
    AttrName,
    AfterName,
    /// The parser is between the `=` of an HTML attribute and its value.
    BeforeValue,
    /// The parser is in the text of a `<textarea>` or `<title>` element.
    Rcdata,
    /// The parser is in an HTML attribute value that holds plain text.
    Attr,
    Url,
    Srcset,
    /// The parser is in the `content` attribute of a `<meta>` element.
    MetaContent,
    /// The parser is after `url=` in the `content` attribute of a `<meta>` element.
    MetaContentUrl,
    Js,
    /// The parser is in a JavaScript string literal delimited by the given quote character.
    JsString(char),
    JsTemplate,
    JsRegexp,
    Css,
    /// The parser is in a CSS string delimited by the given quote character.
    CssString(char),
    /// The parser is in a CSS `url(…)`. Holds the quote character if the URL is quoted.
    CssUrl(Option<char>),
    Comment(Comment),
    /// Unreachable template text after a `{{break}}` or `{{continue}}`.
    Dead,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comment {
    Html,
    JsBlock,
    JsLine,
    /// A JavaScript line comment that starts with `<!--`.
    JsHtmlOpen,
    /// A JavaScript line comment that starts with `-->`.
    JsHtmlClose,
    CssBlock,
    CssLine,
}

/// The delimiter that ends the current attribute value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Delim {
    #[default]
    None,
    DoubleQuote,
    SingleQuote,
    SpaceOrTagEnd,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum UrlPart {
    #[default]
    None,
    PreQuery,
    QueryOrFrag,
    /// The template's branches end in different parts of the URL, so the current part is ambiguous.
    Unknown,
}

/// Whether a `/` at the current position in JavaScript starts a regular expression or is a
/// division.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum JsCtx {
    #[default]
    Regexp,
    DivOp,
    /// A `/` starts a regular expression after one branch of the template, but is a division after
    /// another.
    Unknown,
}

/// The HTML elements whose content or attributes have their own escaping rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Element {
    #[default]
    None,
    Script,
    Style,
    Textarea,
    Title,
    Meta,
}

/// The content type of an HTML attribute's value, such as script, style or URL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Attr {
    #[default]
    None,
    Script,
    ScriptType,
    Style,
    Url,
    Srcset,
    MetaContent,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Context {
    pub(super) state: State,
    pub(super) delim: Delim,
    pub(super) url_part: UrlPart,
    pub(super) js: JsCtx,
    /// For each open `${` of a template literal, the number of braces that are open inside it.
    pub(super) braces: Vec<usize>,
    pub(super) attr: Attr,
    pub(super) element: Element,
}

impl State {
    pub(super) fn is_in_javascript_literal(self) -> bool {
        matches!(self, Self::JsString(_) | Self::JsTemplate | Self::JsRegexp)
    }

    fn go_constant_name(self) -> String {
        let quote = |quote: char| if quote == '"' { "Dq" } else { "Sq" };
        let name = match self {
            Self::JsString(c) => format!("Js{}Str", quote(c)),
            Self::CssString(c) => format!("Css{}Str", quote(c)),
            Self::CssUrl(c) => format!("Css{}Url", c.map_or("", quote)),
            Self::JsTemplate => "JsTmplLit".into(),
            Self::Comment(kind) => format!("{kind:?}Cmt"),
            other => format!("{other:?}"),
        };
        format!("state{}", uppercase_acronyms(name))
    }
}

fn uppercase_acronyms(name: String) -> String {
    ["Js", "Css", "Url", "Html", "Rcdata"]
        .iter()
        .fold(name, |name, word| name.replace(word, &word.to_uppercase()))
}

impl Attr {
    /// Returns the parser state at the start of the attribute's value.
    pub(super) fn parser_state_at_attribute_value(self) -> State {
        match self {
            Self::None | Self::ScriptType => State::Attr,
            Self::Script => State::Js,
            Self::Style => State::Css,
            Self::Url => State::Url,
            Self::Srcset => State::Srcset,
            Self::MetaContent => State::MetaContent,
        }
    }
}

impl Context {
    pub(super) fn from_parser_state(state: State) -> Self {
        Self {
            state,
            ..Self::default()
        }
    }

    pub(super) fn from_parser_state_and_element(state: State, element: Element) -> Self {
        Self {
            element,
            ..Self::from_parser_state(state)
        }
    }

    /// Returns the HTML context of a template action (`{{…}}`) whose output may start an attribute
    /// name or value (Go's `nudge`).
    pub(super) fn html_context_for_action_output(&self) -> Self {
        match self.state {
            State::Tag => Self {
                state: State::AttrName,
                ..self.clone()
            },
            State::AfterName => Self {
                state: State::AttrName,
                attr: Attr::None,
                ..self.clone()
            },
            State::BeforeValue => Self {
                state: self.attr.parser_state_at_attribute_value(),
                delim: Delim::SpaceOrTagEnd,
                attr: Attr::None,
                ..self.clone()
            },
            _ => self.clone(),
        }
    }

    /// Returns the HTML context after two alternative template branches, or `None` if their
    /// contexts are incompatible.
    pub(super) fn merge_with_branch_html_context(&self, other: &Self) -> Option<Self> {
        if self.state == State::Dead {
            Some(other.clone())
        } else if other.state == State::Dead || self == other {
            Some(self.clone())
        } else if *other
            == (Self {
                url_part: other.url_part,
                ..self.clone()
            })
        {
            Some(Self {
                url_part: UrlPart::Unknown,
                ..self.clone()
            })
        } else if *other
            == (Self {
                js: other.js,
                ..self.clone()
            })
        {
            Some(Self {
                js: JsCtx::Unknown,
                ..self.clone()
            })
        } else {
            let first = self.html_context_for_action_output();
            let second = other.html_context_for_action_output();
            if first == *self && second == *other {
                None
            } else {
                first.merge_with_branch_html_context(&second)
            }
        }
    }

    /// Formats each field of the HTML context as Go prints it, in declaration order.
    fn format_context_fields_like_go(&self) -> [String; 7] {
        let braces: Vec<String> = self.braces.iter().map(usize::to_string).collect();
        [
            self.state.go_constant_name(),
            format!("delim{:?}", self.delim),
            format!("urlPart{:?}", self.url_part),
            format!("jsCtx{:?}", self.js),
            format!("[{}]", braces.join(" ")),
            uppercase_acronyms(format!("attr{:?}", self.attr)),
            format!("element{:?}", self.element),
        ]
    }

    /// Returns the name of the copy of the template `name` that is escaped for this HTML context.
    pub(super) fn mangle_template_name(&self, name: &str) -> String {
        if self.state == State::Text {
            return name.to_owned();
        }
        let parts = self
            .format_context_fields_like_go()
            .into_iter()
            .zip(Self::default().format_context_fields_like_go())
            .filter(|(actual, default)| actual != default);
        parts.fold(format!("{name}$htmltemplate"), |name, (part, _)| {
            format!("{name}_{part}")
        })
    }
}

impl fmt::Display for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{{{} <nil>}}",
            self.format_context_fields_like_go().join(" ")
        )
    }
}
