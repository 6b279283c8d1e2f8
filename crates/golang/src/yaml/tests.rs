//! Tests of the YAML reader: values, error messages and positions.

use super::*;

fn yaml_to_json(text: &str, version: Version) -> String {
    crate::encode_go_value_as_json(
        &parse_as_go_yaml_version(text, version)
            .unwrap_or_else(|error| panic!("{text:?}: {error}"))
            .to_value(),
    )
    .unwrap()
}

fn yaml_parse_error_text(text: &str) -> String {
    let YamlError {
        line,
        column,
        message,
    } = parse_yaml_document(text).unwrap_err();
    format!("{line}:{column}: {message}")
}

#[test]
fn yaml_scalars_keep_their_source_text_and_position() {
    let node = parse_yaml_document("a: 1.10\nb:\n  - yes\n  - 'x'\n  - ~\nc: {d: 0x10}\n").unwrap();
    let Kind::Map(pairs) = &node.kind else {
        panic!("{node:?}")
    };
    assert_eq!(
        (pairs[0].1.scalar_text(), pairs[0].1.line, pairs[0].1.column),
        (Some("1.10"), 1, 4)
    );

    let Kind::List(items) = &pairs[1].1.kind else {
        panic!("{node:?}")
    };
    assert_eq!(
        items.iter().map(Node::scalar_text).collect::<Vec<_>>(),
        [Some("yes"), Some("x"), Some("")]
    );
    assert_eq!((items[1].line, items[1].column), (4, 5));

    assert_eq!(
        crate::encode_go_value_as_json(&node.to_value()).unwrap(),
        r#"{"a":1.1,"b":[true,"x",null],"c":{"d":16}}"#
    );
    assert_eq!(parse_yaml_document("").unwrap().kind, Kind::Null);
}

#[test]
fn yaml_parser_accepts_the_same_syntax_as_go_yaml() {
    for (text, expected) in [
        ("a:\n  b: 'x\n  y\n\nz'\n", r#"{"a":{"b":"x y\nz"}}"#),
        (
            "a: \"x\n\ty \\\n  z\"#c\nb: 'c'#d",
            r#"{"a":"x y z","b":"c"}"#,
        ),
        (r#""it\'s \x41\u00e9\e""#, r#""it's Aé\u001b""#),
        (
            "{a: -, b: c:d, e, \"f\":1, ? g : h}",
            r#"{"a":"-","b":"c:d","e":null,"f":1,"g":"h"}"#,
        ),
        (
            "a: [\nb,\tc: d,\n]#e\nf:\tg\t# h",
            r#"{"a":["b",{"c":"d"}],"f":"g"}"#,
        ),
        ("a: b\n \tc\nd: e#f", r#"{"a":"b c","d":"e#f"}"#),
        (
            "a: |#c\n x\n\n  y\nb: >-\n x\n y\n\n  z\nc: |2+\n   x\n\n",
            r#"{"a":"x\n\n y\n","b":"x y\n\n z","c":" x\n\n"}"#,
        ),
        ("a:\n|\n x\n", r#"{"a":"x\n"}"#),
        (
            "\u{feff}a: b\r\nc: d\re: f\u{85}g: h",
            r#"{"a":"b","c":"d","e":"f","g":"h"}"#,
        ),
        (
            "%YAML 1.1\n%TAG !e! tag:yaml.org,2002:\n--- !x\n- !e!str 1\n- !!int '2'\n- !!binary aGk=\n- !y z",
            r#"["1",2,"hi","z"]"#,
        ),
        (
            "[1_0_, 0o17, 017, 08, 0b11, +.5, 1e3, 12e4567, 1:30, 2001-01-01, inf]",
            r#"[10,15,15,8,3,0.5,1000,"12e4567","1:30","2001-01-01","inf"]"#,
        ),
        (
            "[N, Off, tRUE, NULL, nULL, 'null']",
            r#"[false,false,"tRUE",null,"nULL","null"]"#,
        ),
        (
            "- &a x\n- &a z\n- *a\n- {*a: 1}",
            r#"["x","z","z",{"z":1}]"#,
        ),
        ("a: 1\n---\nb: [\n", r#"{"a":1}"#),
        ("{\"a\": 1}}", r#"{"a":1}"#),
    ] {
        assert_eq!(yaml_to_json(text, Version::V2), expected, "{text:?}");
    }
}

#[test]
fn yaml_parser_accepts_json_escapes_and_tabs_on_empty_lines() {
    assert_eq!(
        yaml_to_json(r#"["\/\ud83d\ude00"]"#, Version::V2),
        r#"["/😀"]"#
    );
    assert_eq!(
        yaml_to_json("# a\n\t# b\nc: d\n\t\ne: f", Version::V3),
        r#"{"c":"d","e":"f"}"#
    );
    let node = parse_yaml_document("{y: \"a\\N b\", n: [~, 1]}").unwrap();
    assert_eq!(node.to_flow_yaml(), r#"{"y": "a\u0085 b", "n": [~, "1"]}"#);
}

#[test]
fn merge_key_precedence_depends_on_go_yaml_version() {
    let merged = |mapping: &str, version| {
        let text =
            format!("[&a {{k: 1, params: {{x: 1}}, labels: {{x: 1}}}}, &b {{k: 2}}, {mapping}]");
        let Kind::List(items) = parse_as_go_yaml_version(&text, version).unwrap().kind else {
            panic!("{text}")
        };
        crate::encode_go_value_as_json(&items[2].to_value()).unwrap()
    };

    assert_eq!(merged("{k: 3, <<: *b}", Version::V2), r#"{"k":2}"#);
    assert_eq!(merged("{k: 3, <<: *b}", Version::V3), r#"{"k":3}"#);
    assert_eq!(merged("{<<: *b, k: null}", Version::V2), r#"{"k":null}"#);
    assert_eq!(merged("{'<<': 1}", Version::V2), r#"{"\u003c\u003c":1}"#);

    let overriding = "{<<: [*b, *a], params: {z: 2}, labels: {z: 2}}";
    assert_eq!(
        merged(overriding, Version::V2),
        r#"{"k":2,"labels":{"z":2},"params":{"x":1,"z":2}}"#
    );
    assert_eq!(
        merged(overriding, Version::V3),
        r#"{"k":2,"labels":{"z":2},"params":{"z":2}}"#
    );
}

#[test]
fn yaml_errors_report_position_without_leaking_values() {
    for (text, expected) in [
        ("a: 1\na: 2", "2:1: duplicate mapping key: a"),
        ("a: [1,\n {b: [2]\n", "2:2: unclosed bracket '{'"),
        ("a: [1}", "1:6: did not find expected ',' or ']'"),
        ("a: 'secret\n\n", "1:4: found unexpected end of stream"),
        ("a: *secret", "1:4: unknown anchor referenced"),
        (
            "a: !!int secret",
            "1:4: cannot decode the value as a number",
        ),
        (
            "a: b: c",
            "1:5: mapping values are not allowed in this context",
        ),
        ("a: 1\nb\nc: 2", "2:1: could not find expected ':'"),
        ("a:\n\tb: 1", "2:2: tabs disallowed in indentation"),
        ("a:\n  - b\n c: 1", "3:2: did not find expected key"),
        ("a: \"\\d\"", "1:6: found unknown escape character"),
        ("a: 1\né: \0", "2:4: control characters are not allowed"),
        ("&a [*a]", "1:5: anchor value contains itself"),
        (
            "<<: 1",
            "1:5: map merge requires map or sequence of maps as the value",
        ),
        ("a: {{ b }}", "1:5: invalid map key: expected a scalar"),
    ] {
        assert_eq!(yaml_parse_error_text(text), expected, "{text:?}");
    }
}

#[test]
fn yaml_nesting_depth_and_alias_expansion_are_limited() {
    for open in ["[", "{a: ", "- ", "? ", "[a: "] {
        assert!(
            yaml_parse_error_text(&open.repeat(100_000)).contains("exceeded max depth"),
            "{open}"
        );
    }
    assert!(parse_yaml_document(&format!("{}x", "- ".repeat(MAX_DEPTH))).is_ok());

    let chain = |count: usize, item: &str| -> String {
        let line = |n: usize| format!("- &a{} {}\n", n + 1, item.replace('@', &format!("*a{n}")));
        format!("- &a0 {{}}\n{}", (0..count).map(line).collect::<String>())
    };
    assert!(yaml_parse_error_text(&chain(200, "[@]")).contains("exceeded max depth"));
    assert!(yaml_parse_error_text(&chain(200, "{<<: @}")).contains("exceeded max depth"));
    assert!(yaml_parse_error_text(&chain(40, "[@, @]")).contains("excessive aliasing"));

    let long = format!("- &a {}\n{}", "x".repeat(100_000), "- *a\n".repeat(1_000));
    assert!(yaml_parse_error_text(&long).contains("excessive aliasing"));
}

#[test]
fn large_yaml_files_with_many_comments_and_aliases_load() {
    let comments = "  # - alert: Old\n".repeat(5_000);
    let rules = "  - {expr: up, labels: *l}\n".repeat(25_000);
    let node = parse_yaml_document(&format!(
        "rules:\n{comments}  - {{labels: &l {{commit: 12e4567, x: .inf}}}}\n{rules}"
    ))
    .unwrap();

    let Some(Kind::List(items)) = node.get("rules").map(|rules| &rules.kind) else {
        panic!("{node:?}")
    };
    let labels = items[25_000].get("labels").unwrap();
    assert_eq!(
        ["commit", "x"].map(|name| labels.get(name).and_then(Node::scalar_text)),
        [Some("12e4567"), Some(".inf")]
    );
}

#[test]
fn extracting_the_first_yaml_document_reports_the_line_of_trailing_content() {
    for (text, first, next) in [
        ("a: 1\n", "a: 1\n", None),
        (
            "# x\n%YAML 1.1\n---\na: 1\n---\n",
            "# x\n%YAML 1.1\n---\na: 1\n",
            None,
        ),
        ("---\na: 1\n...\n", "---\na: 1\n", None),
        ("a: 1\n---\n# x\nb: 2\n", "a: 1\n", Some(4)),
        ("--- {a: 1}\n--- {b: 2}\n", "--- {a: 1}\n", Some(2)),
        ("a: ---x\n---x: 1\n", "a: ---x\n---x: 1\n", None),
        ("  a: 1\nb: 2\n", "  a: 1\n", Some(2)),
        ("a: 1\n---\n\n@", "a: 1\n", Some(4)),
    ] {
        assert_eq!(first_yaml_document_text(text), (first, next), "{text:?}");
    }
}
