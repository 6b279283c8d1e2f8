//! Fast parsing of expositions that differ only in their values. The text between the values is
//! compared by hash, so names and labels are not parsed again while a target's series stay the
//! same.

use std::hash::{BuildHasher as _, RandomState};

use xxhash_rust::xxh3::Xxh3;

use crate::parse_float;

/// A fingerprint of a Prometheus or OpenMetrics text exposition without its sample values, used to
/// read the next scrape without parsing it.
#[derive(Clone, Debug)]
pub struct Template {
    /// For each sample value, the number of bytes of the exposition between the previous value and
    /// this one.
    gap_lengths: Box<[u32]>,
    /// The number of bytes of the exposition after its last sample value.
    trailer_length: u32,
    /// The hash of all text except the values. Its seed is random and secret, so that targets
    /// cannot craft collisions.
    hash: u128,
    seed: u64,
}

impl Template {
    /// Builds the template (the fingerprint without sample values) of the exposition `body`. `ends`
    /// holds the offset after each sample line, ascending. These lines must have neither timestamps
    /// nor exemplars. Returns `None` if a line does not end with its value.
    pub fn new(body: &[u8], ends: &[u32]) -> Option<Self> {
        let seed = RandomState::new().hash_one(0);
        let mut hasher = Xxh3::with_seed(seed);
        let mut gap_lengths = Vec::with_capacity(ends.len());
        let mut gap_start = 0;
        for end in ends {
            let line = body.get(gap_start..*end as usize)?.strip_suffix(b"\n")?;
            let start = memchr::memrchr2(b' ', b'\t', line)? + 1;
            parse_float(&line[start..])?;
            hasher.update(&line[..start]);
            gap_lengths.push(start as u32);
            gap_start += line.len();
        }

        hasher.update(&body[gap_start..]);
        let trailer_length = u32::try_from(body.len() - gap_start).ok()?;
        Some(Self {
            gap_lengths: gap_lengths.into(),
            trailer_length,
            hash: hasher.digest128(),
            seed,
        })
    }

    /// Passes the values of `body` to `on_value` in order. Returns `false` if `body` differs from
    /// the template in more than its values, in which case the caller must discard them.
    pub fn read_sample_values_if_matching(
        &self,
        body: &[u8],
        mut on_value: impl FnMut(f64),
    ) -> bool {
        let mut hasher = Xxh3::with_seed(self.seed);
        let mut remaining = body;
        for length in &self.gap_lengths {
            let Some((text, tail)) = remaining.split_at_checked(*length as usize) else {
                return false;
            };
            hasher.update(text);
            let Some(end) = memchr::memchr(b'\n', tail) else {
                return false;
            };
            let Some(value) = parse_float(&tail[..end]) else {
                return false;
            };
            on_value(value);
            remaining = &tail[end..];
        }
        hasher.update(remaining);
        remaining.len() == self.trailer_length as usize && hasher.digest128() == self.hash
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::{Entry, Parser, TextFormat};
    use super::*;

    /// Parses `body` and returns its entries without values, the values, and the end offsets of the
    /// sample lines.
    fn parse_exposition_with_values_separated(
        body: &[u8],
        format: TextFormat,
    ) -> Option<(String, Vec<u64>, Vec<u32>)> {
        let mut parser = Parser::new(body, format);
        let mut texts = String::new();
        let mut values = Vec::new();
        let mut ends = Vec::new();
        while let Some(mut entry) = parser.next().ok()? {
            if let Entry::Series(series) = &mut entry {
                if series.timestamp.is_some() || series.exemplar.is_some() {
                    return None;
                }
                values.push(std::mem::take(&mut series.value).to_bits());
                ends.push(parser.byte_offset() as u32);
            }
            texts += &format!("{entry:?}\n");
        }
        Some((texts, values, ends))
    }

    #[test]
    fn exposition_fast_path_requires_sample_lines_to_end_with_their_value() {
        let template = |body: &str, ends: &[u32]| Template::new(body.as_bytes(), ends).is_some();
        assert!(template("a 1\n", &[4]) && template("", &[]) && template("# b\na\t1\n#", &[8]));
        assert!(
            !template("a 1", &[3])
                && !template("a 1 \n", &[5])
                && !template("a{b=\"c d\"}1\n", &[12])
        );
    }

    #[test]
    fn exposition_fast_path_rejects_a_scrape_that_differs_in_more_than_values() {
        let body = b"a 1\nb{c=\"d\"} 2\n# EOF\n";
        let template = Template::new(body, &[4, 15]).unwrap();
        let read = |body: &str| {
            let mut values = Vec::new();
            template
                .read_sample_values_if_matching(body.as_bytes(), |value| values.push(value))
                .then_some(values)
        };

        assert_eq!(
            read("a -5e3\nb{c=\"d\"} 7.25\n# EOF\n"),
            Some(vec![-5000.0, 7.25])
        );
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

    fn arbitrary_exposition_line() -> impl Strategy<Value = String> {
        let value = prop_oneof![
            "[0-9]{1,3}",
            "-?[0-9]{1,2}\\.[0-9]{1,2}",
            "[1-9]e[+-]?[0-9]",
            "NaN|\\+Inf|-Inf|x"
        ];
        let series = "[ab]|[ab]\\{x=\"[ab ]\"\\}|\\{\"a\",b=\"c\"\\}";
        let sample = (series, "[ \t]{0,2}", value, " || 5|")
            .prop_map(|(a, b, c, d)| format!("{a}{b}{c}{d}\n"));
        prop_oneof![8 => sample, 1 => "# (TYPE|HELP) [ab] (counter|gauge)\n", 1 => "#? ?\n"]
    }

    proptest! {
        /// Whenever the fast path for expositions that differ only in their values accepts a body,
        /// the full parser finds the same entries and values in it.
        #[test]
        fn exposition_fast_path_yields_the_same_samples_as_the_full_parser(
            lines in proptest::collection::vec(arbitrary_exposition_line(), 0..6),
            changes in proptest::collection::vec((any::<proptest::sample::Index>(), arbitrary_exposition_line()), 0..3),
            values in proptest::collection::vec("[0-9.]{1,4}| 3|1 2|1e2|1\n", 6),
            is_openmetrics in any::<bool>(),
        ) {
            let format = if is_openmetrics { TextFormat::OpenMetrics } else { TextFormat::Prometheus };
            let body = |lines: &[String]| lines.concat() + if is_openmetrics { "# EOF\n" } else { "" };
            let first = body(&lines);
            let Some((texts, _, ends)) = parse_exposition_with_values_separated(first.as_bytes(), format) else { return Ok(()) };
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
            if template.read_sample_values_if_matching(second.as_bytes(), |value| read.push(value.to_bits())) {
                let (other, values, _) = parse_exposition_with_values_separated(second.as_bytes(), format).expect("the second body should parse like the first");
                prop_assert_eq!(other, texts);
                prop_assert_eq!(values, read);
            } else if second == first {
                prop_assert!(false, "the same body is not recognised");
            }
        }
    }
}
