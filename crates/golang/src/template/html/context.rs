//! The state of an HTML parser at some point in a template. The names of variants appear in Go's error messages.

use std::fmt;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum State {
    #[default]
    Text,
    /// In a tag, before an attribute or the `>`.
    Tag,
    AttrName,
    AfterName,
    /// After the `=` of an attribute.
    BeforeValue,
    /// In `<textarea>` or `<title>`.
    Rcdata,
    /// In the value of a plain attribute.
    Attr,
    Url,
    Srcset,
    /// In the `content` of `<meta>`.
    MetaContent,
    /// After `url=` in the `content` of `<meta>`.
    MetaContentUrl,
    Js,
    /// In a JavaScript string with this quote character.
    JsString(char),
    JsTemplate,
    JsRegexp,
    Css,
    /// In a CSS string with this quote character.
    CssString(char),
    /// In `url(…)`, with the quote if there is one.
    CssUrl(Option<char>),
    Comment(Comment),
    /// After `break` or `continue`.
    Dead,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comment {
    Html,
    JsBlock,
    JsLine,
    /// `<!--` in a script, which starts a line comment.
    JsHtmlOpen,
    /// `-->` in a script, which also starts a line comment.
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
    /// The part of the URL depends on which branch is taken.
    Unknown,
}

/// The meaning of a `/` at this point of a script.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum JsCtx {
    #[default]
    Regexp,
    DivOp,
    /// The meaning of a `/` depends on which branch is taken.
    Unknown,
}

/// The elements that need special treatment.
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

/// The language of an attribute's value.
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
    pub(super) fn is_script_literal(self) -> bool {
        matches!(self, Self::JsString(_) | Self::JsTemplate | Self::JsRegexp)
    }

    fn go_name(self) -> String {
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
    pub(super) fn initial_state(self) -> State {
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
    pub(super) fn from_state(state: State) -> Self {
        Self { state, ..Self::default() }
    }

    pub(super) fn in_element(state: State, element: Element) -> Self {
        Self { element, ..Self::from_state(state) }
    }

    /// Returns the context of an action whose output may start an attribute name or value (Go's
    /// `nudge`).
    pub(super) fn nudged_for_action(&self) -> Self {
        match self.state {
            State::Tag => Self { state: State::AttrName, ..self.clone() },
            State::AfterName => Self { state: State::AttrName, attr: Attr::None, ..self.clone() },
            State::BeforeValue => Self {
                state: self.attr.initial_state(),
                delim: Delim::SpaceOrTagEnd,
                attr: Attr::None,
                ..self.clone()
            },
            _ => self.clone(),
        }
    }

    /// Returns the context after two alternative branches, or `None` if their contexts are
    /// incompatible.
    pub(super) fn join(&self, other: &Self) -> Option<Self> {
        if self.state == State::Dead {
            Some(other.clone())
        } else if other.state == State::Dead || self == other {
            Some(self.clone())
        } else if *other == (Self { url_part: other.url_part, ..self.clone() }) {
            Some(Self { url_part: UrlPart::Unknown, ..self.clone() })
        } else if *other == (Self { js: other.js, ..self.clone() }) {
            Some(Self { js: JsCtx::Unknown, ..self.clone() })
        } else {
            let first = self.nudged_for_action();
            let second = other.nudged_for_action();
            if first == *self && second == *other { None } else { first.join(&second) }
        }
    }

    /// Returns the values of the fields as Go prints them, in order.
    fn go_field_values(&self) -> [String; 7] {
        let braces: Vec<String> = self.braces.iter().map(usize::to_string).collect();
        [
            self.state.go_name(),
            format!("delim{:?}", self.delim),
            format!("urlPart{:?}", self.url_part),
            format!("jsCtx{:?}", self.js),
            format!("[{}]", braces.join(" ")),
            uppercase_acronyms(format!("attr{:?}", self.attr)),
            format!("element{:?}", self.element),
        ]
    }

    /// Returns the name under which the template `name` is rewritten for this context.
    pub(super) fn mangle_template_name(&self, name: &str) -> String {
        if self.state == State::Text {
            return name.to_owned();
        }
        let parts = self
            .go_field_values()
            .into_iter()
            .zip(Self::default().go_field_values())
            .filter(|(actual, default)| actual != default);
        parts.fold(format!("{name}$htmltemplate"), |name, (part, _)| format!("{name}_{part}"))
    }
}

impl fmt::Display for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{{} <nil>}}", self.go_field_values().join(" "))
    }
}
