//! The parameters of the endpoints, each with an example value for the OpenAPI document and the
//! tests.

use crate::endpoints::{Parameter, optional_param, path_param, required_param};

pub(super) const INSTANT: &[Parameter] = &[
    required_param("query", "up"),
    optional_param("time", "1700000000"),
    optional_param("timeout", "30s"),
    optional_param("limit", "10"),
    optional_param("lookback_delta", "5m"),
    optional_param("stats", "all"),
    optional_param("max_staleness", "30s"),
    optional_param("partial_response", "true"),
];
pub(super) const EXPLAIN: &[Parameter] = &[
    required_param("query", "up"),
    optional_param("start", "1699999000"),
    optional_param("end", "1700000000"),
    optional_param("step", "15s"),
    optional_param("timeout", "30s"),
    optional_param("lookback_delta", "5m"),
    optional_param("max_staleness", "30s"),
    optional_param("analyze", "true"),
];
pub(super) const RANGE: &[Parameter] = &[
    required_param("query", "up"),
    required_param("start", "1699999000"),
    required_param("end", "1700000000"),
    required_param("step", "15s"),
    optional_param("timeout", "30s"),
    optional_param("limit", "10"),
    optional_param("lookback_delta", "5m"),
    optional_param("stats", "all"),
    optional_param("max_staleness", "30s"),
    optional_param("partial_response", "true"),
];
pub(super) const EXPRESSION: &[Parameter] = &[required_param("query", "sum(up)")];
pub(super) const EXEMPLARS: &[Parameter] = &[
    required_param("query", "up"),
    optional_param("start", "1699999000"),
    optional_param("end", "1700000000"),
    optional_param("own", "true"),
];
pub(super) const OWN_REGION_ONLY: &[Parameter] = &[optional_param("own", "true")];
pub(super) const SERIES: &[Parameter] = &[
    required_param("match[]", "up"),
    optional_param("start", "1699999000"),
    optional_param("end", "1700000000"),
    optional_param("limit", "10"),
    optional_param("partial_response", "true"),
];
pub(super) const LABEL_NAMES: &[Parameter] = &[
    optional_param("match[]", "up"),
    optional_param("start", "1699999000"),
    optional_param("end", "1700000000"),
    optional_param("limit", "10"),
    optional_param("partial_response", "true"),
];
pub(super) const LABEL_VALUES: &[Parameter] = &[
    path_param("name", "job"),
    optional_param("match[]", "up"),
    optional_param("start", "1699999000"),
    optional_param("end", "1700000000"),
    optional_param("limit", "10"),
    optional_param("partial_response", "true"),
];
pub(super) const METADATA: &[Parameter] = &[
    optional_param("metric", "up"),
    optional_param("limit", "10"),
    optional_param("limit_per_metric", "1"),
    optional_param("partial_response", "true"),
];
pub(super) const SEARCH: &[Parameter] = &[
    optional_param("search[]", "u"),
    optional_param("match[]", "up"),
    optional_param("fuzz_alg", "subsequence"),
    optional_param("fuzz_threshold", "10"),
    optional_param("case_sensitive", "true"),
    optional_param("include_score", "true"),
    optional_param("sort_by", "alpha"),
    optional_param("sort_dir", "asc"),
    optional_param("start", "1699999000"),
    optional_param("end", "1700000000"),
    optional_param("limit", "10"),
    optional_param("batch_size", "100"),
    optional_param("include_metadata", "true"),
];
pub(super) const SEARCH_VALUES: &[Parameter] = &[
    required_param("label", "job"),
    optional_param("search[]", "x"),
    optional_param("match[]", "up"),
    optional_param("fuzz_alg", "subsequence"),
    optional_param("fuzz_threshold", "10"),
    optional_param("case_sensitive", "true"),
    optional_param("include_score", "true"),
    optional_param("sort_by", "alpha"),
    optional_param("sort_dir", "asc"),
    optional_param("start", "1699999000"),
    optional_param("end", "1700000000"),
    optional_param("limit", "10"),
    optional_param("batch_size", "100"),
];
pub(super) const TARGETS: &[Parameter] =
    &[optional_param("state", "any"), optional_param("scrapePool", "x"), optional_param("own", "true")];
pub(super) const TARGETS_METADATA: &[Parameter] = &[
    optional_param("match_target", "{job=\"x\"}"),
    optional_param("metric", "up"),
    optional_param("limit", "10"),
];
pub(super) const RELABEL: &[Parameter] =
    &[required_param("scrapePool", "x"), required_param("labels", "{\"a\":\"b\"}")];
pub(super) const POOL: &[Parameter] = &[required_param("scrapePool", "x")];
pub(super) const ROUTES: &[Parameter] = &[optional_param("label[]", "severity=critical")];
pub(super) const RULES: &[Parameter] = &[
    optional_param("type", "alert"),
    optional_param("rule_name[]", "x"),
    optional_param("rule_group[]", "x"),
    optional_param("file[]", "x"),
    optional_param("match[]", "{a=\"b\"}"),
    optional_param("exclude_alerts", "true"),
    optional_param("group_limit", "10"),
    optional_param("group_next_token", ""),
    optional_param("own", "true"),
];
pub(super) const LIMIT: &[Parameter] = &[optional_param("limit", "10")];
pub(super) const DELETE_SERIES: &[Parameter] = &[
    required_param("match[]", "up"),
    optional_param("start", "1699999000"),
    optional_param("end", "1700000000"),
];
pub(super) const SNAPSHOT: &[Parameter] = &[optional_param("skip_head", "false")];
pub(super) const NOTIFICATION_LOG: &[Parameter] =
    &[optional_param("limit", "10"), optional_param("search", "slack"), optional_param("failed", "true")];
pub(super) const BACKFILL: &[Parameter] = &[
    required_param("rules", "groups: []"),
    required_param("start", "1700000000"),
    required_param("end", "1700000060"),
    optional_param("interval", "1m"),
    optional_param("file", "rules.yml"),
];
pub(super) const ID: &[Parameter] = &[path_param("id", "1")];
pub(super) const FEDERATE: &[Parameter] = &[required_param("match[]", "up")];
pub(super) const PROFILE: &[Parameter] = &[path_param("path", "pprof/heap")];
pub(super) const SETTINGS: &[Parameter] = &[optional_param("replication-factor", "3")];
pub(super) const TRANSFER: &[Parameter] = &[required_param("shard", "1"), required_param("node", "n1")];
pub(super) const NODE: &[Parameter] = &[required_param("node", "n2")];
pub(super) const MOVE: &[Parameter] =
    &[required_param("shard", "1"), required_param("from", "n1"), required_param("to", "n2")];
pub(super) const DRAIN: &[Parameter] = &[required_param("node", "n2"), optional_param("fewer_zones", "true")];
pub(super) const RECOVER: &[Parameter] = &[
    required_param("lost", "n2,n3"),
    optional_param("accept_data_loss", "true"),
    optional_param("allow_empty_shards", "false"),
];
pub(super) const REBALANCE: &[Parameter] = &[optional_param("dry_run", "true")];
pub(super) const NO_PARAMETERS: &[Parameter] = &[];
