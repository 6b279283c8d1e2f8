//! `isobar check config FILE…` and `isobar check web-config FILE…`: check configuration files and
//! the files that they refer to, including rule files. Arguments, output and exit codes match
//! promtool: 0 valid, 1 invalid, 2 usage error, 3 lint findings with `--lint-fatal`.

mod families;
mod health;
mod metrics;
mod slos;

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;
use config::{LoadedConfig, features};
use promql::ParseOptions;

const USAGE: &str = "\
isobar check config [--syntax-only] FILE...   check configuration files and the files they refer to
isobar check healthy | ready [flags]          check the state of a running server
isobar check metrics [--extended]             lint the metrics on standard input
isobar check rules [FILE...]                  check rule files
isobar check slos [--print-rules] FILE...     check SLO files
isobar check web-config FILE...               check web configuration files, including certificates and keys
";

/// The exit code for fatal lint findings.
const LINT_EXIT_CODE: u8 = 3;

#[derive(Parser, Debug)]
#[command(
    name = "isobar check config",
    about = "Check configuration files and the files they refer to",
    disable_version_flag = true
)]
struct Options {
    /// The configuration files.
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// Check only the syntax, ignoring referenced files.
    #[arg(long)]
    syntax_only: bool,
    /// Only warn about missing files outside the directory of the configuration file, such as
    /// secrets that are mounted later.
    #[arg(long)]
    allow_missing_external_files: bool,
    /// Check the configuration for agent mode.
    #[arg(long)]
    agent: bool,
    /// Check the configuration for a server that runs with this flag.
    #[arg(long = "tenancy.enabled")]
    tenancy: bool,
    /// Lint checks to apply to rule files: all, duplicate-rules, none; separated by commas.
    #[arg(long, default_value = "duplicate-rules", value_delimiter = ',')]
    lint: Vec<String>,
    /// Exit with status 3 on lint errors.
    #[arg(long)]
    lint_fatal: bool,
    /// Ignore unknown fields in rule files.
    #[arg(long)]
    ignore_unknown_fields: bool,
    /// Feature names as for the server.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    enable_feature: Vec<String>,
}

/// Check web configuration files, including their certificates and keys
#[derive(Parser, Debug)]
#[command(name = "isobar check web-config", disable_version_flag = true)]
struct WebOptions {
    /// The web configuration files.
    #[arg(required = true)]
    files: Vec<String>,
}

/// Runs `isobar check` with the arguments that follow the command name.
#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is the command line"
)]
pub fn run_check_command(args: Vec<String>) -> ExitCode {
    let mut args = args.into_iter();
    match args.next().as_deref() {
        Some("config") => {}
        Some(state @ ("healthy" | "ready")) => {
            return health::run_health_check(state, args.collect());
        }
        Some("metrics") => return metrics::run_check_metrics(args.collect()),
        Some("rules") => return crate::rules::run_check_rules_command(args.collect()),
        Some("slos") => return slos::run_check_slos(args.collect()),
        Some("web-config") => return check_web_config(args.collect()),
        Some(help) if crate::is_help_argument(help) => {
            print!("{USAGE}");
            return ExitCode::SUCCESS;
        }
        _ => {
            eprint!("isobar: unknown check\n\n{USAGE}");
            return ExitCode::from(2);
        }
    }

    let options: Options = match crate::parse_command_args("isobar check config", args.collect(), 2)
    {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    let (enabled_features, warnings) = features::parse_feature_flags(&options.enable_feature);
    for warning in warnings {
        eprintln!("isobar: {warning}");
    }

    #[allow(
        clippy::disallowed_methods,
        reason = "the server reads the environment too"
    )]
    let env = |name: &str| std::env::var(name).ok();
    let mut all_valid = true;
    let mut has_lint_findings = false;
    for file in &options.files {
        let report = check_config_file(file, &options, &enabled_features.parser, &env);
        print!("{}", report.stdout);
        eprint!("{}", report.stderr);
        all_valid &= report.is_valid;
        has_lint_findings |= report.has_lint_findings;
    }

    match (all_valid, has_lint_findings && options.lint_fatal) {
        (false, _) => ExitCode::FAILURE,
        (true, true) => ExitCode::from(LINT_EXIT_CODE),
        (true, false) => ExitCode::SUCCESS,
    }
}

/// Runs `isobar check web-config`.
#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is the command line"
)]
fn check_web_config(args: Vec<String>) -> ExitCode {
    let WebOptions { files } = match crate::parse_command_args("isobar check web-config", args, 2) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };

    let mut all_valid = true;
    for file in files {
        match config::load_web_config(Path::new(&file)) {
            Ok(_) => println!("{file} SUCCESS"),
            Err(error) => {
                eprintln!("{file} FAILED: {error}");
                all_valid = false;
            }
        }
    }
    if all_valid {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// The result and the output of checking one configuration file.
#[derive(Debug, Default)]
struct CheckReport {
    is_valid: bool,
    has_lint_findings: bool,
    stdout: String,
    stderr: String,
}

/// Checks one configuration file and the files that it refers to.
fn check_config_file(
    path: &Path,
    options: &Options,
    parser: &ParseOptions,
    env: config::Env<'_>,
) -> CheckReport {
    let mut report = CheckReport {
        is_valid: true,
        stdout: format!("Checking {}\n", path.display()),
        ..CheckReport::default()
    };
    let loaded = match config::load_config_file(path, env) {
        Ok(loaded) => loaded,
        Err(error) => {
            report.add_failure(&error.to_string());
            report.add_output_line("");
            return report;
        }
    };

    if let Some(error) = options
        .agent
        .then(|| config::check_agent_config(&loaded).err())
        .flatten()
    {
        report.add_failure(&error);
    }
    if let Err(error) = config::flags::check_config_file_flags(&loaded.isobar.flags) {
        report.add_failure(&error);
    }

    for region in &loaded.isobar.regions {
        if let Err(error) = region.check_tenants_are_declared() {
            let error = format!(
                "with multi-tenancy, region {:?} fails: {error}",
                region.name
            );
            if options.tenancy || loaded.isobar.tenancy_enabled == Some(true) {
                report.add_failure(&error);
            } else {
                // The server's flags are unknown here.
                report.add_output_line(&format!("  WARNING: {error}"));
            }
        }
    }

    let mut rule_files = Vec::new();
    let mut route = None;
    if !options.syntax_only {
        // A missing file is reported by `check_referenced_files`.
        let exists = |file: &&Path| file.try_exists().unwrap_or(true);
        if let Some(file) = loaded.isobar.alertmanager_file.as_deref().filter(exists) {
            let extras = loaded.isobar.alerting.clone();
            match config::alertmanager::load_alertmanager_config(Some(file), &[]).and_then(
                |(config, templates)| Ok((config.with_receiver_extensions(extras)?, templates)),
            ) {
                Ok((config, templates)) => {
                    for missing in config.references.find_missing(&templates) {
                        report
                            .add_output_line(&format!("  WARNING: {}: {missing}", file.display()));
                    }
                    config
                        .inactive_settings
                        .iter()
                        .for_each(|setting| report.report_inactive_setting(setting));
                    for warning in &config.warnings {
                        report.add_output_line(&format!("  WARNING: {}:{warning}", file.display()));
                    }
                    route = Some(config.route);
                }
                Err(error) => report.add_failure(&error),
            }
        }

        let dir = path.parent().unwrap_or(Path::new(""));
        let is_optional =
            |file: &Path| options.allow_missing_external_files && !is_inside_dir(file, dir);
        rule_files = check_referenced_files(&loaded, is_optional, &mut report);
        match loaded.check_slo_files(parser) {
            Ok(warnings) => warnings
                .iter()
                .for_each(|warning| report.add_output_line(&format!("  WARNING: {warning}"))),
            Err(error) => report.add_failure(&error),
        }
        for file in loaded.isobar.ui.read_dashboard_files() {
            if let Err(error) = file.parse_dashboard_summary() {
                report.add_output_line(&format!("  WARNING: dashboard {}: {error}", file.source));
            }
        }

        let (problems, warnings) = config::validate_scrape_targets_and_http_clients(&loaded);
        for warning in warnings {
            report.add_output_line(&format!("  WARNING: {warning}"));
        }
        for problem in problems {
            report.add_failure(&problem);
        }
    }

    for warning in &loaded.warnings {
        report.add_output_line(&format!("  WARNING: {warning}"));
    }
    for setting in &loaded.unsupported {
        report.add_failure(setting);
    }
    loaded
        .inactive_keys
        .iter()
        .for_each(|setting| report.report_inactive_setting(setting));

    if report.is_valid {
        report.add_output_line(&format!(
            " SUCCESS: {} is valid prometheus config file syntax",
            path.display()
        ));
    }
    report.add_output_line("");

    for file in rule_files {
        check_rule_file(&file, options, parser, &mut report);
    }
    if report.is_valid && !options.syntax_only {
        match loaded.load_rules(parser) {
            Ok((_, groups)) => {
                if let Some(mismatch) =
                    route.and_then(|route| loaded.find_paging_mismatch(&route, &groups))
                {
                    report.add_output_line(&format!("  WARNING: {mismatch}"));
                }
                for warning in collect_rule_warnings(&loaded, groups, parser) {
                    report.add_output_line(&format!("  WARNING: {warning}"));
                }
            }
            // The error is only a warning with `--ignore-unknown-fields`: rules are loaded here as
            // a server loads them, and a server rejects unknown fields.
            Err(error) if options.ignore_unknown_fields => {
                report.add_output_line(&format!("  WARNING: {error}"))
            }
            Err(error) => report.add_failure(&error),
        }
    }
    report
}

/// Returns the warnings about the rule `groups` of a configuration, including its SLOs and
/// aggregations.
fn collect_rule_warnings(
    loaded: &LoadedConfig,
    mut groups: Vec<ruler::Group>,
    parser: &ParseOptions,
) -> Vec<String> {
    let mut warnings: Vec<String> = groups
        .iter()
        .flat_map(ruler::Group::region_label_warnings)
        .collect();
    // The error for an invalid SLO file is dropped here, because `check_config_file` has already
    // reported it.
    drop(loaded.load_slos(&mut groups, parser));

    let tenant = loaded
        .isobar
        .default_tenant
        .clone()
        .unwrap_or_else(model::TenantId::anonymous);
    let mut groups: Vec<ruler::Group> = groups
        .into_iter()
        .map(|group| group.with_tenant(tenant.clone()))
        .collect();
    for entry in &loaded.isobar.aggregations {
        match entry.to_rule_group(&tenant) {
            Ok(group) => groups.push(group),
            Err(error) => warnings.push(error),
        }
    }

    warnings.extend(ruler::warnings_for_rules_reading_expired_inputs(&groups));
    warnings
}

/// Checks a rule file, including its expressions and templates.
fn check_rule_file(
    path: &Path,
    options: &Options,
    parser: &ParseOptions,
    report: &mut CheckReport,
) {
    let name = path.to_string_lossy();
    let should_lint = options
        .lint
        .iter()
        .any(|name| name == "all" || name == "duplicate-rules");
    let result = ruler::check_rule_file_text(
        &name,
        &name,
        config::read_text_file(path),
        should_lint,
        options.ignore_unknown_fields,
        parser,
    );
    report.stdout.push_str(&result.stdout);
    report.stderr.push_str(&result.stderr);
    report.is_valid &= !result.is_invalid;
    report.has_lint_findings |= result.has_lint_errors;
}

fn is_inside_dir(file: &Path, dir: &Path) -> bool {
    file.strip_prefix(dir)
        .is_ok_and(|rest| rest.is_relative() && !rest.starts_with(".."))
}

/// Checks that the files referenced by a configuration exist, and returns the paths of its rule
/// files.
fn check_referenced_files(
    loaded: &LoadedConfig,
    is_optional: impl Fn(&Path) -> bool,
    report: &mut CheckReport,
) -> Vec<PathBuf> {
    let report_missing = |report: &mut CheckReport, file: &Path, message: &str| {
        if is_optional(file) {
            report.add_output_line(&format!("  WARNING: {message}"))
        } else {
            report.add_failure(message)
        }
    };
    for (kind, path) in &loaded.files {
        if let Err(error) = std::fs::metadata(path) {
            report_missing(
                report,
                path,
                &format!("error checking {kind} file {:?}: {error}", path.display()),
            );
        }
    }

    let mut rule_files = Vec::new();
    for (pattern, _) in loaded.rule_file_patterns() {
        match golang::glob::expand_file_glob(pattern) {
            Ok(paths) if paths.is_empty() && !golang::glob::has_glob_metacharacter(pattern) => {
                report_missing(
                    report,
                    pattern.as_ref(),
                    &format!("{pattern:?} does not point to an existing file"),
                );
            }
            Ok(paths) => rule_files.extend(paths),
            Err(error) => {
                report.add_failure(&format!("error checking rule file {pattern:?}: {error}"))
            }
        }
    }

    if !rule_files.is_empty() {
        report.add_output_line(&format!("  SUCCESS: {} rule files found", rule_files.len()));
    }
    rule_files
}

impl CheckReport {
    fn add_output_line(&mut self, line: &str) {
        // Writing into a String cannot fail.
        let _ = writeln!(self.stdout, "{line}");
    }

    fn report_inactive_setting(&mut self, setting: &str) {
        self.add_output_line(&format!(
            "  NOTE: {setting} is accepted but has no effect yet"
        ));
    }

    fn add_failure(&mut self, message: &str) {
        self.is_valid = false;
        let _ = writeln!(self.stderr, "  FAILED: {message}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_config_text(dir: &Path, text: &str) -> CheckReport {
        let path = dir.join("prometheus.yml");
        std::fs::write(&path, text).unwrap();
        let options = Options::try_parse_from(["check", "prometheus.yml"]).unwrap();
        check_config_file(&path, &options, &ParseOptions::default(), &|_| None)
    }

    #[test]
    fn check_config_with_multi_tenancy_fails_for_a_mimir_whose_tenants_are_undeclared() {
        let dir = tempfile::tempdir().unwrap();
        let fixed = "kind: mimir, http_headers: {X-Scope-OrgID: {values: [a]}}";
        for (is_enabled, keys, is_valid) in [
            (true, "kind: mimir", false),
            (true, "kind: mimir, tenants: true", true),
            (true, "kind: mimir, tenants: false", true),
            (true, fixed, true),
            (true, "kind: thanos, tenants: true", false),
            (false, "kind: mimir", true),
        ] {
            let text = format!(
                "isobar: {{tenancy: {{enabled: {is_enabled}}}, \
                 federation: {{regions: [{{name: old, endpoints: ['http://a'], {keys}}}]}}}}"
            );
            let report = check_config_text(dir.path(), &text);
            assert_eq!(report.is_valid, is_valid, "{text}: {report:?}");
        }

        let path = dir.path().join("prometheus.yml");
        let options = Options::try_parse_from(["check", "--tenancy.enabled", "-"]).unwrap();
        assert!(!check_config_file(&path, &options, &ParseOptions::default(), &|_| None).is_valid);
    }

    #[test]
    fn check_config_warns_if_built_in_and_shipped_pages_reach_different_receivers() {
        let dir = tempfile::tempdir().unwrap();
        let shipped = concat!(
            "rule_files: ['",
            env!("CARGO_MANIFEST_DIR"),
            "/../../deploy/rules/isobar.yml']"
        );
        let relabel =
            "alerting: {alert_relabel_configs: [{target_label: severity, replacement: page}]}";
        let external = "global: {external_labels: {site: eu}}";
        for (matchers, severity, more, warns) in [
            ("severity=page", "critical", shipped, true),
            ("severity=critical", "critical", shipped, true),
            ("severity=~page|critical", "critical", shipped, false),
            ("severity=page", "page", shipped, false),
            ("severity=page", "critical", "", true),
            ("severity=critical", "critical", "", false),
            ("severity=page", "critical", relabel, false),
            ("severity=page, site=eu", "critical", external, true),
        ] {
            let routing = format!(
                "route: {{receiver: chat, routes: [{{matchers: [{matchers}], receiver: pager}}]}}\n\
                 receivers: [{{name: chat}}, {{name: pager}}]"
            );
            std::fs::write(dir.path().join("am.yml"), routing).unwrap();
            let text = format!(
                "isobar: {{alertmanager_file: am.yml, built_in_alerts: {{severity: {severity}}}}}\n{more}"
            );
            let report = check_config_text(dir.path(), &text);
            assert!(report.is_valid, "{report:?}");
            assert_eq!(
                report.stdout.contains("WARNING: built-in alerts"),
                warns,
                "{matchers}: {text}"
            );
        }

        // An earlier route takes some alerts from the pager.
        for (matchers, warning) in [
            ("team=db", None),
            ("alertname=IsobarWatchdog", None),
            ("alertname=IsobarShardWithoutLeader", None),
            ("alertname=~Isobar(ClockWrong|NodeDown)", None),
            ("alertname=~Isobar.*", None),
            ("role=scrape", Some(r#"["chat"] (IsobarNoNodeForRole),"#)),
            (
                "alertname=~.*Missing",
                Some(r#"["chat"] (IsobarSendersMissing),"#),
            ),
            ("job=isobar", Some(r#"shipped pages reach ["chat"]"#)),
            (
                "severity=critical, alertname!=IsobarQuorumLost",
                Some(r#"["chat"] (IsobarCannotStore, "#),
            ),
        ] {
            let routing = format!(
                "route: {{receiver: chat, routes: [{{matchers: [{matchers}]}}, {{matchers: [severity=~page|critical], receiver: pager}}]}}\n\
                 receivers: [{{name: chat}}, {{name: pager}}]"
            );
            std::fs::write(dir.path().join("am.yml"), routing).unwrap();
            let text = format!("isobar: {{alertmanager_file: am.yml}}\n{shipped}");
            let report = check_config_text(dir.path(), &text);
            assert!(report.is_valid, "{report:?}");
            let is_found = report.stdout.contains(warning.unwrap_or("WARNING"));
            assert_eq!(is_found, warning.is_some(), "{matchers}: {report:?}");
        }
    }

    #[test]
    fn rule_files_are_checked_including_their_expressions() {
        let dir = tempfile::tempdir().unwrap();
        let check_rules = |text: &str| {
            std::fs::write(dir.path().join("rules.yml"), text).unwrap();
            check_config_text(dir.path(), "rule_files: ['*rules.yml']\n")
        };
        let rule_file_text =
            |expr: &str| format!("groups: [{{name: g, rules: [{{record: a, expr: '{expr}'}}]}}]\n");

        let good = check_rules(&rule_file_text("sum(up)"));
        assert!(
            good.is_valid && good.stdout.contains("SUCCESS: 1 rules found"),
            "{good:?}"
        );

        let bad = check_rules(&rule_file_text("sum(up"));
        assert!(
            !bad.is_valid && bad.stderr.contains("rules.yml") && bad.stderr.contains("parse"),
            "{bad:?}"
        );

        let unknown = check_rules("groups: [{name: g, rule: []}]\n");
        assert!(
            !unknown.is_valid && unknown.stderr.contains("field rule not found"),
            "{unknown:?}"
        );

        let duplicate = check_rules(
            "groups: [{name: g, rules: [{record: a, expr: up}, {record: a, expr: down}]}]\n",
        );
        assert!(
            duplicate.is_valid && duplicate.has_lint_findings,
            "{duplicate:?}"
        );
    }

    #[test]
    fn check_config_requires_referenced_files_to_exist_and_be_valid() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("targets.json"), r#"[{"targets": ["a:1"]}]"#).unwrap();
        std::fs::write(dir.path().join("rules.yml"), "groups: []\n").unwrap();
        let good = "rule_files: [rules.yml]\nscrape_configs:\n- job_name: a\n  file_sd_configs:\n  - files: [targets.json, none.json]\n";
        let report = check_config_text(dir.path(), good);
        assert!(report.is_valid, "{report:?}");
        for part in [
            "SUCCESS: 1 rule files found",
            "WARNING: file ",
            "is valid prometheus config",
        ] {
            assert!(report.stdout.contains(part), "{part}: {}", report.stdout);
        }

        let alerting = "isobar: {alertmanager_file: am.yml, alerting: {fallback: {a: [b]}}}\n";
        for (receivers, expected) in [
            ("[{name: c}]", "undefined receiver \"a\""),
            (
                "[{name: a, webhook_configs: [{url: 'http://x', http_config: {nope: 1}}]}]",
                "webhook[0]: ",
            ),
            ("[{name: a}]", "undefined receiver \"b\""),
        ] {
            let text = format!("route: {{receiver: a}}\nreceivers: {receivers}\ntracing: {{}}\n");
            std::fs::write(dir.path().join("am.yml"), text).unwrap();
            let report = check_config_text(dir.path(), alerting);
            assert!(
                !report.is_valid && report.stderr.contains(expected),
                "{report:?}"
            );
        }
        let report = check_config_text(dir.path(), "isobar: {alertmanager_file: am.yml}\n");
        assert!(
            report.is_valid && report.stdout.contains("NOTE: tracing"),
            "{report:?}"
        );

        let missing = "scrape_configs:\n- job_name: a\n  authorization: {credentials_file: nope}\n";
        let report = check_config_text(dir.path(), missing);
        assert!(
            !report.is_valid
                && report
                    .stderr
                    .contains("error checking authorization credentials file"),
            "{report:?}"
        );

        std::fs::write(dir.path().join("ca.pem"), "no certificate").unwrap();
        for (http, expected) in [
            ("tls_config: {ca_file: ca.pem}", "CA cert"),
            ("proxy_url: 'ftp://a'", "must be one of http, https"),
        ] {
            let unusable = format!("scrape_configs:\n- job_name: a\n  {http}\n");
            let report = check_config_text(dir.path(), &unusable);
            assert!(
                !report.is_valid && report.stderr.contains(expected),
                "{report:?}"
            );
        }

        std::fs::write(
            dir.path().join("targets.json"),
            r#"[{"targets": ["http://a/"]}]"#,
        )
        .unwrap();
        let report = check_config_text(dir.path(), good);
        assert!(
            !report.is_valid && report.stderr.contains("is not a valid hostname"),
            "{report:?}"
        );
    }

    #[test]
    fn check_config_allows_missing_files_only_outside_the_config_dir() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("prometheus.yml");
        let options =
            Options::parse_from(["check", "--allow-missing-external-files", "prometheus.yml"]);
        for (file, is_accepted) in [
            ("/nonexistent/a.yml", true),
            ("../nonexistent/a.yml", true),
            ("a.yml", false),
        ] {
            std::fs::write(
                &path,
                format!("rule_files: [{file}]\nisobar: {{alertmanager_file: {file}}}\n"),
            )
            .unwrap();
            let report = check_config_file(&path, &options, &ParseOptions::default(), &|_| None);
            assert_eq!(
                (report.is_valid, report.stdout.contains("WARNING")),
                (is_accepted, is_accepted),
                "{report:?}"
            );
        }
    }

    #[test]
    fn check_config_errors_include_file_line_and_column() {
        let dir = tempfile::tempdir().unwrap();
        let report = check_config_text(
            dir.path(),
            "scrape_configs:\n- job_name: a\n  scrap_interval: 1s\n",
        );
        assert!(!report.is_valid);
        assert!(
            report
                .stderr
                .contains("prometheus.yml:3:3: field scrap_interval not found"),
            "{}",
            report.stderr
        );
    }
}
