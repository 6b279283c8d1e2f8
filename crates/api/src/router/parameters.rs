//! The parameters of the paths, each with an example value for the OpenAPI document and the tests.

use crate::endpoints::{Parameter, in_path, optional, required};

pub(super) const INSTANT: &[Parameter] = &[
    required("query", "up"),
    optional("time", "1700000000"),
    optional("timeout", "30s"),
    optional("limit", "10"),
    optional("lookback_delta", "5m"),
    optional("stats", "all"),
    optional("max_staleness", "30s"),
    optional("partial_response", "true"),
];
pub(super) const EXPLAIN: &[Parameter] = &[
    required("query", "up"),
    optional("start", "1699999000"),
    optional("end", "1700000000"),
    optional("step", "15s"),
    optional("timeout", "30s"),
    optional("lookback_delta", "5m"),
    optional("max_staleness", "30s"),
    optional("analyze", "true"),
];
pub(super) const RANGE: &[Parameter] = &[
    required("query", "up"),
    required("start", "1699999000"),
    required("end", "1700000000"),
    required("step", "15s"),
    optional("timeout", "30s"),
    optional("limit", "10"),
    optional("lookback_delta", "5m"),
    optional("stats", "all"),
    optional("max_staleness", "30s"),
    optional("partial_response", "true"),
];
pub(super) const EXPRESSION: &[Parameter] = &[required("query", "sum(up)")];
pub(super) const EXEMPLARS: &[Parameter] = &[
    required("query", "up"),
    optional("start", "1699999000"),
    optional("end", "1700000000"),
    optional("own", "true"),
];
pub(super) const OWN: &[Parameter] = &[optional("own", "true")];
pub(super) const SERIES: &[Parameter] = &[
    required("match[]", "up"),
    optional("start", "1699999000"),
    optional("end", "1700000000"),
    optional("limit", "10"),
    optional("partial_response", "true"),
];
pub(super) const NAMES: &[Parameter] = &[
    optional("match[]", "up"),
    optional("start", "1699999000"),
    optional("end", "1700000000"),
    optional("limit", "10"),
    optional("partial_response", "true"),
];
pub(super) const VALUES: &[Parameter] = &[
    in_path("name", "job"),
    optional("match[]", "up"),
    optional("start", "1699999000"),
    optional("end", "1700000000"),
    optional("limit", "10"),
    optional("partial_response", "true"),
];
pub(super) const METADATA: &[Parameter] = &[
    optional("metric", "up"),
    optional("limit", "10"),
    optional("limit_per_metric", "1"),
    optional("partial_response", "true"),
];
pub(super) const SEARCH: &[Parameter] = &[
    optional("search[]", "u"),
    optional("match[]", "up"),
    optional("fuzz_alg", "subsequence"),
    optional("fuzz_threshold", "10"),
    optional("case_sensitive", "true"),
    optional("include_score", "true"),
    optional("sort_by", "alpha"),
    optional("sort_dir", "asc"),
    optional("start", "1699999000"),
    optional("end", "1700000000"),
    optional("limit", "10"),
    optional("batch_size", "100"),
    optional("include_metadata", "true"),
];
pub(super) const SEARCH_VALUES: &[Parameter] = &[
    required("label", "job"),
    optional("search[]", "x"),
    optional("match[]", "up"),
    optional("fuzz_alg", "subsequence"),
    optional("fuzz_threshold", "10"),
    optional("case_sensitive", "true"),
    optional("include_score", "true"),
    optional("sort_by", "alpha"),
    optional("sort_dir", "asc"),
    optional("start", "1699999000"),
    optional("end", "1700000000"),
    optional("limit", "10"),
    optional("batch_size", "100"),
];
pub(super) const TARGETS: &[Parameter] =
    &[optional("state", "any"), optional("scrapePool", "x"), optional("own", "true")];
pub(super) const TARGETS_METADATA: &[Parameter] =
    &[optional("match_target", "{job=\"x\"}"), optional("metric", "up"), optional("limit", "10")];
pub(super) const RELABEL: &[Parameter] = &[required("scrapePool", "x"), required("labels", "{\"a\":\"b\"}")];
pub(super) const POOL: &[Parameter] = &[required("scrapePool", "x")];
pub(super) const ROUTES: &[Parameter] = &[optional("label[]", "severity=critical")];
pub(super) const RULES: &[Parameter] = &[
    optional("type", "alert"),
    optional("rule_name[]", "x"),
    optional("rule_group[]", "x"),
    optional("file[]", "x"),
    optional("match[]", "{a=\"b\"}"),
    optional("exclude_alerts", "true"),
    optional("group_limit", "10"),
    optional("group_next_token", ""),
    optional("own", "true"),
];
pub(super) const LIMIT: &[Parameter] = &[optional("limit", "10")];
pub(super) const DELETE_SERIES: &[Parameter] =
    &[required("match[]", "up"), optional("start", "1699999000"), optional("end", "1700000000")];
pub(super) const SNAPSHOT: &[Parameter] = &[optional("skip_head", "false")];
pub(super) const JOURNAL: &[Parameter] =
    &[optional("limit", "10"), optional("search", "slack"), optional("failed", "true")];
pub(super) const BACKFILL: &[Parameter] = &[
    required("rules", "groups: []"),
    required("start", "1700000000"),
    required("end", "1700000060"),
    optional("interval", "1m"),
    optional("file", "rules.yml"),
];
pub(super) const ID: &[Parameter] = &[in_path("id", "1")];
pub(super) const SELECT: &[Parameter] = &[required("match[]", "up")];
pub(super) const PROFILE: &[Parameter] = &[in_path("path", "pprof/heap")];
pub(super) const SETTINGS: &[Parameter] = &[optional("replication-factor", "3")];
pub(super) const TRANSFER: &[Parameter] = &[required("shard", "1"), required("node", "n1")];
pub(super) const NODE: &[Parameter] = &[required("node", "n2")];
pub(super) const MOVE: &[Parameter] = &[required("shard", "1"), required("from", "n1"), required("to", "n2")];
pub(super) const DRAIN: &[Parameter] = &[required("node", "n2"), optional("fewer_zones", "true")];
pub(super) const RECOVER: &[Parameter] = &[
    required("lost", "n2,n3"),
    optional("accept_data_loss", "true"),
    optional("allow_empty_shards", "false"),
];
pub(super) const REBALANCE: &[Parameter] = &[optional("dry_run", "true")];
pub(super) const NONE: &[Parameter] = &[];
