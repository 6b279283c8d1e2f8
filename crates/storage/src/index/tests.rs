//! Tests both kinds of index against a linear scan over label sets.

use std::collections::{BTreeMap, BTreeSet};

use model::seam::Terms;
use model::{Labels, MatchOp, Matcher};
use proptest::prelude::*;
use roaring::RoaringBitmap;

use super::{IndexError, MemIndex, SealedIndex, SeriesIndex};

type Model = BTreeMap<u32, Labels>;

fn select_series_by_linear_scan(model: &Model, matchers: &[Matcher]) -> RoaringBitmap {
    let satisfies = |labels: &Labels| {
        matchers
            .iter()
            .all(|m| m.matches(labels.get(m.name()).unwrap_or("")))
    };
    model
        .iter()
        .filter(|(_, labels)| satisfies(labels))
        .map(|(ordinal, _)| *ordinal)
        .collect()
}

fn sorted_label_names_or_values(
    index: &dyn SeriesIndex,
    terms: Terms<'_>,
    within: Option<&RoaringBitmap>,
) -> Vec<String> {
    let mut sorted = Vec::from(
        &index
            .find_label_names_or_values(terms, within, &|_| true)
            .unwrap()
            .terms,
    );
    sorted.sort();
    sorted
}

fn assert_label_index_matches_linear_scan(
    index: &dyn SeriesIndex,
    model: &Model,
    matchers: &[Matcher],
) {
    let expected = select_series_by_linear_scan(model, matchers);
    assert_eq!(
        index.select_series(matchers).unwrap(),
        expected,
        "{matchers:?}"
    );
    assert_eq!(*index.all_series(), model.keys().copied().collect());

    for within in [None, Some(&expected)] {
        let selected: Vec<&Labels> = model
            .iter()
            .filter(|(o, _)| within.is_none_or(|w| w.contains(**o)))
            .map(|(_, l)| l)
            .collect();
        let names: BTreeSet<&str> = selected
            .iter()
            .flat_map(|l| l.iter())
            .map(|(n, _)| n)
            .collect();
        assert_eq!(
            sorted_label_names_or_values(index, Terms::Names, within),
            Vec::from_iter(names)
        );
        for name in ["__name__", "a", "b", "nothing"] {
            let values: BTreeSet<&str> = selected.iter().filter_map(|l| l.get(name)).collect();
            for count in [1, 3, 1000] {
                let first = index.first_label_values(name, within, count).unwrap();
                assert!(first.terms.iter().eq(values.iter().copied().take(count)));
                for (value, series) in first.terms.iter().zip(first.series) {
                    assert_eq!(model[&series].get(name), Some(value));
                    assert!(within.is_none_or(|it| it.contains(series)));
                }
            }
            assert_eq!(
                sorted_label_names_or_values(index, Terms::ValuesOf(name), within),
                Vec::from_iter(values),
                "{name}"
            );
        }

        for terms in [Terms::Names, Terms::ValuesOf("a")] {
            let found = index
                .find_label_names_or_values(terms, within, &|term| term != "v1")
                .unwrap();
            assert_eq!(found.terms.len(), found.series.len());
            for (term, example_series) in found.terms.iter().zip(found.series) {
                let has_term = |labels: &Labels| match terms {
                    Terms::Names => labels.get(term).is_some(),
                    Terms::ValuesOf(name) => labels.get(name) == Some(term),
                };
                assert!(
                    term != "v1"
                        && has_term(&model[&example_series])
                        && within.is_none_or(|w| w.contains(example_series))
                );
                if matchers.is_empty() {
                    let expected_series = model
                        .iter()
                        .filter(|(_, labels)| has_term(labels))
                        .map(|(ordinal, _)| *ordinal);
                    assert_eq!(
                        index.series_with_label_name_or_value(terms, term).unwrap(),
                        expected_series.collect(),
                        "{term}"
                    );
                }
            }
        }
    }

    let mut labels = Model::new();
    let mut wider = expected.clone();
    wider.insert(4_000_000);
    index
        .visit_labels(&wider, &mut |ordinal, l| {
            labels.insert(ordinal, l);
            true
        })
        .unwrap();
    let expected: Model = model
        .iter()
        .filter(|(o, _)| expected.contains(**o))
        .map(|(o, l)| (*o, l.clone()))
        .collect();
    assert_eq!(labels, expected);
}

/// The body of an index in blocks that end within most numbers and texts.
#[derive(Debug)]
struct SmallBlocks(Vec<u8>);

impl super::IndexBlocks for SmallBlocks {
    fn bytes_from(&self, offset: usize) -> Result<&[u8], crate::StorageError> {
        let block = self.0.chunks(7).nth(offset / 7).unwrap_or_default();
        Ok(block.get(offset % 7..).unwrap_or_default())
    }
}

fn assert_mem_and_sealed_index_match_scan(
    index: &MemIndex,
    model: &Model,
    queries: &[Vec<Matcher>],
) {
    let mut block = Vec::new();
    index.serialize_index_into(&mut block).unwrap();
    let sealed = SealedIndex::open(block.clone()).unwrap();
    let (mut first, mut body) = index.serialize_index_with_body().unwrap();
    first.extend(body.drain(..body.len().min(model.len() % 5)));
    let in_blocks =
        (SealedIndex::open(first).unwrap()).with_blocks(std::sync::Arc::new(SmallBlocks(body)));
    assert_eq!(index.len(), model.len() as u64);
    assert_eq!(sealed.len(), model.len() as u64);

    for matchers in queries {
        assert_label_index_matches_linear_scan(index, model, matchers);
        assert_label_index_matches_linear_scan(&sealed, model, matchers);
        assert_label_index_matches_linear_scan(&in_blocks, model, matchers);
    }
    let pairs: BTreeSet<(&str, &str)> = model.values().flat_map(|l| l.iter()).collect();
    assert_eq!(index.label_pair_count(), pairs.len());

    for offset in (0..block.len()).step_by(7.max(block.len() / 100)) {
        let mut corrupted = block.clone();
        corrupted[offset] ^= 0x10;
        let is_version_byte = offset == 0;
        match SealedIndex::open(corrupted) {
            Err(IndexError::Version(_)) => assert!(is_version_byte),
            Err(_) => {}
            Ok(_) => assert!(
                (1..4).contains(&offset),
                "a flipped bit at {offset} was not detected"
            ),
        }
    }
}

fn arbitrary_matcher() -> impl Strategy<Value = Matcher> {
    let name = prop::sample::select(vec!["__name__", "a", "b", "c", "nothing"]);
    let plain = prop::sample::select(vec!["", "v1", "v12", "v3", "w4", "up", "node_7"]);
    let expression = prop::sample::select(vec![
        "", ".*", ".+", "v1", "v1|v3", "(v1|w4)", "v.*", "v1.*|w.*", "[vw]1?", "|v1", "v1?",
        "no|.*7", "v\\d+", "(?i)V1", ".*1.*", ".*2", ".+e_.*7", ".*1.",
    ]);
    prop_oneof![
        (name.clone(), prop::bool::ANY, plain).prop_map(|(name, negated, value)| {
            Matcher::new(
                name,
                if negated {
                    MatchOp::NotEqual
                } else {
                    MatchOp::Equal
                },
                value,
            )
            .unwrap()
        }),
        (name, prop::bool::ANY, expression).prop_map(|(name, negated, value)| {
            Matcher::new(
                name,
                if negated {
                    MatchOp::NotRegex
                } else {
                    MatchOp::Regex
                },
                value,
            )
            .unwrap()
        }),
    ]
}

fn arbitrary_labels() -> impl Strategy<Value = Labels> {
    let value = || prop_oneof![3 => (0u32..20).prop_map(|v| format!("v{v}")), 1 => (0u32..9).prop_map(|v| format!("w{v}"))];
    (
        0u32..12,
        prop::option::of(value()),
        prop::option::of(value()),
        prop::option::of(0u32..3),
    )
        .prop_map(|(name, a, b, c)| {
            let mut pairs = vec![("__name__", format!("node_{name}"))];
            pairs.extend(a.map(|v| ("a", v)));
            pairs.extend(b.map(|v| ("b", v)));
            pairs.extend(c.map(|v| ("c", v.to_string())));
            Labels::from_pairs(pairs).unwrap()
        })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]
    #[test]
    fn label_index_lookups_match_a_linear_scan(
        series in prop::collection::vec((arbitrary_labels(), 0u32..3), 0..300),
        removed in prop::collection::vec(any::<prop::sample::Index>(), 0..60),
        added_later in prop::collection::vec((arbitrary_labels(), 0u32..2_000_000), 0..30),
        queries in prop::collection::vec(prop::collection::vec(arbitrary_matcher(), 0..4), 1..8),
        one_by_one in any::<bool>(),
    ) {
        let mut index = MemIndex::new();
        let mut model = Model::new();
        let mut next = 0;
        for (labels, gap) in series {
            next += gap * 40 + 1;
            index.insert(next, &labels);
            model.insert(next, labels);
        }
        assert_mem_and_sealed_index_match_scan(&index, &model, &queries);

        let ordinals: Vec<u32> = model.keys().copied().collect();
        let removed: RoaringBitmap =
            removed.iter().filter(|_| !ordinals.is_empty()).map(|at| ordinals[at.index(ordinals.len())]).collect();
        if one_by_one {
            removed.iter().for_each(|ordinal| assert!(index.remove(ordinal)));
        } else {
            index.remove_series_set(&removed);
        }
        model.retain(|ordinal, _| !removed.contains(*ordinal));

        for (labels, ordinal) in added_later {
            // Insert more series under random ids (ordinals), so that the ids are out of order and
            // some are already in the index.
            index.insert(ordinal, &labels);
            model.entry(ordinal).or_insert(labels);
        }
        assert_mem_and_sealed_index_match_scan(&index, &model, &queries);
        index.optimize_bitmaps();
        assert_mem_and_sealed_index_match_scan(&index, &model, &queries[..1]);
    }
}

#[test]
fn large_label_index_lookups_match_a_linear_scan() {
    let mut index = MemIndex::new();
    let mut model = Model::new();
    for i in 0..9000u32 {
        let labels = Labels::from_pairs([
            ("__name__", format!("metric_{}", i % 60)),
            ("a", format!("host-{:04}", i / 60)),
            ("b", format!("unique-{}", i.wrapping_mul(2_654_435_761))),
            ("job", "node".to_owned()),
        ])
        .unwrap();
        index.insert(i, &labels);
        model.insert(i, labels);
    }

    let matcher = |name: &str, op, value: &str| Matcher::new(name, op, value).unwrap();
    let queries = [
        vec![
            matcher("__name__", MatchOp::Equal, "metric_7"),
            matcher("job", MatchOp::Equal, "node"),
        ],
        vec![
            matcher("__name__", MatchOp::Equal, "metric_7"),
            matcher("b", MatchOp::Regex, ".*7.*"),
        ],
        vec![
            matcher("__name__", MatchOp::Equal, "metric_7"),
            matcher("b", MatchOp::NotRegex, ".*7.*"),
        ],
        vec![
            matcher("a", MatchOp::Regex, "host-00.*"),
            matcher("__name__", MatchOp::NotEqual, "metric_1"),
        ],
        vec![matcher("b", MatchOp::Regex, "unique-1.*")],
        vec![matcher("job", MatchOp::NotEqual, "node")],
        vec![
            matcher("job", MatchOp::Equal, "node"),
            matcher("none", MatchOp::Equal, ""),
        ],
        vec![],
    ];
    assert_mem_and_sealed_index_match_scan(&index, &model, &queries);

    let bytes = index.memory_bytes();
    assert!(
        bytes < 9000 * 300,
        "{bytes} bytes for 9000 series that each have a unique value"
    );

    // Remove enough series that the index compacts its buffer of label values, then insert some of
    // them again.
    index.remove_series_set(&(0..9000).filter(|i| i % 5 > 0).collect());
    (1..9000)
        .step_by(5)
        .for_each(|i| index.insert(i, &model[&i]));
    model.retain(|i, _| i % 5 <= 1);
    assert_mem_and_sealed_index_match_scan(&index, &model, &queries);

    index.remove_series_set(&(0..9000).collect());
    assert_mem_and_sealed_index_match_scan(&index, &Model::new(), &queries);
}

#[test]
fn series_counts_by_pair_skip_excluded_series() {
    let mut index = MemIndex::new();
    for (ordinal, pairs) in (0..).zip([
        [("__name__", "up"), ("job", "long")],
        [("__name__", "up"), ("job", "b")],
        [("__name__", "down"), ("job", "b")],
    ]) {
        index.insert(ordinal, &Labels::from_pairs(pairs).unwrap());
    }

    let excluded = RoaringBitmap::from([0]);
    let mut counts: Vec<_> = index.series_counts_by_label_pair(&excluded).collect();
    counts.sort_unstable();
    assert_eq!(
        counts,
        [
            ("__name__", "down", 1),
            ("__name__", "up", 1),
            ("job", "b", 2)
        ]
    );
}

#[test]
fn format_md_sealed_index_example_round_trips() {
    let bytes = crate::page::example::read_example_bytes_from_format_doc("sealed index");
    let sealed = SealedIndex::open(bytes.clone()).unwrap();
    let mut index = MemIndex::new();
    let mut model = Model::new();
    for (ordinal, (name, job)) in (0..).zip([("up", "a"), ("up", "b"), ("down", "a")]) {
        let labels = Labels::from_pairs([("__name__", name), ("job", job)]).unwrap();
        index.insert(ordinal, &labels);
        model.insert(ordinal, labels);
    }

    for matchers in [
        vec![],
        vec![Matcher::equal("job", "a")],
        vec![Matcher::equal("__name__", "up")],
    ] {
        assert_label_index_matches_linear_scan(&sealed, &model, &matchers);
    }

    let mut block = Vec::new();
    index.serialize_index_into(&mut block).unwrap();
    assert_eq!(block, bytes, "the writer produces the example");
}

#[test]
fn label_index_batch_insert_equals_single_inserts() {
    let series: Vec<Labels> = (0..3000)
        .map(|n| {
            let code = if n % 7 < 3 {
                (n % 2).to_string()
            } else {
                String::new()
            };
            Labels::from_pairs([
                ("code", code),
                ("job", (n / 200 % 3).to_string()),
                ("pod", (n / 5).to_string()),
            ])
            .unwrap()
        })
        .collect();

    let mut single = MemIndex::new();
    let mut batched = MemIndex::new();
    (9..)
        .zip(&series)
        .for_each(|(ordinal, labels)| single.insert(ordinal, labels));
    (9..)
        .step_by(512)
        .zip(series.chunks(512))
        .for_each(|(first, part)| batched.insert_consecutive_series(first, part));

    let [single, batched] = [single, batched].map(|index| {
        let mut sealed = Vec::new();
        index.serialize_index_into(&mut sealed).unwrap();
        sealed
    });
    assert_eq!(single, batched);
}
