//! Limits for reading user-written YAML files, and which part of a file is read.

/// Events that aliases may expand to, all together: about what upstream's library allows. A tree of so many takes less than
/// 100 MB.
const MAX_REPLAYED: usize = 400_000;

/// Events of a whole file: a bound on memory that files of people are far from.
const MAX_EVENTS: usize = 10_000_000;

/// Options for files of people: bounded by their bytes (whoever reads them sees to that), by what aliases expand to and by
/// depth, not by counts of comments, groups or uses of an anchor that a large file reaches. Errors show no part of the text,
/// which may be a secret.
pub fn options() -> serde_saphyr::Options {
    serde_saphyr::options! {
        with_snippet: false,
        emit_comments: false,
        // A commit's hash such as 12e4567 is a text, not a number beyond all numbers.
        non_finite_float_policy: serde_saphyr::NonFiniteFloatPolicy::PassThrough,
        budget: serde_saphyr::budget! {
            max_events: MAX_EVENTS,
            max_nodes: MAX_EVENTS,
            max_aliases: MAX_EVENTS,
            max_anchors: MAX_EVENTS,
            max_merge_keys: MAX_EVENTS,
            max_recorded_anchor_events: MAX_REPLAYED,
            enforce_alias_anchor_ratio: false,
        },
        alias_limits: serde_saphyr::alias_limits! {
            max_total_replayed_events: MAX_REPLAYED,
        },
    }
}

/// What stands behind the marker that begins or ends a document, when `line` has one.
fn marker(line: &str) -> Option<&str> {
    let rest = line.strip_prefix("---").or_else(|| line.strip_prefix("..."));
    rest.filter(|rest| rest.is_empty() || rest.starts_with(char::is_whitespace))
}

fn is_content(line: &str) -> bool {
    let line = line.trim();
    !line.is_empty() && !line.starts_with(['#', '%'])
}

/// The first document of a YAML text, which is all that upstream reads, and the line on which another one with content begins.
pub fn first_document(text: &str) -> (&str, Option<usize>) {
    let (mut started, mut at) = (false, 0);
    for (number, line) in text.split_inclusive('\n').enumerate() {
        match marker(line) {
            // Content may stand behind the marker.
            Some(rest) if !started => started = is_content(rest),
            Some(rest) => {
                let more = std::iter::once(rest).chain(text[at + line.len()..].lines());
                let next = more.enumerate().find(|(_, line)| marker(line).is_none() && is_content(line));
                return (&text[..at], next.map(|(after, _)| number + 1 + after));
            }
            None => started |= is_content(line),
        }
        at += line.len();
    }
    (text, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_document_counts() {
        for (text, first, next) in [
            ("a: 1\n", "a: 1\n", None),
            ("# x\n%YAML 1.1\n---\na: 1\n---\n", "# x\n%YAML 1.1\n---\na: 1\n", None),
            ("---\na: 1\n...\n", "---\na: 1\n", None),
            ("a: 1\n---\n# x\nb: 2\n", "a: 1\n", Some(4)),
            ("--- {a: 1}\n--- {b: 2}\n", "--- {a: 1}\n", Some(2)),
            ("a: ---x\n---x: 1\n", "a: ---x\n---x: 1\n", None),
        ] {
            assert_eq!(first_document(text), (first, next), "{text:?}");
        }
    }
}
