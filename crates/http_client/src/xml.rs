//! XML of services → the shape that JSON has, so that both are read alike: an element with children is an object, one with
//! a text is a text, repeated children are a list. An element with attributes is an object that has them as `@name`, and its
//! text as `$`. Namespaces, comments and declarations are passed over.

use quick_xml::Reader;
use quick_xml::escape::{partial_escape, unescape};
use quick_xml::events::{BytesStart, Event};
use serde_json::{Map, Value};

/// Elements within elements at most.
const MAX_DEPTH: usize = 64;

/// What the document's one element holds.
pub fn parse(text: &str) -> Result<Value, String> {
    let mut reader = Reader::from_str(text);
    reader.config_mut().expand_empty_elements = true;
    reader.config_mut().allow_dangling_amp = true;
    loop {
        match reader.read_event().map_err(invalid)? {
            Event::Start(tag) => return content(&mut reader, &tag, 0),
            Event::Text(text) if text.trim_ascii().is_empty() => {}
            Event::Comment(_) | Event::Decl(_) | Event::PI(_) | Event::DocType(_) => {}
            _ => return Err(invalid("no root element")),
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

fn invalid(reason: impl std::fmt::Display) -> String {
    format!("invalid XML: {reason}")
}

/// Resolves references; text with an unknown one stays as it is.
fn unescaped(text: &str) -> String {
    unescape(text).map_or_else(|_| text.to_owned(), Into::into)
}

/// The content of the element that starts with `tag`.
fn content(reader: &mut Reader<&[u8]>, tag: &BytesStart<'_>, depth: usize) -> Result<Value, String> {
    if depth > MAX_DEPTH {
        return Err(invalid("elements are nested too deeply"));
    }
    let (mut text, mut children) = (String::new(), Map::new());
    for attribute in tag.attributes().with_checks(false) {
        let attribute = attribute.map_err(invalid)?;
        if attribute.key.as_namespace_binding().is_none() {
            children.insert(format!("@{}", attribute.key.0), unescaped(&attribute.value).into());
        }
    }
    loop {
        match reader.read_event().map_err(invalid)? {
            Event::Start(tag) => {
                let child = content(reader, &tag, depth + 1)?;
                match children.get_mut(tag.name().0) {
                    None => drop(children.insert(tag.name().0.to_owned(), child)),
                    Some(Value::Array(items)) => items.push(child),
                    Some(first) => *first = Value::Array(vec![first.take(), child]),
                }
            }
            Event::Text(part) => text.push_str(&part),
            Event::CData(part) => text.push_str(&part),
            Event::GeneralRef(name) => text.push_str(&unescaped(&format!("&{};", &*name))),
            Event::End(_) if children.is_empty() => return Ok(text.trim().into()),
            Event::End(_) => {
                if !text.trim().is_empty() {
                    children.insert("$".into(), text.trim().into());
                }
                return Ok(Value::Object(children));
            }
            Event::Eof => return Err(invalid("an element is not closed")),
            _ => {}
        }
    }
}

/// `text` as the content of an element.
pub fn escaped(text: &str) -> String {
    partial_escape(text).into_owned()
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
