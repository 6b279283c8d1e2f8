//! XML of services → the shape that JSON has, so that both are read alike: an element with children is an object, one with
//! a text is a text, repeated children are a list. An element with attributes is an object that has them as `@name`, and its
//! text as `$`. Namespaces, comments and declarations are passed over.

use serde_json::{Map, Value};

/// Elements within elements at most.
const MAX_DEPTH: usize = 64;

/// What the document's one element holds.
pub fn parse(text: &str) -> Result<Value, String> {
    let mut reader = Reader { text, at: 0 };
    loop {
        match reader.next()? {
            Part::Open(tag) => return reader.content(tag, 0),
            Part::Empty(_) => return Ok(Value::String(String::new())),
            Part::Text(text) if text.trim().is_empty() => {}
            Part::Text(_) | Part::Close | Part::End => return Err("this is no XML".into()),
        }
    }
}

/// The elements at `path`: one that is not repeated is a list of one.
pub fn items<'a>(value: &'a Value, path: &str) -> &'a [Value] {
    match value.pointer(path) {
        Some(Value::Array(items)) => items,
        Some(Value::String(text)) if text.is_empty() => &[],
        Some(one) => std::slice::from_ref(one),
        None => &[],
    }
}

enum Part<'a> {
    Open(&'a str),
    Empty(&'a str),
    Close,
    Text(String),
    End,
}

struct Reader<'a> {
    text: &'a str,
    at: usize,
}

impl<'a> Reader<'a> {
    /// What stands before `end`, which is passed too.
    fn until(&mut self, end: &str) -> Result<&'a str, String> {
        let rest = &self.text[self.at..];
        let len = rest.find(end).ok_or("an element does not end")?;
        self.at += len + end.len();
        Ok(&rest[..len])
    }

    fn next(&mut self) -> Result<Part<'a>, String> {
        loop {
            let rest = &self.text[self.at..];
            if rest.is_empty() {
                return Ok(Part::End);
            }
            if !rest.starts_with('<') {
                let len = rest.find('<').unwrap_or(rest.len());
                self.at += len;
                return Ok(Part::Text(unescaped(&rest[..len])));
            }
            if rest.starts_with("<!--") {
                self.until("-->")?;
            } else if rest.starts_with("<![CDATA[") {
                self.at += "<![CDATA[".len();
                return Ok(Part::Text(self.until("]]>")?.to_owned()));
            } else if rest.starts_with("<?") || rest.starts_with("<!") {
                self.until(">")?;
            } else {
                let mut quote = None;
                let end = rest.char_indices().find(|(_, c)| {
                    match quote {
                        Some(open) if open == *c => quote = None,
                        None if ['"', '\''].contains(c) => quote = Some(*c),
                        _ => {}
                    }
                    quote.is_none() && *c == '>'
                });
                let (end, _) = end.ok_or("an element does not end")?;
                self.at += end + 1;
                let tag = &rest[1..end];
                return Ok(match (tag.starts_with('/'), tag.strip_suffix('/')) {
                    (true, _) => Part::Close,
                    (false, Some(empty)) => Part::Empty(empty),
                    (false, None) => Part::Open(tag),
                });
            }
        }
    }

    /// What an element holds that begins with `tag`.
    fn content(&mut self, tag: &str, depth: usize) -> Result<Value, String> {
        if depth > MAX_DEPTH {
            return Err("elements are nested too deeply".into());
        }
        let (mut text, mut children) = (String::new(), attributes(tag));
        let is_plain = children.is_empty();
        loop {
            let (tag, child) = match self.next()? {
                Part::Open(tag) => (tag, self.content(tag, depth + 1)?),
                Part::Empty(tag) => {
                    let own = attributes(tag);
                    (tag, if own.is_empty() { Value::String(String::new()) } else { Value::Object(own) })
                }
                Part::Text(part) => {
                    text.push_str(&part);
                    continue;
                }
                Part::Close if is_plain && children.is_empty() => {
                    return Ok(Value::String(text.trim().to_owned()));
                }
                Part::Close => {
                    if !text.trim().is_empty() {
                        children.insert("$".into(), Value::String(text.trim().to_owned()));
                    }
                    return Ok(Value::Object(children));
                }
                Part::End => return Err("an element does not end".into()),
            };
            let name = tag.split_whitespace().next().unwrap_or_default();
            match children.get_mut(name) {
                None => {
                    children.insert(name.to_owned(), child);
                }
                Some(Value::Array(items)) => items.push(child),
                Some(first) => *first = Value::Array(vec![first.take(), child]),
            }
        }
    }
}

/// The attributes of a tag, but not those that name namespaces.
fn attributes(tag: &str) -> Map<String, Value> {
    let mut found = Map::new();
    let mut rest = tag.split_once(char::is_whitespace).map_or("", |(_, rest)| rest.trim_start());
    while let Some((name, after)) = rest.split_once('=') {
        let after = after.trim_start();
        let Some(quote) = after.chars().next().filter(|c| ['"', '\''].contains(c)) else { break };
        let Some((value, after)) = after[1..].split_once(quote) else { break };
        if !name.starts_with("xmlns") {
            found.insert(format!("@{}", name.trim()), Value::String(unescaped(value)));
        }
        rest = after.trim_start();
    }
    found
}

fn unescaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('&') {
        out.push_str(&rest[..at]);
        rest = &rest[at..];
        let end = rest.find(';').unwrap_or(0);
        let c = match &rest[..end] {
            "&lt" => Some('<'),
            "&gt" => Some('>'),
            "&amp" => Some('&'),
            "&quot" => Some('"'),
            "&apos" => Some('\''),
            code => {
                let hex = code.strip_prefix("&#x").map(|hex| u32::from_str_radix(hex, 16));
                let code = hex.or_else(|| code.strip_prefix("&#").map(str::parse));
                code.and_then(Result::ok).and_then(char::from_u32)
            }
        };
        // What is no entity stays as it is.
        out.push(c.unwrap_or('&'));
        rest = if c.is_some() { &rest[end + 1..] } else { &rest[1..] };
    }
    out.push_str(rest);
    out
}

/// `text` as the content of an element.
pub fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn elements_become_objects_lists_and_texts() {
        let text = "<?xml version=\"1.0\"?>\n<!-- x -->\n<a xmlns=\"u\">\n <b>1 &lt; 2 &#38; &#x41; &x;</b><c/>\
                    <d><item>1</item><item k='v>'><e>2</e></item></d><f><![CDATA[<g>]]></f><h on=\"true\">80</h><i a=\"1\"/></a>";
        let want = json!({"b": "1 < 2 & A &x;", "c": "", "d": {"item": ["1", {"@k": "v>", "e": "2"}]}, "f": "<g>",
            "h": {"@on": "true", "$": "80"}, "i": {"@a": "1"}});
        let got = parse(text).unwrap();
        assert_eq!(got, want);
        assert_eq!(items(&got, "/d/item").len(), 2);
        assert_eq!(items(&got, "/b").len(), 1);
        assert!(items(&got, "/c").is_empty() && items(&got, "/z").is_empty());
    }

    #[test]
    fn what_is_no_document_is_refused() {
        for bad in ["", "x", "{}", "<a>", "<a", "<a><b></a>", "</a>", "<!-- ", &"<a>".repeat(100_000)] {
            assert!(parse(bad).is_err(), "{}", &bad[..bad.len().min(20)]);
        }
    }
}
