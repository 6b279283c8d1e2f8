//! Tests of regular expressions: accepted and rejected patterns, matching, and agreement of the
//! fast paths with the regex engine.

use proptest::prelude::*;

use super::{Regex, is_letter, is_printable};

/// Asserts that `pattern` matches all of `matching` and none of `others`, with both constructors.
fn assert_regex_matches_only(pattern: &str, matching: &[&str], others: &[&str]) {
    let fast =
        Regex::compile_without_captures(pattern).unwrap_or_else(|e| panic!("{pattern}: {e}"));
    let full = Regex::compile_anchored(pattern).unwrap();
    for (texts, expected) in [(matching, true), (others, false)] {
        for text in texts {
            assert_eq!(fast.is_match(text), expected, "{pattern} on {text:?}");
            assert_eq!(full.is_match(text), expected, "{pattern} on {text:?}");
            assert_eq!(
                full.captures(text).is_some(),
                expected,
                "{pattern} on {text:?}"
            );
        }
    }
}

#[test]
fn patterns_are_anchored_and_dots_match_newlines() {
    assert_regex_matches_only("a.c", &["abc", "a\nc", "aéc"], &["xabc", "abcx", "ac"]);
    assert_regex_matches_only("a|bc", &["a", "bc"], &["ac", "abc", ""]);
    assert_regex_matches_only("", &[""], &["a"]);
    assert_regex_matches_only("(?-s:a.c)", &["abc"], &["a\nc"]);
    assert_regex_matches_only("^a$|\\Ab\\z", &["a", "b"], &["ab"]);
    assert_regex_matches_only("a$b|x", &["x"], &["ab", "a"]);
    assert_regex_matches_only("(?m:a$\n^b)", &["a\nb"], &["ab"]);
}

#[test]
fn regex_syntax_is_interpreted_as_in_go() {
    assert_regex_matches_only(r"\Qa.b\E+", &["a.b", "a.bbb"], &["axb", "a.ba.b"]);
    assert_regex_matches_only("{", &["{"], &[""]);
    assert_regex_matches_only("a{2", &["a{2"], &["aa"]);
    assert_regex_matches_only("a{,5}", &["a{,5}"], &["a"]);
    assert_regex_matches_only("[[]a[^]b]]", &["[ac]"], &["[a]]"]);
    assert_regex_matches_only(r"\07\101\x{e9}\x41", &["\u{7}AéA"], &[]);
    assert_regex_matches_only(r"\p{^L}\pN\P{Greek}", &["1²a"], &["a1a", "11Ω"]);
    assert_regex_matches_only(r"\d\w\s", &["1a "], &["١a ", "1é ", "1a\u{a0}", "1a\u{b}"]);
    assert_regex_matches_only(r"é\b", &[], &["é"]);
    assert_regex_matches_only(r"a\b-\Bb?", &["a-"], &["a-b"]);
    assert_regex_matches_only("[a&&b]+", &["a&b"], &["c"]);
    assert_regex_matches_only("[~~]", &["~"], &[]);
    assert_regex_matches_only("[[:alpha:][:^ascii:]_]+", &["aé_"], &["1"]);
    assert_regex_matches_only("(?i)k[k]", &["kK", "\u{212a}K", "K\u{212a}"], &["k"]);
    assert_regex_matches_only(r"(?i)\W", &["é"], &["k", "\u{212a}", "ſ"]);
    assert_regex_matches_only("(?i)ǅ[^ǆ]", &["ǄA"], &["ǆǄ"]);
    assert_regex_matches_only("(?U)(a+)(a*)", &["aa"], &[""]);
    assert_regex_matches_only(r"\x{d800}|a", &["a"], &["\u{fffd}"]);
    assert_regex_matches_only("(?P<1x>a)(?<y>b)(?P<y>c)", &["abc"], &[]);
    assert_regex_matches_only("(?:a|b(?i)c)C", &["aC", "bcC", "bCC"], &["ac"]);
}

#[test]
fn regex_error_messages_match_go() {
    for (pattern, message) in [
        ("[a-z", "missing closing ]: `[a-z`"),
        ("(a", "missing closing ): `(a`"),
        ("a)", "unexpected ): `a)`"),
        ("*a", "missing argument to repetition operator: `*`"),
        ("a|+", "missing argument to repetition operator: `+`"),
        ("x**", "invalid nested repetition operator: `**`"),
        ("x{2}{3}?", "invalid nested repetition operator: `{2}{3}?`"),
        (r"\d{1001}", "invalid repeat count: `{1001}`"),
        ("a{2,1}", "invalid repeat count: `{2,1}`"),
        ("(a{10}){101}", "invalid repeat count: `{101}`"),
        (r"\u0041", r"invalid escape sequence: `\u`"),
        (r"\8", r"invalid escape sequence: `\8`"),
        (r"\C", r"invalid escape sequence: `\C`"),
        ("a\\", "trailing backslash at end of expression: ``"),
        ("(?x)a", "invalid or unsupported Perl syntax: `(?x`"),
        ("(?=a)", "invalid or unsupported Perl syntax: `(?=`"),
        ("(?P<a-b>c)", "invalid named capture: `(?P<a-b>`"),
        ("[a--c]", "invalid character class range: `a--`"),
        ("[b-a]", "invalid character class range: `b-a`"),
        ("[[:foo:]]", "invalid character class range: `[:foo:]`"),
        (r"\p{Foo}", r"invalid character class range: `\p{Foo}`"),
        (
            r"\p{Alphabetic}",
            r"invalid character class range: `\p{Alphabetic}`",
        ),
    ] {
        let expected = format!("error parsing regexp: {message}");
        assert_eq!(
            Regex::compile_without_captures(pattern).unwrap_err().0,
            expected,
            "{pattern}"
        );
    }
}

#[test]
fn regex_size_and_nesting_depth_are_limited() {
    for pattern in [
        "(".repeat(100_000),
        r"(?i)\pL".repeat(1000),
        "(?i)[a-z]".repeat(300),
        "((a{100}){10}b?){1000}".to_owned(),
    ] {
        assert!(Regex::compile_without_captures(&pattern).is_err());
    }

    let nested = format!("{}a{}", "(".repeat(250), ")".repeat(250));
    assert_regex_matches_only(&nested, &["a"], &["b"]);
    assert!(
        Regex::compile_without_captures(&format!("({nested})"))
            .unwrap_err()
            .0
            .starts_with("error parsing regexp: expression nests")
    );

    let compiled = Regex::compile_without_captures(&"[a-z]{900}".repeat(100));
    assert!(compiled.is_ok() || compiled.unwrap_err().0.contains("expression too large"));
}

#[test]
fn regex_matching_a_finite_set_of_literals_is_detected() {
    let set = |pattern: &str| {
        Regex::compile_without_captures(pattern)
            .unwrap()
            .matching_literal_set()
            .map(|s| s.join(" "))
    };
    for (pattern, expected) in [
        ("a", Some("a")),
        ("b|a|b", Some("a b")),
        (
            "(?:api|web)-[12](?:0|)",
            Some("api-1 api-10 api-2 api-20 web-1 web-10 web-2 web-20"),
        ),
        ("^(foo|bar)$", Some("bar foo")),
        (
            r"10\.0\.0\.1:9090|localhost",
            Some("10.0.0.1:9090 localhost"),
        ),
        ("colou?r", Some("color colour")),
        ("a.*", None),
        ("a+", None),
        ("(?i)a", None),
        ("[^a]", None),
        ("[a-c][a-z][a-z][a-z]", None),
        ("a\\b", None),
    ] {
        assert_eq!(set(pattern).as_deref(), expected, "{pattern}");
    }

    let large: Vec<String> = (0..20_000).map(|i| format!("instance-{i}:9100")).collect();
    let regex = Regex::compile_without_captures(&large.join("|")).unwrap();
    assert_eq!(regex.matching_literal_set().unwrap().len(), 20_000);
    assert!(regex.is_match("instance-777:9100") && !regex.is_match("instance-x:9100"));
    assert_eq!(regex.literal_prefix(), "instance-");
}

#[test]
fn prefix_suffix_and_substring_regexes_match_correctly() {
    assert_regex_matches_only("foo.*", &["foo", "foobar", "foo\n"], &["fo", "xfoo"]);
    assert_regex_matches_only(".*foo", &["foo", "xfoo"], &["foox"]);
    assert_regex_matches_only(".+foo.+", &["xfoox", "éfooé"], &["foo", "xfoo", "foox"]);
    assert_regex_matches_only("a.*b.*c", &["abc", "a-b-b-c"], &["acb", "ab", "bc"]);
    assert_regex_matches_only("aa.*aa", &["aaaa"], &["aaa", "aa"]);
    assert_regex_matches_only(".*", &["", "a", "\n"], &[]);
    assert_regex_matches_only(".+", &["a", "\n"], &[""]);
    assert_regex_matches_only(".*..*", &["é"], &[""]);
    assert_regex_matches_only("a.+.+b", &["aéxb"], &["axb"]);
    assert_regex_matches_only("5..", &["500", "5éé"], &["50", "5000", "400"]);
    assert_regex_matches_only(
        "a.c.*e.g.*.i",
        &["abcdefg-i", "abcefgefghi"],
        &["abcdefi", "abcefg", "acefghi"],
    );
    assert_regex_matches_only(".*a.c.*", &["xxabcx", "aéc"], &["ac", "abd"]);
    assert_regex_matches_only("[^/]+/.*x[^é]*", &["é/x", "a/éx1"], &["/x", "a/xé"]);

    for (pattern, prefix) in [
        ("foo.*", "foo"),
        ("foo(bar|baz).*", "fooba"),
        ("foo[0-9]+", "foo"),
        ("(?:foo)+x", "foo"),
        ("^foo\\d", "foo"),
        ("foo|fox.*", "fo"),
        ("(?i)foo.*", ""),
        (".*foo", ""),
    ] {
        assert_eq!(
            Regex::compile_without_captures(pattern)
                .unwrap()
                .literal_prefix(),
            prefix,
            "{pattern}"
        );
    }

    assert!(
        Regex::compile_without_captures(".*")
            .unwrap()
            .matches_any_string()
    );
    assert!(
        !Regex::compile_without_captures(".+")
            .unwrap()
            .matches_any_string()
    );
}

#[test]
fn capture_groups_are_returned_by_name_and_number() {
    let regex = Regex::compile_anchored("(?P<a>x+)(?:y)(z)?").unwrap();
    let captures = regex.captures("xxy").unwrap();
    assert_eq!(captures.name("a").unwrap().as_str(), "xx");
    assert!(captures.get(2).is_none());
    assert_eq!(
        Regex::compile_anchored("(a|b)(.*)")
            .unwrap()
            .captures("bcd")
            .unwrap()[2],
        *"cd"
    );
}

#[test]
fn printable_characters_and_letters_are_classified_as_in_go() {
    assert!(is_printable('é') && is_printable('\u{308}') && is_printable('\u{fffd}'));
    assert!(!is_printable('\u{a0}') && !is_printable('\u{200b}') && !is_printable('\n'));
    assert!(is_letter('温') && is_letter('ß') && !is_letter('\u{308}') && !is_letter('1'));
}

#[test]
fn unanchored_regex_search_behaves_as_in_go() {
    let find = |pattern: &str, text: &str| {
        let regex = Regex::compile_unanchored(pattern).unwrap_or_else(|e| panic!("{pattern}: {e}"));
        regex.find(text).map(|found| found.as_str().to_owned())
    };

    for (pattern, text, want) in [
        ("b+", "abbc", Some("bb")),
        ("a.c", "a\nc", None),
        ("(?s)a.c", "a\nc", Some("a\nc")),
        ("\\d", "٣4", Some("4")),
        ("^b", "ab", None),
        ("a|b", "xb", Some("b")),
    ] {
        assert_eq!(
            find(pattern, text).as_deref(),
            want,
            "{pattern} in {text:?}"
        );
    }

    assert_eq!(
        Regex::compile_unanchored("(a)(b)")
            .unwrap()
            .replace_all("xab", "$2$1"),
        "xba"
    );
    assert!(Regex::compile_unanchored("a)(b").is_err());
}

/// Generates patterns from fragments of regex syntax.
fn arbitrary_regex_pattern() -> impl Strategy<Value = String> {
    let pieces = &[
        "a", "b", "ab", ".", ".*", ".+", "|", "(", ")", "(?:", "[ab]", "[^a]", "a?", "b*", "^",
        "$", "\\b", "(?i)", "é", "x{2}",
    ][..];
    proptest::collection::vec(proptest::sample::select(pieces), 0..8)
        .prop_map(|pieces| pieces.concat())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn optimized_regex_matching_agrees_with_the_regex_crate(pattern in arbitrary_regex_pattern(), texts in proptest::collection::vec("[abAxé\n]{0,6}", 4)) {
        let Ok(fast) = Regex::compile_without_captures(&pattern) else { return Ok(()) };
        // The generated patterns mean the same to the regex crate, except for word boundaries.
        let equivalent = pattern.replace("\\b", "(?-u:\\b)");
        let engine = regex::Regex::new(&format!("^(?s:{equivalent})$")).unwrap();
        for text in &texts {
            let expected = engine.is_match(text);
            prop_assert_eq!(fast.is_match(text), expected, "{} on {:?}", pattern, text);
            if expected {
                prop_assert!(text.starts_with(fast.literal_prefix()));
            }
            if let Some(set) = fast.matching_literal_set() {
                prop_assert_eq!(set.contains(text), expected);
            }
        }
    }

    #[test]
    fn arbitrary_regexes_match_the_same_with_and_without_captures(pattern in "[a-c.*+?|()\\[\\]{}^$\\\\dwspL0-2,:<>Pims=é-]{0,16}", text in ".{0,8}") {
        if let Ok(regex) = Regex::compile_anchored(&pattern) {
            prop_assert_eq!(regex.captures(&text).is_some(), regex.is_match(&text));
        }
    }
}
