//! Converts XML responses to JSON values, so that both formats are read alike. An element with
//! children becomes an object, an element with text becomes a string, and repeated children become
//! an array. An element with attributes becomes an object that has them as `@name`, and its text as
//! `$`. Namespaces, comments and declarations are skipped.

use quick_xml::Reader;
use quick_xml::escape::{partial_escape, unescape};
use quick_xml::events::{BytesStart, Event};
use serde_json::{Map, Value};

/// The maximum nesting depth of XML elements.
const MAX_DEPTH: usize = 64;

/// Parses an XML document, and returns the content of its root element as a JSON value.
pub fn parse_xml_to_json(text: &str) -> Result<Value, String> {
    let mut reader = Reader::from_str(text);
    reader.config_mut().expand_empty_elements = true;
    reader.config_mut().allow_dangling_amp = true;
    loop {
        match reader.read_event().map_err(invalid_xml_error)? {
            Event::Start(tag) => return parse_xml_element(&mut reader, &tag, 0),
            Event::Text(text) if text.trim_ascii().is_empty() => {}
            Event::Comment(_) | Event::Decl(_) | Event::PI(_) | Event::DocType(_) => {}
            _ => return Err(invalid_xml_error("no root element")),
        }
    }
}

/// Returns the XML elements at the JSON pointer `path` of a parsed document. An element that occurs
/// once is returned as a slice of length one.
pub fn xml_elements_at_path<'a>(value: &'a Value, path: &str) -> &'a [Value] {
    match value.pointer(path) {
        Some(Value::Array(items)) => items,
        Some(Value::String(text)) if text.is_empty() => &[],
        Some(single) => std::slice::from_ref(single),
        None => &[],
    }
}

fn invalid_xml_error(reason: impl std::fmt::Display) -> String {
    format!("invalid XML: {reason}")
}

/// Resolves XML entity and character references. Text with an unknown reference is returned
/// unchanged.
fn unescape_xml_text(text: &str) -> String {
    unescape(text).map_or_else(|_| text.to_owned(), Into::into)
}

/// Parses the content of the element that starts with `tag`.
fn parse_xml_element(
    reader: &mut Reader<&[u8]>,
    tag: &BytesStart<'_>,
    depth: usize,
) -> Result<Value, String> {
    if depth > MAX_DEPTH {
        return Err(invalid_xml_error("elements are nested too deeply"));
    }

    let mut text = String::new();
    let mut children = Map::new();
    for attribute in tag.attributes().with_checks(false) {
        let attribute = attribute.map_err(invalid_xml_error)?;
        if attribute.key.as_namespace_binding().is_none() {
            children.insert(
                format!("@{}", attribute.key.0),
                unescape_xml_text(&attribute.value).into(),
            );
        }
    }

    loop {
        match reader.read_event().map_err(invalid_xml_error)? {
            Event::Start(tag) => {
                let child = parse_xml_element(reader, &tag, depth + 1)?;
                match children.get_mut(tag.name().0) {
                    None => drop(children.insert(tag.name().0.to_owned(), child)),
                    Some(Value::Array(items)) => items.push(child),
                    Some(first) => *first = Value::Array(vec![first.take(), child]),
                }
            }
            Event::Text(part) => text.push_str(&part),
            Event::CData(part) => text.push_str(&part),
            Event::GeneralRef(name) => text.push_str(&unescape_xml_text(&format!("&{};", &*name))),
            Event::End(_) if children.is_empty() => return Ok(text.trim().into()),
            Event::End(_) => {
                if !text.trim().is_empty() {
                    children.insert("$".into(), text.trim().into());
                }
                return Ok(Value::Object(children));
            }
            Event::Eof => return Err(invalid_xml_error("an element is not closed")),
            _ => {}
        }
    }
}

/// Escapes `text` for use as the content of an XML element.
pub fn escape_xml_text(text: &str) -> String {
    partial_escape(text).into_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn xml_elements_become_json_objects_arrays_and_strings() {
        let text = "<?xml version=\"1.0\"?>\n<!-- x -->\n<a xmlns=\"u\">\n <b>1 &lt; 2 &#38; &#x41; &x;</b><c/>\
                    <d><item>1</item><item k='v>'><e>2</e></item></d><f><![CDATA[<g>]]></f><h on=\"true\">80</h><i a=\"1\"/></a>";
        let want = json!({"b": "1 < 2 & A &x;", "c": "", "d": {"item": ["1", {"@k": "v>", "e": "2"}]}, "f": "<g>",
            "h": {"@on": "true", "$": "80"}, "i": {"@a": "1"}});
        let got = parse_xml_to_json(text).unwrap();
        assert_eq!(got, want);
        assert_eq!(xml_elements_at_path(&got, "/d/item").len(), 2);
        assert_eq!(xml_elements_at_path(&got, "/b").len(), 1);
        assert!(
            xml_elements_at_path(&got, "/c").is_empty()
                && xml_elements_at_path(&got, "/z").is_empty()
        );
    }

    #[test]
    fn malformed_xml_documents_are_rejected() {
        for bad in [
            "",
            "x",
            "{}",
            "<a>",
            "<a",
            "<a><b></a>",
            "</a>",
            "<!-- ",
            &"<a>".repeat(100_000),
        ] {
            assert!(
                parse_xml_to_json(bad).is_err(),
                "{}",
                &bad[..bad.len().min(20)]
            );
        }
    }
}
