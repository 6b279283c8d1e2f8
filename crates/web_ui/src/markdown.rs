//! Renders the Markdown of the manual and of text panels, and sanitises it and their HTML.

use std::collections::{HashMap, HashSet};
use std::sync::LazyLock;

use pulldown_cmark::{Options, Parser};
use regex::Regex;

const MAX_BYTES: usize = 1 << 20;
/// Each byte of Markdown can open a block, which takes a node of the parser and two tags.
const PARSED_BYTES_PER_BYTE: usize = 128;
/// Parsing HTML takes quadratic time in the depth of its elements.
const MAX_TAGS: usize = 20_000;
/// HTML reopens the formatting tags that are not closed in each later block.
const MAX_REOPENED_BYTES: usize = 64 << 20;

/// The start of a formatting element. Where its end is not certain, the rest of the text.
static FORMATTING_TAG: LazyLock<Regex> = LazyLock::new(|| {
    let name = "a|b|big|code|em|font|i|nobr|s|small|strike|strong|tt|u";
    let attribute = r#"[ \t\r\n]+[a-z:-]+(?:="[^"<]*"|='[^'<]*'|=[^\s"'<>]+)?"#;
    let pattern = format!(r"(?is)<({name})(?:(?:{attribute})* ?/?>|[\s/].*)");
    Regex::new(&pattern).expect("the pattern is valid")
});

/// `img` and `iframe` lose their source. They remain so that the page can say what it leaves out.
const TAGS: &str = "a b blockquote br center code dd del details div dl dt em h1 h2 h3 h4 h5 h6 hr i iframe img kbd li ol p \
    pre s small span strong sub summary sup table tbody td tfoot th thead tr u ul";
/// Without `class`, `id` and `style`, content cannot imitate or cover other parts of the page.
const ATTRIBUTES: [&str; 8] = [
    "href", "title", "alt", "align", "start", "colspan", "rowspan", "open",
];

/// Returns `text`, which is Markdown unless `is_html`, as HTML without scripts, styles or resources.
/// Calls `reserve` with the bytes that each step can need at most, before it takes them.
///
/// # Errors
/// The outer error is that of `reserve`, and the inner one says why the text is too large.
pub fn to_safe_html<E>(
    text: &str,
    is_html: bool,
    reserve: impl Fn(usize) -> Result<(), E>,
) -> Result<Result<String, String>, E> {
    if text.len() > MAX_BYTES {
        return Ok(Err(format!("longer than {MAX_BYTES} bytes")));
    }
    reserve(text.len() * PARSED_BYTES_PER_BYTE)?;
    let html = if is_html {
        text.to_owned()
    } else {
        render(text)
    };
    let tags = html.matches('<').count();
    if tags > MAX_TAGS {
        return Ok(Err(format!("more than {MAX_TAGS} tags")));
    }
    let reopened = bytes_reopened_by_one_tag(&html) * tags;
    if reopened > MAX_REOPENED_BYTES {
        let reason = "too many different formatting tags for a text of this length";
        return Ok(Err(reason.to_owned()));
    }
    reserve(reopened)?;
    let mut sanitiser = ammonia::Builder::default();
    sanitiser
        .tags(TAGS.split_whitespace().collect())
        .tag_attributes(HashMap::new())
        .generic_attributes(HashSet::from(ATTRIBUTES))
        .link_rel(None);
    Ok(Ok(sanitiser.clean(&html).to_string()))
}

/// Returns the most memory that the parser can need to reopen the formatting tags of `html` once.
/// It keeps one link, and three of each other tag with equal attributes.
fn bytes_reopened_by_one_tag(html: &str) -> usize {
    let (mut link, mut others, mut seen) = (0, 0, HashMap::new());
    for found in FORMATTING_TAG.captures_iter(html) {
        let (tag, [name]) = found.extract();
        let bytes = 10 * tag.len() + 240 * tag.matches('<').count();
        let count: &mut usize = seen.entry(tag).or_default();
        *count += 1;
        if name.eq_ignore_ascii_case("a") {
            link = bytes.max(link);
        } else if *count <= 3 {
            others += bytes;
        }
    }
    link + others
}

fn render(markdown: &str) -> String {
    let options = Options::ENABLE_TABLES | Options::ENABLE_STRIKETHROUGH;
    let mut html = String::new();
    pulldown_cmark::html::push_html(&mut html, Parser::new_ext(markdown, options));
    // The content security policy forbids inline styles.
    ["<th", "<td"].iter().fold(html, |html, cell| {
        html.replace(
            &format!("{cell} style=\"text-align: "),
            &format!("{cell} align=\""),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to_safe_html(text: &str, is_html: bool) -> Result<String, String> {
        super::to_safe_html(text, is_html, |_| Ok::<_, ()>(())).unwrap()
    }

    #[test]
    fn scripts_styles_and_resources_are_removed() {
        let html = r#"<p id="a" style="top: 0" onclick="f()">b<script>f()</script></p><img src="x" alt="c"><a href="javascript:f()">d</a>"#;
        for is_html in [true, false] {
            assert_eq!(
                to_safe_html(html, is_html).unwrap(),
                r#"<p>b</p><img alt="c"><a>d</a>"#
            );
        }
    }

    #[test]
    fn table_cells_keep_their_alignment() {
        let html = to_safe_html("| a |\n|--:|\n| 1 |", false).unwrap();
        assert!(html.contains(r#"<td align="right">1</td>"#), "{html}");
    }

    #[test]
    fn tags_that_every_paragraph_would_reopen_are_rejected() {
        let many = String::from_iter((0..1500).map(|n| format!("<b alt={n}>")));
        let long = format!("<a title = '{}'>", ">".repeat(100_000));
        for open in [many, long] {
            let error = to_safe_html(&format!("<p>{open}{}", "<p>x".repeat(1500)), true);
            assert!(error.unwrap_err().contains("formatting tags"));
        }
        let links = (0..1500).map(|n| format!("- **[`host`](https://h{n}.example/)**\n"));
        assert!(to_safe_html(&String::from_iter(links), false).is_ok());
    }

    #[test]
    fn every_page_of_the_manual_is_within_the_limits_but_deep_nesting_is_not() {
        for (page, text) in crate::MANUAL {
            assert!(to_safe_html(text, false).is_ok(), "{page}");
        }
        assert!(to_safe_html(&">".repeat(MAX_TAGS), false).is_err());
    }
}
