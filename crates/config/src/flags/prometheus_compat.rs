//! Compatibility with Prometheus's flags: those that do not apply to Isobar are accepted with a
//! warning that gives the reason.

use clap::CommandFactory as _;

use super::ServeFlags;

/// Prometheus flags that have no effect in Isobar, by prefix or full name, with the reason shown in
/// the warning. Flags that [`ServeFlags`] defines are never ignored.
const IGNORED_FLAGS: &[(&str, &str)] = &[
    ("storage.tsdb.min-block-duration", "there are no blocks"),
    ("storage.tsdb.max-block-", "there are no blocks"),
    ("storage.tsdb.block-reload-interval", "there are no blocks"),
    (
        "storage.tsdb.no-lockfile",
        "the data directory is always locked",
    ),
    (
        "storage.tsdb.allow-overlapping",
        "out_of_order_time_window decides which out-of-order samples are accepted",
    ),
    ("storage.tsdb.wal-", "the WAL has its own format"),
    ("storage.tsdb.head-chunks", "there are no head chunk files"),
    (
        "storage.tsdb.samples-per-chunk",
        "chunks are sealed by rows",
    ),
    ("storage.tsdb.delay-compact", "there are no blocks"),
    ("storage.tsdb.delayed-compaction", "there are no blocks"),
    (
        "storage.remote.flush-deadline",
        "samples that are unsent at shutdown are sent after the next start",
    ),
    (
        "storage.agent.",
        "the remote write queue has its own format",
    ),
    (
        "alertmanager.drain-notification-queue-on-shutdown",
        "queued alerts are always sent at shutdown, for at most 10 s",
    ),
    ("scrape.", "the scraper has no such setting"),
    (
        "query.max-samples",
        "a query is bounded by its memory, see --query.max-memory",
    ),
    ("web.console.", "consoles are not supported"),
    ("web.user-assets", "the web UI has no user assets"),
    ("web.remote-write-receiver.", "accepted messages are fixed"),
    ("web.page-title", "the title is fixed"),
    (
        "web.max-notifications-subscribers",
        "only --web.max-connections limits them",
    ),
    (
        "web.search.",
        "the search endpoints have limits of their own",
    ),
    ("auto-gomaxprocs", "there is no Go runtime"),
    ("auto-gomemlimit", "there is no Go runtime"),
];

/// Ignored flags that ask for what Isobar always does. Only their `--no-` forms cause a warning.
const ALWAYS_ON_FLAGS: &[&str] = &["alertmanager.drain-notification-queue-on-shutdown"];

/// Integer flags for which Prometheus also accepts floating-point notation, such as `5e7`.
const INTEGER_FLAGS: &[&str] = &[
    "alertmanager.notification-batch-size",
    "alertmanager.notification-queue-capacity",
    "web.max-connections",
    "query.max-concurrency",
    "storage.remote.read-sample-limit",
    "storage.remote.read-concurrent-limit",
    "storage.remote.read-max-bytes-in-frame",
];

/// Converts Prometheus arguments into arguments that [`ServeFlags`] accepts, and returns them with
/// a warning for each ignored flag. Ignored flags are removed, `--no-flag` cancels an earlier
/// `--flag`, and numbers are rewritten as integers.
pub fn normalize_prometheus_args(args: Vec<String>) -> (Vec<String>, Vec<String>) {
    let command = ServeFlags::command();
    let find_flag = |name: &str| {
        command
            .get_arguments()
            .find(|arg| arg.get_long() == Some(name))
    };
    let mut kept: Vec<String> = Vec::with_capacity(args.len());
    let mut warnings: Vec<String> = Vec::new();

    let mut args = args.into_iter().peekable();
    while let Some(arg) = args.next() {
        let flag = arg.strip_prefix("--").unwrap_or("");
        let (name, value) = flag
            .split_once('=')
            .map_or((flag, None), |(name, value)| (name, Some(value)));
        let base_name = name.strip_prefix("no-").unwrap_or(name);
        let defined = find_flag(base_name);
        if base_name != name && defined.is_some_and(|arg| !arg.get_action().takes_values()) {
            let positive = format!("--{base_name}");
            kept.retain(|earlier| *earlier != positive);
            continue;
        }

        let ignored = IGNORED_FLAGS
            .iter()
            .find(|(prefix, _)| defined.is_none() && base_name.starts_with(prefix));
        let Some((_, reason)) = ignored else {
            if !INTEGER_FLAGS.contains(&name) {
                kept.push(arg);
            } else if let Some(value) = value.map(str::to_owned).or_else(|| args.next()) {
                kept.push(format!(
                    "--{name}={}",
                    rewrite_float_notation_as_integer(&value)
                ));
            } else {
                kept.push(arg);
            }
            continue;
        };

        if !ALWAYS_ON_FLAGS.contains(&name) {
            warnings.push(format!("flag --{name} has no effect: {reason}"));
        }
        if value.is_none() && args.peek().is_some_and(|next| !next.starts_with('-')) {
            args.next();
        }
    }
    (kept, warnings)
}

/// Rewrites a number such as `5e7` as the integer `50000000`. Other text is unchanged, so that the
/// error message can quote it.
fn rewrite_float_notation_as_integer(text: &str) -> String {
    match text.parse::<f64>() {
        Ok(number) if (0.0..1e18).contains(&number) => format!("{}", number.trunc()),
        _ => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn ignored_prometheus_flags_are_removed_with_their_values() {
        let args = [
            "--storage.tsdb.wal-compression",
            "--storage.tsdb.samples-per-chunk",
            "120",
            "--log.level=warn",
        ];
        let (kept, warnings) =
            normalize_prometheus_args(args.iter().map(|a| (*a).to_owned()).collect());
        assert_eq!(kept, ["--log.level=warn"]);
        assert_eq!(warnings.len(), 2);
        assert!(warnings[1].contains("chunks are sealed by rows"));
    }

    /// The flags of Prometheus 3.16, including hidden ones, each with a valid value. Flags without
    /// `=` take no value.
    const PROMETHEUS_FLAGS: &[&str] = &[
        "config.file=prometheus.yml",
        "config.auto-reload",
        "config.auto-reload-interval=30s",
        "web.listen-address=:9090",
        "web.listen-address=0.0.0.0:9090",
        "web.listen-address=[::1]:9090",
        "web.listen-address=localhost:9090",
        "auto-gomaxprocs",
        "auto-gomemlimit",
        "auto-gomemlimit.ratio=0.9",
        "auto-gomemlimit.refresh-interval=0s",
        "web.config.file=web.yml",
        "web.read-timeout=5m",
        "web.max-connections=512",
        "web.max-notifications-subscribers=16",
        "web.external-url=https://monitor.example.org/prom/",
        "web.route-prefix=/",
        "web.user-assets=assets",
        "web.enable-lifecycle",
        "web.enable-admin-api",
        "web.enable-remote-write-receiver",
        "web.remote-write-receiver.accepted-protobuf-messages=prometheus.WriteRequest",
        "web.enable-otlp-receiver",
        "web.console.templates=consoles",
        "web.console.libraries=console_libraries",
        "web.page-title=Shop",
        "web.cors.origin=.*",
        "storage.tsdb.path=data/",
        "storage.tsdb.min-block-duration=2h",
        "storage.tsdb.max-block-duration=36h",
        "storage.tsdb.max-block-chunk-segment-size=512MB",
        "storage.tsdb.wal-segment-size=128MB",
        "storage.tsdb.retention.time=1y",
        "storage.tsdb.retention.size=512GB",
        "storage.tsdb.no-lockfile",
        "storage.tsdb.allow-overlapping-compaction",
        "storage.tsdb.wal-compression",
        "storage.tsdb.wal-compression-type=zstd",
        "storage.tsdb.head-chunks-write-queue-size=0",
        "storage.tsdb.samples-per-chunk=120",
        "storage.tsdb.delayed-compaction.max-percent=10",
        "storage.tsdb.delay-compact-file.path=thanos.shipper.json",
        "storage.tsdb.block-reload-interval=1m",
        "storage.agent.path=data-agent/",
        "storage.agent.wal-segment-size=128MB",
        "storage.agent.wal-compression",
        "storage.agent.wal-compression-type=snappy",
        "storage.agent.wal-truncate-frequency=2h",
        "storage.agent.retention.min-time=5m",
        "storage.agent.retention.max-time=4h",
        "storage.agent.checkpoint-from-in-memory-series",
        "storage.agent.checkpoint-batch-size=1000",
        "storage.agent.no-lockfile",
        "storage.remote.flush-deadline=1m",
        "storage.remote.read-sample-limit=5e7",
        "storage.remote.read-concurrent-limit=0",
        "storage.remote.read-max-bytes-in-frame=1048576",
        "web.search.max-limit=10000",
        "rules.alert.for-outage-tolerance=1h",
        "rules.alert.for-grace-period=10m",
        "rules.alert.resend-delay=1m",
        "rules.max-concurrent-evals=4",
        "scrape.adjust-timestamps",
        "scrape.timestamp-tolerance=2ms",
        "scrape.discovery-reload-interval=5s",
        "alertmanager.notification-queue-capacity=10000",
        "alertmanager.notification-batch-size=256",
        "alertmanager.drain-notification-queue-on-shutdown",
        "query.lookback-delta=5m",
        "query.timeout=2m",
        "query.max-concurrency=20",
        "query.max-samples=50000000",
        "enable-feature=exemplar-storage,native-histograms",
        "agent",
        "log.level=warn",
        "log.format=json",
    ];

    /// Parses the command line `args` as `isobar serve` does. Returns the flags and the number of
    /// warnings.
    fn parse_prometheus_args(args: &[String]) -> Result<(ServeFlags, usize), String> {
        let (kept, warnings) = normalize_prometheus_args(args.to_vec());
        let argv = std::iter::once("isobar".to_owned()).chain(kept);
        ServeFlags::try_parse_from(argv)
            .map(|flags| (flags, warnings.len()))
            .map_err(|e| e.to_string())
    }

    #[test]
    fn every_prometheus_flag_is_accepted() {
        let mut failed = Vec::new();
        for flag in PROMETHEUS_FLAGS {
            let mut forms = vec![vec![format!("--{flag}")]];
            match flag.split_once('=') {
                Some((name, value)) => forms.push(vec![format!("--{name}"), value.to_owned()]),
                None => forms.push(vec![format!("--no-{flag}")]),
            }
            failed.extend(forms.iter().filter_map(|form| {
                Some(format!("{form:?}: {}", parse_prometheus_args(form).err()?))
            }));
        }
        assert!(failed.is_empty(), "{}", failed.join("\n"));

        let all_flags: Vec<String> = PROMETHEUS_FLAGS
            .iter()
            .map(|flag| format!("--{flag}"))
            .collect();
        parse_prometheus_args(
            &all_flags
                .iter()
                .filter(|flag| !flag.contains("listen-address"))
                .cloned()
                .collect::<Vec<_>>(),
        )
        .unwrap();
    }

    #[test]
    fn negated_cli_flags_and_float_notation_for_integers_are_accepted() {
        let parse = |args: &[&str]| {
            parse_prometheus_args(&args.iter().map(|a| (*a).to_owned()).collect::<Vec<_>>())
                .unwrap()
                .0
        };
        assert!(parse(&["--web.enable-lifecycle"]).enable_lifecycle);
        assert!(!parse(&["--web.enable-lifecycle", "--no-web.enable-lifecycle"]).enable_lifecycle);
        assert_eq!(
            parse(&["--storage.remote.read-sample-limit", "5e7"]).read_samples,
            50_000_000
        );
    }
}
