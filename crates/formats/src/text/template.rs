//! Expositions that differ only in their values: the text between the values is compared as a whole, so no
//! name or label is parsed again while a target's series stay the same.

use std::hash::{BuildHasher as _, RandomState};

use xxhash_rust::xxh3::Xxh3;

use crate::parse_float;

/// An exposition without its values, in either of the two grammars.
#[derive(Clone, Debug)]
pub struct Template {
    /// Bytes before each value, since the one before it.
    before: Box<[u32]>,
    /// Bytes behind the last value.
    rest: u32,
    /// Of all that is no value, under a secret of this template: nobody outside can make two texts the same.
    hash: u128,
    seed: u64,
}

impl Template {
    /// The template of `body`, of which each sample's line ends before one of `ends`, ascending. These lines must have neither
    /// timestamps nor exemplars; `None` where one does not end with its value.
    pub fn new(body: &[u8], ends: &[u32]) -> Option<Self> {
        let seed = RandomState::new().hash_one(0);
        let mut hasher = Xxh3::with_seed(seed);
        let (mut before, mut from) = (Vec::with_capacity(ends.len()), 0);
        for end in ends {
            let line = body.get(from..*end as usize)?.strip_suffix(b"\n")?;
            let start = memchr::memrchr2(b' ', b'\t', line)? + 1;
            parse_float(&line[start..])?;
            hasher.update(&line[..start]);
            before.push(start as u32);
            from += line.len();
        }
        hasher.update(&body[from..]);
        let rest = u32::try_from(body.len() - from).ok()?;
        Some(Self { before: before.into(), rest, hash: hasher.digest128(), seed })
    }

    /// Gives the values of `body` in order. False when it differs in more than them: then what was given means nothing.
    pub fn read(&self, body: &[u8], mut each: impl FnMut(f64)) -> bool {
        let mut hasher = Xxh3::with_seed(self.seed);
        let mut left = body;
        for length in &self.before {
            let Some((text, from)) = left.split_at_checked(*length as usize) else { return false };
            hasher.update(text);
            let Some(end) = memchr::memchr(b'\n', from) else { return false };
            let Some(value) = parse_float(&from[..end]) else { return false };
            each(value);
            left = &from[end..];
        }
        hasher.update(left);
        left.len() == self.rest as usize && hasher.digest128() == self.hash
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::{Entry, Parser, TextFormat};
    use super::*;

    /// What a parser finds besides values, the values, and where the samples' lines end.
    fn parse(body: &[u8], format: TextFormat) -> Option<(String, Vec<u64>, Vec<u32>)> {
        let mut parser = Parser::new(body, format);
        let (mut texts, mut values, mut ends) = (String::new(), Vec::new(), Vec::new());
        while let Some(mut entry) = parser.next().ok()? {
            if let Entry::Series(series) = &mut entry {
                if series.timestamp.is_some() || series.exemplar.is_some() {
                    return None;
                }
                values.push(std::mem::take(&mut series.value).to_bits());
                ends.push(parser.offset() as u32);
            }
            texts += &format!("{entry:?}\n");
        }
        Some((texts, values, ends))
    }

    #[test]
    fn only_lines_that_end_with_their_value_make_a_template() {
        let template = |body: &str, ends: &[u32]| Template::new(body.as_bytes(), ends).is_some();
        assert!(template("a 1\n", &[4]) && template("", &[]) && template("# b\na\t1\n#", &[8]));
        assert!(!template("a 1", &[3]) && !template("a 1 \n", &[5]) && !template("a{b=\"c d\"}1\n", &[12]));
    }

    #[test]
    fn what_looks_like_a_value_is_none() {
        let body = b"a 1\nb{c=\"d\"} 2\n# EOF\n";
        let template = Template::new(body, &[4, 15]).unwrap();
        let read = |body: &str| {
            let mut values = Vec::new();
            template.read(body.as_bytes(), |value| values.push(value)).then_some(values)
        };
        assert_eq!(read("a -5e3\nb{c=\"d\"} 7.25\n# EOF\n"), Some(vec![-5000.0, 7.25]));
        for other in [
            "a 1\nb{c=\"e\"} 2\n# EOF\n",
            "a 1\nb{c=\"d\"} 2 3\n# EOF\n",
            "a 1\nb{c=\"d\"} \n# EOF\n",
            "a 1\nb{c=\"d\"} 2\n# EOF",
            "a 1\nb{c=\"d\"} 2\n# EOF\n\n",
            "a 1\nb{c=\"d\"} 2",
            "a 1\n",
            "",
        ] {
            assert_eq!(read(other), None, "{other}");
        }
    }

    fn line() -> impl Strategy<Value = String> {
        let value =
            prop_oneof!["[0-9]{1,3}", "-?[0-9]{1,2}\\.[0-9]{1,2}", "[1-9]e[+-]?[0-9]", "NaN|\\+Inf|-Inf|x"];
        let series = "[ab]|[ab]\\{x=\"[ab ]\"\\}|\\{\"a\",b=\"c\"\\}";
        let sample =
            (series, "[ \t]{0,2}", value, " || 5|").prop_map(|(a, b, c, d)| format!("{a}{b}{c}{d}\n"));
        prop_oneof![8 => sample, 1 => "# (TYPE|HELP) [ab] (counter|gauge)\n", 1 => "#? ?\n"]
    }

    proptest! {
        /// Whatever a template reads, a parser reads the same.
        #[test]
        fn a_template_agrees_with_the_parser(
            lines in proptest::collection::vec(line(), 0..6),
            changes in proptest::collection::vec((any::<proptest::sample::Index>(), line()), 0..3),
            values in proptest::collection::vec("[0-9.]{1,4}| 3|1 2|1e2|1\n", 6),
            open in any::<bool>(),
        ) {
            let format = if open { TextFormat::OpenMetrics } else { TextFormat::Prometheus };
            let body = |lines: &[String]| lines.concat() + if open { "# EOF\n" } else { "" };
            let first = body(&lines);
            let Some((texts, _, ends)) = parse(first.as_bytes(), format) else { return Ok(()) };
            let Some(template) = Template::new(first.as_bytes(), &ends) else { return Ok(()) };
            let mut second = lines.clone();
            for (line, value) in second.iter_mut().zip(&values) {
                if !line.starts_with('#') && let Some(at) = line.trim_end().rfind([' ', '\t']) {
                    line.replace_range(at + 1..line.len() - 1, value);
                }
            }
            for (at, line) in changes {
                if !second.is_empty() {
                    let at = at.index(second.len());
                    second[at] = line;
                }
            }
            let second = body(&second);
            let mut read = Vec::new();
            if template.read(second.as_bytes(), |value| read.push(value.to_bits())) {
                let (other, values, _) = parse(second.as_bytes(), format).expect("it parses like the first");
                prop_assert_eq!(other, texts);
                prop_assert_eq!(values, read);
            } else if second == first {
                prop_assert!(false, "the same body is not recognised");
            }
        }
    }
}
