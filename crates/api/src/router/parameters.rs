//! The parameters of the endpoints, each with an example value for the OpenAPI document and the
//! tests.

use crate::endpoints::{Parameter, optional_query_param, path_param, required_query_param};

pub(super) const INSTANT: &[Parameter] = &[
    required_query_param("query", "up"),
    optional_query_param("time", "1700000000"),
    optional_query_param("timeout", "30s"),
    optional_query_param("limit", "10"),
    optional_query_param("lookback_delta", "5m"),
    optional_query_param("stats", "all"),
    optional_query_param("max_staleness", "30s"),
    optional_query_param("partial_response", "true"),
    optional_query_param("nocache", "1"),
    optional_query_param("own", "true"),
];
pub(super) const EXPLAIN: &[Parameter] = &[
    required_query_param("query", "up"),
    optional_query_param("start", "1699999000"),
    optional_query_param("end", "1700000000"),
    optional_query_param("step", "15s"),
    optional_query_param("timeout", "30s"),
    optional_query_param("lookback_delta", "5m"),
    optional_query_param("max_staleness", "30s"),
    optional_query_param("analyze", "true"),
    optional_query_param("nocache", "1"),
];
pub(super) const CHANGES: &[Parameter] = &[
    required_query_param("start", "1699999000"),
    required_query_param("end", "1700000000"),
    optional_query_param("baseline_start", "1699990000"),
    optional_query_param("baseline_end", "1699999000"),
    optional_query_param("query", "up < 1"),
    optional_query_param("filter", "{job=\"x\"}"),
    optional_query_param("match[]", "up"),
    optional_query_param("by", "job"),
    optional_query_param("limit", "10"),
    optional_query_param("timeout", "30s"),
    optional_query_param("partial_response", "true"),
    optional_query_param("own", "true"),
];
pub(super) const RANGE: &[Parameter] = &[
    required_query_param("query", "up"),
    required_query_param("start", "1699999000"),
    required_query_param("end", "1700000000"),
    required_query_param("step", "15s"),
    optional_query_param("timeout", "30s"),
    optional_query_param("limit", "10"),
    optional_query_param("lookback_delta", "5m"),
    optional_query_param("stats", "all"),
    optional_query_param("max_staleness", "30s"),
    optional_query_param("partial_response", "true"),
    optional_query_param("nocache", "1"),
    optional_query_param("own", "true"),
];
pub(super) const EXPRESSION: &[Parameter] = &[required_query_param("query", "sum(up)")];
pub(super) const EXEMPLARS: &[Parameter] = &[
    required_query_param("query", "up"),
    optional_query_param("start", "1699999000"),
    optional_query_param("end", "1700000000"),
    optional_query_param("own", "true"),
];
pub(super) const OWN_REGION_ONLY: &[Parameter] = &[optional_query_param("own", "true")];
pub(super) const SERIES: &[Parameter] = &[
    required_query_param("match[]", "up"),
    optional_query_param("start", "1699999000"),
    optional_query_param("end", "1700000000"),
    optional_query_param("limit", "10"),
    optional_query_param("partial_response", "true"),
    optional_query_param("own", "true"),
];
pub(super) const LABEL_NAMES: &[Parameter] = &[
    optional_query_param("match[]", "up"),
    optional_query_param("start", "1699999000"),
    optional_query_param("end", "1700000000"),
    optional_query_param("limit", "10"),
    optional_query_param("partial_response", "true"),
    optional_query_param("own", "true"),
];
pub(super) const LABEL_VALUES: &[Parameter] = &[
    path_param("name", "job"),
    optional_query_param("match[]", "up"),
    optional_query_param("start", "1699999000"),
    optional_query_param("end", "1700000000"),
    optional_query_param("limit", "10"),
    optional_query_param("partial_response", "true"),
    optional_query_param("own", "true"),
];
pub(super) const METADATA: &[Parameter] = &[
    optional_query_param("metric", "up"),
    optional_query_param("limit", "10"),
    optional_query_param("limit_per_metric", "1"),
    optional_query_param("partial_response", "true"),
];
pub(super) const SEARCH: &[Parameter] = &[
    optional_query_param("search[]", "u"),
    optional_query_param("match[]", "up"),
    optional_query_param("fuzz_alg", "subsequence"),
    optional_query_param("fuzz_threshold", "10"),
    optional_query_param("case_sensitive", "true"),
    optional_query_param("include_score", "true"),
    optional_query_param("sort_by", "alpha"),
    optional_query_param("sort_dir", "asc"),
    optional_query_param("start", "1699999000"),
    optional_query_param("end", "1700000000"),
    optional_query_param("limit", "10"),
    optional_query_param("batch_size", "100"),
    optional_query_param("include_metadata", "true"),
];
pub(super) const SEARCH_VALUES: &[Parameter] = &[
    required_query_param("label", "job"),
    optional_query_param("search[]", "x"),
    optional_query_param("match[]", "up"),
    optional_query_param("fuzz_alg", "subsequence"),
    optional_query_param("fuzz_threshold", "10"),
    optional_query_param("case_sensitive", "true"),
    optional_query_param("include_score", "true"),
    optional_query_param("sort_by", "alpha"),
    optional_query_param("sort_dir", "asc"),
    optional_query_param("start", "1699999000"),
    optional_query_param("end", "1700000000"),
    optional_query_param("limit", "10"),
    optional_query_param("batch_size", "100"),
];
pub(super) const TARGETS: &[Parameter] = &[
    optional_query_param("state", "any"),
    optional_query_param("scrapePool", "x"),
    optional_query_param("own", "true"),
];
pub(super) const TARGETS_METADATA: &[Parameter] = &[
    optional_query_param("match_target", "{job=\"x\"}"),
    optional_query_param("metric", "up"),
    optional_query_param("limit", "10"),
];
pub(super) const RELABEL: &[Parameter] = &[
    required_query_param("scrapePool", "x"),
    required_query_param("labels", "{\"a\":\"b\"}"),
];
pub(super) const POOL: &[Parameter] = &[required_query_param("scrapePool", "x")];
pub(super) const ROUTES: &[Parameter] = &[
    optional_query_param("label[]", "severity=critical"),
    optional_query_param("external_labels", "true"),
    optional_query_param("render", "true"),
    optional_query_param("annotation[]", "summary=Down"),
];
pub(super) const RULES: &[Parameter] = &[
    optional_query_param("type", "alert"),
    optional_query_param("rule_name[]", "x"),
    optional_query_param("rule_group[]", "x"),
    optional_query_param("file[]", "x"),
    optional_query_param("match[]", "{a=\"b\"}"),
    optional_query_param("exclude_alerts", "true"),
    optional_query_param("group_limit", "10"),
    optional_query_param("group_next_token", ""),
    optional_query_param("own", "true"),
];
pub(super) const LIMIT: &[Parameter] = &[optional_query_param("limit", "10")];
pub(super) const DELETE_SERIES: &[Parameter] = &[
    required_query_param("match[]", "up"),
    optional_query_param("start", "1699999000"),
    optional_query_param("end", "1700000000"),
];
pub(super) const SNAPSHOT: &[Parameter] = &[optional_query_param("skip_head", "false")];
pub(super) const NOTIFICATION_LOG: &[Parameter] = &[
    optional_query_param("limit", "10"),
    optional_query_param("search", "slack"),
    optional_query_param("failed", "true"),
];
pub(super) const BACKFILL: &[Parameter] = &[
    required_query_param("rules", "groups: []"),
    required_query_param("start", "1700000000"),
    required_query_param("end", "1700000060"),
    optional_query_param("interval", "1m"),
    optional_query_param("file", "rules.yml"),
];
pub(super) const ID: &[Parameter] = &[
    path_param("id", "1"),
    optional_query_param("all_tenants", "true"),
];
pub(super) const FEDERATE: &[Parameter] = &[required_query_param("match[]", "up")];
pub(super) const PROFILE: &[Parameter] = &[
    path_param("path", "pprof/heap"),
    optional_query_param("seconds", "1"),
];
pub(super) const SETTINGS: &[Parameter] = &[optional_query_param("replication-factor", "3")];
pub(super) const TRANSFER: &[Parameter] = &[
    required_query_param("shard", "1"),
    required_query_param("node", "n1"),
];
pub(super) const NODE: &[Parameter] = &[required_query_param("node", "n2")];
pub(super) const RELEASE_SNAPSHOT: &[Parameter] = &[required_query_param(
    "name",
    "20260101T000000Z-0123456789abcdef",
)];
pub(super) const MOVE: &[Parameter] = &[
    required_query_param("shard", "1"),
    required_query_param("from", "n1"),
    required_query_param("to", "n2"),
];
pub(super) const DRAIN: &[Parameter] = &[
    required_query_param("node", "n2"),
    optional_query_param("fewer_zones", "true"),
];
pub(super) const RECOVER: &[Parameter] = &[
    required_query_param("lost", "n2,n3"),
    optional_query_param("accept_data_loss", "true"),
    optional_query_param("allow_empty_shards", "false"),
];
pub(super) const REBALANCE: &[Parameter] = &[optional_query_param("dry_run", "true")];
pub(super) const NO_PARAMETERS: &[Parameter] = &[];
