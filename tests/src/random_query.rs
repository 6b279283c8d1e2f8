//! Generates random series and random queries over them, deterministically from a seed.
//!
//! The series have gaps, counter resets, staleness markers, NaN and infinities, both kinds of
//! native histograms in several layouts, classic histograms, and series that alternate between
//! floats and histograms. The queries come from a grammar of the whole language. They are well
//! typed, but may fail on the data, which is tested too.

use std::sync::Arc;

use model::histogram::{CUSTOM_BUCKETS_SCHEMA, ResetHint, Span};
use model::seam::fake::MemorySource;
use model::{Histogram, Labels, stale_nan};
use testkit::Random;

/// The first and the last timestamp of the generated series, in milliseconds.
pub const TIME_RANGE_MS: (i64, i64) = (0, 1_200_000);

fn random_float(random: &mut Random) -> f64 {
    match random.below(40) {
        0 => f64::NAN,
        1 => f64::INFINITY,
        2 => f64::NEG_INFINITY,
        3 => 1e300,
        4 => -0.0,
        5 => 1e-9,
        _ => random.below(2000) as f64 / 8.0 - 100.0 + random.below(3) as f64 * 0.1,
    }
}

fn random_exponential_histogram(random: &mut Random, base_count: f64) -> Histogram {
    let schema = [0, 0, 1, 3][random.below(4)];
    let zero_threshold = [0.0, 0.001, 0.001, 1.5][random.below(4)];
    let first_bucket = if zero_threshold > 1.0 {
        9
    } else {
        random.below(3) as i32 - 1
    };
    let buckets: Vec<f64> = (0..1 + random.below(4))
        .map(|_| (random.below(5) as f64 + base_count).floor())
        .collect();
    let spans = vec![Span {
        offset: first_bucket,
        length: buckets.len() as u32,
    }];
    let negative: Vec<f64> = if random.chance_one_in(3) {
        vec![base_count.floor() + 1.0]
    } else {
        Vec::new()
    };
    let zero_count = random.below(4) as f64;
    let count = zero_count + buckets.iter().chain(&negative).sum::<f64>();

    let reset_hint = match random.below(8) {
        0 => ResetHint::Reset,
        1 => ResetHint::NotReset,
        2 => ResetHint::Gauge,
        _ => ResetHint::Unknown,
    };

    Histogram {
        reset_hint,
        schema,
        zero_threshold,
        zero_count,
        count,
        sum: random_float(random),
        positive_spans: spans,
        positive_buckets: buckets,
        negative_spans: vec![Span {
            offset: 20,
            length: negative.len() as u32,
        }],
        negative_buckets: negative,
        ..Histogram::default()
    }
}

fn random_custom_histogram(random: &mut Random, base_count: f64) -> Histogram {
    let bounds: &[f64] = random.pick(&[
        &[1.0, 2.0, 5.0][..],
        &[1.0, 2.0, 5.0],
        &[1.0, 5.0],
        &[2.0, 5.0, 10.0],
    ]);
    let buckets: Vec<f64> = (0..=bounds.len())
        .map(|_| (random.below(4) as f64 + base_count).floor())
        .collect();
    Histogram {
        schema: CUSTOM_BUCKETS_SCHEMA,
        count: buckets.iter().sum(),
        sum: random.below(100) as f64 / 4.0,
        positive_spans: vec![Span {
            offset: 0,
            length: buckets.len() as u32,
        }],
        positive_buckets: buckets,
        custom_values: Some(Arc::from(bounds)),
        ..Histogram::default()
    }
}

/// The kind of samples in a generated series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Counter,
    Gauge,
    Native,
    Custom,
    Mixed,
    Info,
}

fn add_random_samples(source: &mut MemorySource, labels: &Labels, kind: Kind, random: &mut Random) {
    let mut time = TIME_RANGE_MS.0 + random.below(30_000) as i64;
    let mut level = random.below(50) as f64;
    let started = time;
    let has_start_timestamps = random.chance_one_in(3);
    let end_time = if random.chance_one_in(5) {
        TIME_RANGE_MS.1 / 2
    } else {
        TIME_RANGE_MS.1
    };
    let mut start = started;

    while time < end_time {
        let is_histogram = match kind {
            Kind::Native => true,
            Kind::Custom => true,
            Kind::Mixed => random.chance_one_in(2),
            Kind::Counter | Kind::Gauge | Kind::Info => false,
        };

        if random.chance_one_in(25) {
            (level, start) = (random.below(3) as f64, time);
        } else {
            level += random.below(9) as f64;
        }

        let start = if has_start_timestamps { start } else { 0 };
        if random.chance_one_in(30) {
            source.push_with_start(labels, time, stale_nan(), None, start);
        } else if is_histogram {
            let swap_kind = random.chance_one_in(20);
            let h = if (kind == Kind::Custom) == swap_kind {
                random_exponential_histogram(random, level)
            } else {
                random_custom_histogram(random, level)
            };
            source.push_with_start(labels, time, 0.0, Some(Arc::new(h)), start);
        } else {
            let value = match kind {
                Kind::Counter => level,
                Kind::Info => 1.0,
                _ => random_float(random),
            };
            source.push_with_start(labels, time, value, None, start);
        }

        time += 15_000 + random.below(200) as i64;
        if random.chance_one_in(20) {
            time += 60_000 * (1 + random.below(7) as i64);
        }
    }
}

/// Generates the series that the random queries select.
pub fn random_series(random: &mut Random) -> MemorySource {
    let mut source = MemorySource::new();
    let names = [
        ("c_total", Kind::Counter),
        ("d_total", Kind::Counter),
        ("g", Kind::Gauge),
        ("k", Kind::Gauge),
        ("h", Kind::Native),
        ("u", Kind::Custom),
        ("m", Kind::Mixed),
    ];

    for instance in 0..5 {
        let job = format!("j{}", instance % 2);
        let instance = if instance == 4 {
            String::new()
        } else {
            format!("i{instance}")
        };
        let build_labels = |name: &str, extra: &[(&str, &str)]| {
            let common = [
                ("__name__", name),
                ("job", job.as_str()),
                ("instance", instance.as_str()),
            ];
            Labels::from_pairs(common.iter().chain(extra).copied()).expect("labels that form a set")
        };

        for (name, kind) in names {
            for code in ["200", "500"] {
                if random.chance_one_in(5) {
                    continue;
                }
                let zone = ["", "z0", "z1"][random.below(3)];
                let typed = if random.chance_one_in(6) {
                    "counter"
                } else {
                    ""
                };
                let labels =
                    build_labels(name, &[("code", code), ("zone", zone), ("__type__", typed)]);
                add_random_samples(&mut source, &labels, kind, random);
            }
        }

        let mut bucket_random = random.clone();
        for le in ["1", "5", "+Inf"] {
            if random.chance_one_in(15) {
                continue;
            }
            // All `le` series of the classic histogram use the same random sequence, so that they
            // have the same timestamps.
            let labels = build_labels("b_bucket", &[("le", le), ("code", "200")]);
            add_random_samples(
                &mut source,
                &labels,
                Kind::Counter,
                &mut bucket_random.clone(),
            );
        }
        bucket_random.next_u53();
        *random = bucket_random;

        add_random_samples(
            &mut source,
            &build_labels("target_info", &[("version", ["1", "2"][random.below(2)])]),
            Kind::Info,
            random,
        );
    }
    source
}

/// A generator of random PromQL queries.
#[derive(Debug)]
pub struct QueryGenerator {
    random: Random,
    /// Whether to use all of PromQL, instead of the subset that can be compared with the naive
    /// evaluator.
    whole_language: bool,
}

impl QueryGenerator {
    /// Creates a generator from `seed`, for all of PromQL or for the subset that the naive
    /// evaluator supports.
    pub fn new(seed: u64, whole_language: bool) -> Self {
        Self {
            random: Random::xorshift_star(seed),
            whole_language,
        }
    }

    /// Generates the next random PromQL query.
    pub fn next_query(&mut self) -> String {
        if self.random.chance_one_in(20) {
            self.random_scalar(2)
        } else {
            self.random_vector_expr(4)
        }
    }

    fn random_metric_name(&mut self) -> &'static str {
        if self.whole_language {
            self.random.pick(&[
                "c_total", "d_total", "g", "k", "h", "u", "m", "b_bucket", "c_total", "g",
            ])
        } else {
            self.random
                .pick(&["c_total", "d_total", "g", "k", "b_bucket"])
        }
    }

    fn random_matchers(&mut self) -> String {
        match self.random.below(8) {
            0 => r#"{job="j0"}"#.into(),
            1 => r#"{instance=~"i[0-2]"}"#.into(),
            2 => r#"{code!="500"}"#.into(),
            3 => r#"{zone="",instance!=""}"#.into(),
            _ => String::new(),
        }
    }

    fn random_offset_or_at_modifier(&mut self) -> String {
        if self.random.chance_one_in(6) {
            let choices: &[&str] = if self.whole_language {
                &[
                    " offset 1m",
                    " offset -30s",
                    " @ 600",
                    " @ end()",
                    " @ start() offset 15s",
                ]
            } else {
                &[" offset 1m", " offset -30s", " @ 600"]
            };
            return self.random.pick(choices).to_owned();
        }
        String::new()
    }

    fn random_selector(&mut self) -> String {
        if self.whole_language && self.random.chance_one_in(15) {
            let choices = [
                r#"{__name__=~"g|k",code="200"}"#,
                r#"{__name__=~"c_total|d_total"}"#,
                "c_total smoothed",
            ];
            return self.random.pick(&choices).to_owned();
        }
        format!(
            "{}{}{}",
            self.random_metric_name(),
            self.random_matchers(),
            self.random_offset_or_at_modifier()
        )
    }

    fn random_range_vector(&mut self, depth: usize) -> String {
        let range = self.random.pick(&["1m", "2m", "5m", "90s"]);
        if depth > 1
            && self
                .random
                .chance_one_in(if self.whole_language { 5 } else { 8 })
        {
            let inner = self.random_vector_expr(depth - 2);
            let step = self.random.pick(&["30s", "", "1m"]);
            return format!(
                "({inner})[{range}:{step}]{}",
                self.random_offset_or_at_modifier()
            );
        }
        let name = self.random_metric_name();
        let matchers = self.random_matchers();
        format!(
            "{name}{matchers}[{range}]{}",
            self.random_offset_or_at_modifier()
        )
    }

    fn random_scalar(&mut self, depth: usize) -> String {
        let choice_count = if self.whole_language { 8 } else { 3 };
        match self.random.below(choice_count) {
            0 => "2".into(),
            1 => "0.5".into(),
            2 => "-3".into(),
            3 => "time()".into(),
            4 => "(1 + step() * 2)".into(),
            5 if depth > 0 => format!("scalar({})", self.random_vector_expr(depth - 1)),
            6 => "max_of(pi(), 7)".into(),
            _ => "NaN".into(),
        }
    }

    fn random_by_or_without_clause(&mut self) -> String {
        self.random
            .pick(&[
                "",
                " by (job)",
                " by (code, zone)",
                " without (instance)",
                " by (instance)",
                " by (le)",
                " without (le, code)",
            ])
            .to_owned()
    }

    fn random_aggregation(&mut self, depth: usize) -> String {
        let grouping = self.random_by_or_without_clause();
        let inner = self.random_vector_expr(depth - 1);
        let choice_count = if self.whole_language { 20 } else { 11 };
        let plain = [
            "sum", "avg", "count", "min", "max", "group", "stddev", "stdvar",
        ];

        match self.random.below(choice_count) {
            choice @ 0..=7 => format!("{}{grouping} ({inner})", plain[choice]),
            // Apply `topk` and `bottomk` only to raw samples. Due to rounding, computed values may
            // tie in the query engine but not in the reference evaluator, or vice versa.
            choice @ (8 | 9) if !self.whole_language => {
                let op = ["topk", "bottomk"][choice - 8];
                format!(
                    "{op}{grouping} ({}, {})",
                    1 + self.random.below(3),
                    self.random_selector()
                )
            }
            10 if !self.whole_language => {
                format!(
                    "quantile{grouping} ({}, {inner})",
                    self.random.pick(&["0.3", "0.9", "1.2"])
                )
            }
            8 | 9 => format!("sum{grouping} ({inner})"),
            10 => format!("avg{grouping} ({inner})"),
            11 => format!("topk{grouping} ({}, {inner})", 1 + self.random.below(3)),
            12 => format!("bottomk{grouping} ({}, {inner})", 1 + self.random.below(3)),
            13 => {
                format!(
                    "quantile{grouping} ({}, {inner})",
                    self.random.pick(&["0.3", "0.9", "1.2"])
                )
            }
            14 => format!("count_values{grouping} (\"v\", {inner})"),
            15 => format!("limitk{grouping} ({}, {inner})", 1 + self.random.below(3)),
            16 => format!(
                "limit_ratio{grouping} ({}, {inner})",
                self.random.pick(&["0.5", "-0.4", "1.3"])
            ),
            17 => format!(
                "topk{grouping} ({}, {inner})",
                self.random_scalar(depth - 1)
            ),
            _ => format!("sum{grouping} ({inner})"),
        }
    }

    fn random_vector_matching(&mut self, is_set_operator: bool) -> String {
        let choice_count = if is_set_operator { 5 } else { 10 };
        match self.random.below(choice_count) {
            0 => " on (job, instance, code, zone)".into(),
            1 => " ignoring (le)".into(),
            2 => " on (instance)".into(),
            3 => " ignoring (zone)".into(),
            4 | 8 | 9 => String::new(),
            5 => " on (job, instance) group_left ()".into(),
            6 => " ignoring (code) group_right (zone)".into(),
            _ if self.whole_language => " ignoring (le) fill (0)".into(),
            _ => String::new(),
        }
    }

    fn random_binary_expr(&mut self, depth: usize) -> String {
        // `%` amplifies rounding differences, so it is only used where the results must be
        // bit-identical.
        let modulo = if self.whole_language { "%" } else { "*" };
        let arithmetic = ["+", "-", "*", "/", modulo, "^", "atan2"];
        let comparison = ["==", "!=", ">", "<", ">=", "<="];
        let sets = ["and", "or", "unless"];

        let lhs = self.random_vector_expr(depth - 1);
        let rhs = self.random_vector_expr(depth - 1);
        match self.random.below(6) {
            0 => {
                let op = self.random.pick(&arithmetic);
                let scalar = self.random_scalar(depth - 1);
                if self.random.chance_one_in(2) {
                    format!("({lhs}) {op} {scalar}")
                } else {
                    format!("{scalar} {op} ({lhs})")
                }
            }
            1 => {
                let op = self.random.pick(&comparison);
                let scalar = self.random_scalar(depth - 1);
                let bool_modifier = if self.random.chance_one_in(3) {
                    " bool"
                } else {
                    ""
                };
                format!("({lhs}) {op}{bool_modifier} {scalar}")
            }
            2 => {
                let op = self.random.pick(&sets);
                format!("({lhs}) {op}{} ({rhs})", self.random_vector_matching(true))
            }
            3 => {
                let op = self.random.pick(&comparison);
                let bool_modifier = if self.random.chance_one_in(3) {
                    " bool"
                } else {
                    ""
                };
                format!(
                    "({lhs}) {op}{bool_modifier}{} ({rhs})",
                    self.random_vector_matching(false)
                )
            }
            _ => {
                let op = self.random.pick(&arithmetic);
                format!("({lhs}) {op}{} ({rhs})", self.random_vector_matching(false))
            }
        }
    }

    fn random_range_function(&mut self, depth: usize) -> String {
        let range = self.random_range_vector(depth);
        let simple = [
            "rate",
            "increase",
            "delta",
            "sum_over_time",
            "avg_over_time",
            "min_over_time",
            "max_over_time",
            "count_over_time",
            "last_over_time",
            "irate",
            "idelta",
            "changes",
            "resets",
            "deriv",
            "stddev_over_time",
            "present_over_time",
            "stdvar_over_time",
            "first_over_time",
            "mad_over_time",
            "ts_of_max_over_time",
        ];

        let choice_count = if self.whole_language { 26 } else { 21 };
        match self.random.below(choice_count) {
            19 if !self.whole_language => format!("last_over_time({range})"),
            20 => format!("quantile_over_time(0.7, {range})"),
            21 => format!("predict_linear({range}, 60)"),
            22 => format!("absent_over_time({range})"),
            23 => format!("double_exponential_smoothing({range}, 0.4, 0.6)"),
            24 => format!("quantile_over_time({}, {range})", self.random_scalar(depth)),
            25 => "rate(c_total[2m] anchored)".into(),
            choice => format!("{}({range})", simple[choice]),
        }
    }

    fn random_instant_function(&mut self, depth: usize) -> String {
        let inner = self.random_vector_expr(depth - 1);
        match self.random.below(20) {
            0 => format!("abs({inner})"),
            1 => format!("clamp_max({inner}, {})", self.random_scalar(depth - 1)),
            2 => format!("round({inner}, 0.5)"),
            3 => format!(
                "histogram_quantile({}, {inner})",
                self.random.pick(&["0.5", "0.9", "2"])
            ),
            4 => format!("histogram_count({inner})"),
            5 => format!("histogram_sum({inner})"),
            6 => format!("histogram_fraction(0, 2, {inner})"),
            7 => format!("timestamp({})", self.random_selector()),
            8 => format!("label_replace({inner}, \"new\", \"$1\", \"job\", \"(.*)\")"),
            9 => format!("label_join({inner}, \"code\", \"-\", \"job\", \"zone\")"),
            10 => format!("absent({inner})"),
            11 => format!("sort_desc({inner})"),
            12 => format!("sort_by_label({inner}, \"code\")"),
            13 => format!("vector({})", self.random_scalar(depth - 1)),
            14 => format!("hour({inner})"),
            15 => format!("info({inner})"),
            16 => {
                format!(
                    "histogram_quantile(0.8, sum by (le, job) (rate(b_bucket{}[5m])))",
                    self.random_matchers()
                )
            }
            17 => format!("histogram_quantiles({inner}, \"q\", 0.5, 0.9)"),
            18 => format!("sqrt({inner})"),
            _ => format!("histogram_avg({inner})"),
        }
    }

    fn random_vector_expr(&mut self, depth: usize) -> String {
        if depth == 0 {
            return self.random_selector();
        }

        match self.random.below(if self.whole_language { 13 } else { 11 }) {
            0 => self.random_selector(),
            1..=3 => self.random_range_function(depth),
            4 | 5 => self.random_aggregation(depth),
            6 | 7 => self.random_binary_expr(depth),
            8 => format!("-({})", self.random_vector_expr(depth - 1)),
            9 => self.random_aggregation(depth),
            _ if !self.whole_language => {
                let inner = self.random_vector_expr(depth - 1);
                match self.random.below(5) {
                    0 => format!("abs({inner})"),
                    1 => format!("clamp_max({inner}, 30)"),
                    // `round` and `sgn` amplify rounding errors, so apply them only to raw samples.
                    2 => format!("round({}, 0.5)", self.random_selector()),
                    3 => format!("sgn({})", self.random_selector()),
                    _ => format!("sqrt({inner})"),
                }
            }
            _ => self.random_instant_function(depth),
        }
    }
}
