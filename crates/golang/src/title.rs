//! Title casing of English text, like `cases.Title` in `golang.org/x/text`.

/// Capitalizes the first letter of each word. With `lower`, the other letters are lowercased;
/// otherwise they are unchanged.
pub fn to_title_case(text: &str, lower: bool) -> String {
    let mut out = String::with_capacity(text.len());
    let mut in_word = false;
    for c in text.chars() {
        if c.is_alphabetic() {
            let mut upper = c.to_uppercase();
            match (in_word, lower) {
                (false, _) => {
                    out.extend(upper.next());
                    out.extend(upper.flat_map(char::to_lowercase));
                }
                (true, true) => out.extend(c.to_lowercase()),
                (true, false) => out.push(c),
            }
            in_word = true;
            continue;
        }

        out.push(c);
        // Digits and the listed punctuation continue a word, but do not begin one.
        in_word &= c.is_numeric() || matches!(c, '_' | '.' | ':' | '\'' | '\u{2019}');
    }
    out
}

#[cfg(test)]
mod tests {
    use super::to_title_case;

    #[test]
    fn title_case_word_boundaries_match_go() {
        // The expected values come from golang.org/x/text 0.30.
        for (text, kept, lowered) in [
            ("hello wORLD", "Hello WORLD", "Hello World"),
            (
                "1st foo_bar baz-qux",
                "1St Foo_bar Baz-Qux",
                "1St Foo_bar Baz-Qux",
            ),
            (
                "don't o’neil a.b a:b a,b 3.x",
                "Don't O’neil A.b A:b A,B 3.X",
                "Don't O’neil A.b A:b A,B 3.X",
            ),
            (
                "'quoted' _x a__b ß éa",
                "'Quoted' _X A__b Ss Éa",
                "'Quoted' _X A__b Ss Éa",
            ),
            (
                "http://foo.bar/baz a'1b 1'b",
                "Http://Foo.bar/Baz A'1b 1'B",
                "Http://Foo.bar/Baz A'1b 1'B",
            ),
        ] {
            assert_eq!(
                (
                    to_title_case(text, false).as_str(),
                    to_title_case(text, true).as_str()
                ),
                (kept, lowered)
            );
        }
    }
}
