//! Scores how well a text matches search terms: 1 if it equals or starts with a term, between 0 and
//! 1 for weaker matches. The algorithms are those of Prometheus
//! (`util/strutil/{subsequence,jarowinkler}.go`, `web/api/v1/search_filters.go`) and work on
//! characters.

/// The fuzzy matching algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Algorithm {
    /// All characters of the term occur in order. Consecutive runs raise the score, and gaps lower
    /// it.
    Subsequence,
    /// The term is a substring of the text or, if a threshold is set, similar to it by
    /// Jaro-Winkler.
    JaroWinkler,
}

/// A fuzzy search for texts that match any of its terms.
#[derive(Clone, Debug)]
pub(super) struct Search {
    terms: Vec<Vec<char>>,
    threshold: f64,
    algorithm: Algorithm,
    case_sensitive: bool,
}

impl Search {
    /// Creates a search for the non-empty `terms`. Without any, every text matches.
    pub(super) fn new(
        terms: &[&str],
        threshold: f64,
        algorithm: Algorithm,
        case_sensitive: bool,
    ) -> Self {
        let chars = |term: &&str| -> Vec<char> {
            if case_sensitive {
                term.chars().collect()
            } else {
                term.to_lowercase().chars().collect()
            }
        };
        let terms = terms
            .iter()
            .filter(|term| !term.is_empty())
            .map(chars)
            .collect();
        Self {
            terms,
            threshold,
            algorithm,
            case_sensitive,
        }
    }

    /// Returns the best score of `text` over all terms, or `None` if it matches none.
    pub(super) fn best_match_score(&self, text: &str) -> Option<f64> {
        if self.terms.is_empty() {
            return Some(1.0);
        }
        let text: Vec<char> = if self.case_sensitive {
            text.chars().collect()
        } else {
            text.to_lowercase().chars().collect()
        };
        let scores = self
            .terms
            .iter()
            .filter_map(|term| self.score_search_term(term, &text));
        scores.reduce(f64::max)
    }

    fn score_search_term(&self, term: &[char], text: &[char]) -> Option<f64> {
        match self.algorithm {
            Algorithm::Subsequence => {
                if text.starts_with(term) {
                    return Some(1.0);
                }
                let score = best_subsequence_match_score(term, text);
                (score > 0.0 && score >= self.threshold).then_some(score)
            }
            Algorithm::JaroWinkler => {
                if let Some(score) = substring_match_score(term, text) {
                    return Some(score);
                }
                if self.threshold == 0.0 {
                    return None;
                }
                let score = jaro_winkler_similarity(term, text);
                (score >= self.threshold).then_some(score)
            }
        }
    }
}

/// Scores a substring match by its position: from 1 at the start of the text down to 0.1 at its
/// end.
fn substring_match_score(term: &[char], text: &[char]) -> Option<f64> {
    let position = text.windows(term.len()).position(|window| window == term)?;
    let last = text.len() - term.len();
    Some(if position == 0 {
        1.0
    } else {
        1.0 - 0.9 * position as f64 / last as f64
    })
}

/// Returns the best subsequence score over all start positions. The score is the sum of the squared
/// run lengths, minus the leading and inner gaps and half the trailing gap (as fractions of the
/// text length). It is divided by the squared term length and scaled to stay below 1.
fn best_subsequence_match_score(term: &[char], text: &[char]) -> f64 {
    let mut best = -1.0f64;
    for start in 0..(text.len() + 1).saturating_sub(term.len()) {
        if text[start] != term[0] {
            continue;
        }
        // If the search term does not match from this start position, it cannot match from a later
        // one either.
        let Some(score) = subsequence_match_score_from_position(term, text, start) else {
            break;
        };
        best = best.max(score);
    }
    if best < 0.0 {
        0.0
    } else {
        best / (term.len() * term.len()) as f64 * 0.999
    }
}

fn subsequence_match_score_from_position(
    term: &[char],
    text: &[char],
    start: usize,
) -> Option<f64> {
    let gap_cost = 1.0 / text.len() as f64;
    let mut score = 0.0;
    let mut matched = 0;
    let mut position = start;
    let mut gap_start = 0;
    while matched < term.len() {
        let run_start = position + text[position..].iter().position(|c| *c == term[matched])?;
        let run = text[run_start..]
            .iter()
            .zip(&term[matched..])
            .take_while(|(a, b)| a == b)
            .count();
        score += (run * run) as f64 - (run_start - gap_start) as f64 * gap_cost;
        matched += run;
        position = run_start + run;
        gap_start = position;
    }
    Some(score - (text.len() - position) as f64 * gap_cost * 0.5)
}

fn jaro_winkler_similarity(term: &[char], text: &[char]) -> f64 {
    let (a, b) = if term.len() > text.len() {
        (text, term)
    } else {
        (term, text)
    };
    if a.is_empty() {
        return 0.0;
    }

    let match_distance = (b.len() / 2).saturating_sub(1);
    let mut a_matched = vec![false; a.len()];
    let mut b_matched = vec![false; b.len()];
    for (i, c) in a.iter().enumerate() {
        let window = i.saturating_sub(match_distance)..(i + match_distance + 1).min(b.len());
        if let Some(j) = window.into_iter().find(|j| !b_matched[*j] && b[*j] == *c) {
            (a_matched[i], b_matched[j]) = (true, true);
        }
    }

    let matched_chars = |chars: &[char], matched: &[bool]| -> Vec<char> {
        chars
            .iter()
            .zip(matched)
            .filter(|(_, m)| **m)
            .map(|(c, _)| *c)
            .collect()
    };
    let a_chars = matched_chars(a, &a_matched);
    let b_chars = matched_chars(b, &b_matched);
    let matches = a_chars.len() as f64;
    if matches == 0.0 {
        return 0.0;
    }

    let transposed = a_chars.iter().zip(&b_chars).filter(|(x, y)| x != y).count() as f64;
    let jaro = (matches / a.len() as f64
        + matches / b.len() as f64
        + (matches - transposed * 0.5) / matches)
        / 3.0;
    let prefix = a.iter().zip(b).take(4).take_while(|(x, y)| x == y).count() as f64;
    jaro + prefix * 0.1 * (1.0 - jaro)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fuzzy_match_score_for_term(
        term: &str,
        text: &str,
        algorithm: Algorithm,
        threshold: f64,
    ) -> Option<f64> {
        Search::new(&[term], threshold, algorithm, true).best_match_score(text)
    }

    #[test]
    fn subsequence_score_rewards_runs_and_penalizes_gaps() {
        let assert_score = |term: &str, text: &str, expected: Option<f64>| {
            let actual = fuzzy_match_score_for_term(term, text, Algorithm::Subsequence, 0.0);
            let same = match (actual, expected) {
                (Some(a), Some(b)) => (a - b).abs() < 1e-9,
                (a, b) => a == b,
            };
            assert!(same, "{term} in {text}: {actual:?}, expected {expected:?}");
        };

        assert_score("up", "up", Some(1.0));
        assert_score("node", "node_cpu", Some(1.0));
        assert_score("x", "node", None);
        assert_score("dn", "node", None);
        // "cpu" is one run of 3 characters (3² = 9) after a gap of 5 of the text's 8 characters.
        // The score is divided by the squared term length, 9.
        assert_score("cpu", "node_cpu", Some((9.0 - 5.0 / 8.0) / 9.0 * 0.999));
        // "n" and "c" are two runs of 1, with an inner gap of 4 and a trailing gap of 2 (counted
        // half) of the text's 8 characters. The score is divided by the squared term length, 4.
        assert_score(
            "nc",
            "node_cpu",
            Some((2.0 - 4.0 / 8.0 - 2.0 / 8.0 / 2.0) / 4.0 * 0.999),
        );
        assert_score("é", "caféé", Some((1.0 - 3.0 / 5.0 - 0.5 / 5.0) * 0.999));
        assert_eq!(
            fuzzy_match_score_for_term("nc", "node_cpu", Algorithm::Subsequence, 0.5),
            None,
            "below the threshold"
        );
    }

    #[test]
    fn jaro_winkler_search_matches_substrings_and_similar_texts() {
        assert_eq!(
            fuzzy_match_score_for_term("cpu", "node_cpu", Algorithm::JaroWinkler, 0.0),
            Some(1.0 - 0.9)
        );
        assert_eq!(
            fuzzy_match_score_for_term("ode", "node_cpu", Algorithm::JaroWinkler, 0.0),
            Some(1.0 - 0.9 / 5.0)
        );
        assert_eq!(
            fuzzy_match_score_for_term("martha", "marhta", Algorithm::JaroWinkler, 0.0),
            None
        );
        // The textbook example of Jaro-Winkler similarity.
        let similarity =
            fuzzy_match_score_for_term("martha", "marhta", Algorithm::JaroWinkler, 0.9).unwrap();
        assert!((similarity - 0.961_111).abs() < 1e-6, "{similarity}");
        assert_eq!(
            fuzzy_match_score_for_term("abc", "xyz", Algorithm::JaroWinkler, 0.1),
            None
        );
    }

    #[test]
    fn case_insensitive_search_matches_any_term() {
        let search = Search::new(&["CPU", "", "mem"], 0.0, Algorithm::Subsequence, false);
        assert!(
            search.best_match_score("Node_cpu").is_some()
                && search.best_match_score("MEM").is_some()
        );
        assert_eq!(search.best_match_score("disk"), None);
        assert_eq!(
            Search::new(&[""], 0.0, Algorithm::Subsequence, true).best_match_score("x"),
            Some(1.0)
        );
    }
}
