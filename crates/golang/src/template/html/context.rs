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
    /// After `url=` there.
    MetaContentUrl,
    Js,
    /// With its quote.
    JsString(char),
    JsTemplate,
    JsRegexp,
    Css,
    /// With its quote.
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
    /// `-->` in a script, likewise.
    JsHtmlClose,
    CssBlock,
    CssLine,
}

/// What ends the current attribute value.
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
    /// It depends on the branch taken.
    Unknown,
}

/// What a `/` would start in a script.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum JsCtx {
    #[default]
    Regexp,
    DivOp,
    /// It depends on the branch taken.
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
    /// For each open `${` of a template literal, the braces that are open inside it.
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
        format!("state{}", acronyms(name))
    }
}

fn acronyms(name: String) -> String {
    ["Js", "Css", "Url", "Html", "Rcdata"]
        .iter()
        .fold(name, |name, word| name.replace(word, &word.to_uppercase()))
}

impl Attr {
    /// The state at the start of the value.
    pub(super) fn state(self) -> State {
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
    pub(super) fn of(state: State) -> Self {
        Self { state, ..Self::default() }
    }

    pub(super) fn in_element(state: State, element: Element) -> Self {
        Self { element, ..Self::of(state) }
    }

    /// The context that an action is in, where its output starts a name or a value.
    pub(super) fn nudged(&self) -> Self {
        match self.state {
            State::Tag => Self { state: State::AttrName, ..self.clone() },
            State::AfterName => Self { state: State::AttrName, attr: Attr::None, ..self.clone() },
            State::BeforeValue => Self {
                state: self.attr.state(),
                delim: Delim::SpaceOrTagEnd,
                attr: Attr::None,
                ..self.clone()
            },
            _ => self.clone(),
        }
    }

    /// The context after two alternative branches, if they are compatible.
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
            let (first, second) = (self.nudged(), other.nudged());
            if first == *self && second == *other { None } else { first.join(&second) }
        }
    }

    /// Go's names of the fields, in order.
    fn parts(&self) -> [String; 7] {
        let braces: Vec<String> = self.braces.iter().map(usize::to_string).collect();
        [
            self.state.go_name(),
            format!("delim{:?}", self.delim),
            format!("urlPart{:?}", self.url_part),
            format!("jsCtx{:?}", self.js),
            format!("[{}]", braces.join(" ")),
            acronyms(format!("attr{:?}", self.attr)),
            format!("element{:?}", self.element),
        ]
    }

    /// The name of the copy of a template for this context.
    pub(super) fn mangle(&self, name: &str) -> String {
        if self.state == State::Text {
            return name.to_owned();
        }
        let parts =
            self.parts().into_iter().zip(Self::default().parts()).filter(|(own, default)| own != default);
        parts.fold(format!("{name}$htmltemplate"), |name, (part, _)| format!("{name}_{part}"))
    }
}

impl fmt::Display for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{{} <nil>}}", self.parts().join(" "))
    }
}
