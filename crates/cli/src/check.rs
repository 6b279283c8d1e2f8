//! `isobar check config FILE…` and `isobar check web-config FILE…`: checks configuration files and the files that they
//! name, rules among them, with promtool's arguments, output and exit codes (0 good, 1 not, 2 wrong usage, 3 lint findings with
//! `--lint-fatal`).

mod families;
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
isobar check metrics [--extended]             lint the metrics on standard input
isobar check rules [FILE...]                  check rule files
isobar check slos [--print-rules] FILE...     check SLO files
isobar check web-config FILE...               check web configuration files, including certificates and keys
";

/// The exit code for lint findings where they are fatal.
const LINT: u8 = 3;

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
    /// Only warn about missing files outside the directory of the configuration file, such as secrets that are mounted later.
    #[arg(long)]
    allow_missing_external_files: bool,
    /// Check the configuration for agent mode.
    #[arg(long)]
    agent: bool,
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

/// Runs `isobar check` with the arguments after it.
#[allow(clippy::print_stdout, clippy::print_stderr, reason = "this is the command line")]
pub fn run(args: Vec<String>) -> ExitCode {
    let mut args = args.into_iter();
    match args.next().as_deref() {
        Some("config") => {}
        Some("metrics") => return metrics::run(args.collect()),
        Some("rules") => return crate::rules::check(args.collect()),
        Some("slos") => return slos::run(args.collect()),
        Some("web-config") => return check_web(args.collect()),
        Some(help) if crate::is_help(help) => {
            print!("{USAGE}");
            return ExitCode::SUCCESS;
        }
        _ => {
            eprint!("isobar: unknown check\n\n{USAGE}");
            return ExitCode::from(2);
        }
    }
    let options: Options = match crate::parse("isobar check config", args.collect(), 2) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    let (enabled, warnings) = features::enable(&options.enable_feature);
    for warning in warnings {
        eprintln!("isobar: {warning}");
    }
    #[allow(clippy::disallowed_methods, reason = "server reads the environment")]
    let env = |name: &str| std::env::var(name).ok();
    let (mut good, mut linted) = (true, false);
    for file in &options.files {
        let checked = check(file, &options, &enabled.parser, &env);
        print!("{}", checked.out);
        eprint!("{}", checked.err);
        good &= checked.good;
        linted |= checked.linted;
    }
    match (good, linted && options.lint_fatal) {
        (false, _) => ExitCode::FAILURE,
        (true, true) => ExitCode::from(LINT),
        (true, false) => ExitCode::SUCCESS,
    }
}

/// Checks web configuration files.
#[allow(clippy::print_stdout, clippy::print_stderr, reason = "this is the command line")]
fn check_web(args: Vec<String>) -> ExitCode {
    let WebOptions { files } = match crate::parse("isobar check web-config", args, 2) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    let mut good = true;
    for file in files {
        match config::load_web(Path::new(&file)) {
            Ok(_) => println!("{file} SUCCESS"),
            Err(error) => {
                eprintln!("{file} FAILED: {error}");
                good = false;
            }
        }
    }
    if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// What a check of one file says.
#[derive(Debug, Default)]
struct Checked {
    good: bool,
    /// The lint found something.
    linted: bool,
    out: String,
    err: String,
}

/// Checks one file, and what it names.
fn check(path: &Path, options: &Options, parser: &ParseOptions, env: config::Env<'_>) -> Checked {
    let mut checked =
        Checked { good: true, out: format!("Checking {}\n", path.display()), ..Checked::default() };
    let loaded = match config::load_file(path, env) {
        Ok(loaded) => loaded,
        Err(error) => {
            checked.fail(&error.to_string());
            checked.say("");
            return checked;
        }
    };
    if let Some(error) = options.agent.then(|| config::check_agent(&loaded).err()).flatten() {
        checked.fail(&error);
    }
    if let Err(error) = config::flags::check_file_values(&loaded.isobar.flags) {
        checked.fail(&error);
    }
    let mut rule_files = Vec::new();
    if !options.syntax_only {
        // That it is missing is said of all named files alike.
        let there = |file: &&Path| file.try_exists().unwrap_or(true);
        if let Some(file) = loaded.isobar.alertmanager_file.as_deref().filter(there) {
            let extras = loaded.isobar.alerting.clone();
            match config::alertmanager::read(Some(file), &[]).and_then(|(config, _)| config.with(extras)) {
                Ok(config) => {
                    config.not_active.iter().for_each(|what| checked.note(what));
                    for warning in &config.warnings {
                        checked.say(&format!("  WARNING: {}:{warning}", file.display()));
                    }
                }
                Err(error) => checked.fail(&error),
            }
        }
        let dir = path.parent().unwrap_or(Path::new(""));
        let is_optional = |file: &Path| options.allow_missing_external_files && !is_below(file, dir);
        rule_files = check_named_files(&loaded, is_optional, &mut checked);
        match loaded.check_slo_files(parser) {
            Ok(warnings) => warnings.iter().for_each(|warning| checked.say(&format!("  WARNING: {warning}"))),
            Err(error) => checked.fail(&error),
        }
        for file in loaded.isobar.ui.dashboard_files() {
            if let Err(error) = file.summary() {
                checked.say(&format!("  WARNING: dashboard {}: {error}", file.source));
            }
        }
        let (problems, warnings) = config::check_targets(&loaded);
        for warning in warnings {
            checked.say(&format!("  WARNING: {warning}"));
        }
        for problem in problems {
            checked.fail(&problem);
        }
    }
    for warning in &loaded.warnings {
        checked.say(&format!("  WARNING: {warning}"));
    }
    for what in &loaded.unsupported {
        checked.fail(what);
    }
    loaded.not_active.iter().for_each(|what| checked.note(what));
    if checked.good {
        checked.say(&format!(" SUCCESS: {} is valid prometheus config file syntax", path.display()));
    }
    checked.say("");
    for file in rule_files {
        check_rules(&file, options, parser, &mut checked);
    }
    if checked.good && !options.syntax_only {
        match loaded.load_rules(parser) {
            Ok((_, groups)) => {
                for warning in rule_warnings(&loaded, groups, parser) {
                    checked.say(&format!("  WARNING: {warning}"));
                }
            }
            // A server does not ignore unknown fields.
            Err(error) if options.ignore_unknown_fields => checked.say(&format!("  WARNING: {error}")),
            Err(error) => checked.fail(&error),
        }
    }
    checked
}

/// What is suspicious about the rule `groups` of a configuration.
fn rule_warnings(loaded: &LoadedConfig, mut groups: Vec<ruler::Group>, parser: &ParseOptions) -> Vec<String> {
    let mut warnings: Vec<String> = groups.iter().flat_map(ruler::Group::region_warnings).collect();
    // An invalid SLO file has been reported already.
    drop(loaded.load_slos(&mut groups, parser));
    let tenant = loaded.isobar.default_tenant.clone().unwrap_or_else(model::TenantId::anonymous);
    let mut groups: Vec<ruler::Group> = groups.into_iter().map(|group| group.of(tenant.clone())).collect();
    for entry in &loaded.isobar.aggregations {
        match entry.group(&tenant) {
            Ok(group) => groups.push(group),
            Err(error) => warnings.push(error),
        }
    }
    warnings.extend(ruler::retention_warnings(&groups));
    warnings
}

/// Checks a rule file, its expressions and templates.
fn check_rules(path: &Path, options: &Options, parser: &ParseOptions, checked: &mut Checked) {
    let name = path.to_string_lossy();
    let lint = options.lint.iter().any(|name| name == "all" || name == "duplicate-rules");
    let found =
        ruler::check_text(&name, &name, config::read(path), lint, options.ignore_unknown_fields, parser);
    checked.out.push_str(&found.out);
    checked.err.push_str(&found.err);
    checked.good &= !found.broken;
    checked.linted |= found.linted;
}

fn is_below(file: &Path, dir: &Path) -> bool {
    file.strip_prefix(dir).is_ok_and(|rest| rest.is_relative() && !rest.starts_with(".."))
}

/// Checks that the files that a configuration names can be read, and gives those with rules.
fn check_named_files(
    loaded: &LoadedConfig,
    is_optional: impl Fn(&Path) -> bool,
    checked: &mut Checked,
) -> Vec<PathBuf> {
    let missing = |checked: &mut Checked, file: &Path, message: &str| {
        if is_optional(file) { checked.say(&format!("  WARNING: {message}")) } else { checked.fail(message) }
    };
    for (what, path) in &loaded.files {
        if let Err(error) = std::fs::metadata(path) {
            missing(checked, path, &format!("error checking {what} file {:?}: {error}", path.display()));
        }
    }
    let mut found = Vec::new();
    for (pattern, _) in loaded.rule_patterns() {
        match discovery::glob::glob(pattern) {
            Ok(paths) if paths.is_empty() && !discovery::glob::has_meta(pattern) => {
                missing(
                    checked,
                    pattern.as_ref(),
                    &format!("{pattern:?} does not point to an existing file"),
                );
            }
            Ok(paths) => found.extend(paths),
            Err(error) => checked.fail(&format!("error checking rule file {pattern:?}: {error}")),
        }
    }
    if !found.is_empty() {
        checked.say(&format!("  SUCCESS: {} rule files found", found.len()));
    }
    found
}

impl Checked {
    fn say(&mut self, line: &str) {
        // Writing into a String cannot fail.
        let _ = writeln!(self.out, "{line}");
    }

    fn note(&mut self, what: &str) {
        self.say(&format!("  NOTE: {what} is accepted but has no effect yet"));
    }

    fn fail(&mut self, message: &str) {
        self.good = false;
        let _ = writeln!(self.err, "  FAILED: {message}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_check(dir: &Path, text: &str) -> Checked {
        let path = dir.join("prometheus.yml");
        std::fs::write(&path, text).unwrap();
        let options = Options::try_parse_from(["check", "prometheus.yml"]).unwrap();
        check(&path, &options, &ParseOptions::default(), &|_| None)
    }

    #[test]
    fn rules_are_parsed_with_their_expressions() {
        let dir = tempfile::tempdir().unwrap();
        let rules = |text: &str| {
            std::fs::write(dir.path().join("rules.yml"), text).unwrap();
            run_check(dir.path(), "rule_files: ['*rules.yml']\n")
        };
        let rule = |expr: &str| format!("groups: [{{name: g, rules: [{{record: a, expr: '{expr}'}}]}}]\n");
        let good = rules(&rule("sum(up)"));
        assert!(good.good && good.out.contains("SUCCESS: 1 rules found"), "{good:?}");
        let bad = rules(&rule("sum(up"));
        assert!(!bad.good && bad.err.contains("rules.yml") && bad.err.contains("parse"), "{bad:?}");
        let unknown = rules("groups: [{name: g, rule: []}]\n");
        assert!(!unknown.good && unknown.err.contains("field rule not found"), "{unknown:?}");
        let twice = rules("groups: [{name: g, rules: [{record: a, expr: up}, {record: a, expr: down}]}]\n");
        assert!(twice.good && twice.linted, "{twice:?}");
    }

    #[test]
    fn files_that_are_named_must_be_there() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("targets.json"), r#"[{"targets": ["a:1"]}]"#).unwrap();
        std::fs::write(dir.path().join("rules.yml"), "groups: []\n").unwrap();
        let good = "rule_files: [rules.yml]\nscrape_configs:\n- job_name: a\n  file_sd_configs:\n  - files: [targets.json, none.json]\n";
        let checked = run_check(dir.path(), good);
        assert!(checked.good, "{checked:?}");
        for part in ["SUCCESS: 1 rule files found", "WARNING: file ", "is valid prometheus config"] {
            assert!(checked.out.contains(part), "{part}: {}", checked.out);
        }

        let alerting = "isobar: {alertmanager_file: am.yml, alerting: {fallback: {a: [b]}}}\n";
        for (receivers, words) in [
            ("[{name: c}]", "undefined receiver \"a\""),
            ("[{name: a, webhook_configs: [{url: 'http://x', http_config: {nope: 1}}]}]", "webhook[0]: "),
            ("[{name: a}]", "undefined receiver \"b\""),
        ] {
            let text = format!("route: {{receiver: a}}\nreceivers: {receivers}\ntracing: {{}}\n");
            std::fs::write(dir.path().join("am.yml"), text).unwrap();
            let checked = run_check(dir.path(), alerting);
            assert!(!checked.good && checked.err.contains(words), "{checked:?}");
        }
        let checked = run_check(dir.path(), "isobar: {alertmanager_file: am.yml}\n");
        assert!(checked.good && checked.out.contains("NOTE: tracing"), "{checked:?}");

        let missing = "scrape_configs:\n- job_name: a\n  authorization: {credentials_file: nope}\n";
        let checked = run_check(dir.path(), missing);
        assert!(
            !checked.good && checked.err.contains("error checking authorization credentials file"),
            "{checked:?}"
        );

        std::fs::write(dir.path().join("ca.pem"), "no certificate").unwrap();
        for (http, words) in [
            ("tls_config: {ca_file: ca.pem}", "CA cert"),
            ("proxy_url: 'ftp://a'", "must be one of http, https"),
        ] {
            let unusable = format!("scrape_configs:\n- job_name: a\n  {http}\n");
            let checked = run_check(dir.path(), &unusable);
            assert!(!checked.good && checked.err.contains(words), "{checked:?}");
        }

        std::fs::write(dir.path().join("targets.json"), r#"[{"targets": ["http://a/"]}]"#).unwrap();
        let checked = run_check(dir.path(), good);
        assert!(!checked.good && checked.err.contains("is not a valid hostname"), "{checked:?}");
    }

    #[test]
    fn only_external_files_may_be_missing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("prometheus.yml");
        let options = Options::parse_from(["check", "--allow-missing-external-files", "prometheus.yml"]);
        for (file, is_good) in
            [("/nonexistent/a.yml", true), ("../nonexistent/a.yml", true), ("a.yml", false)]
        {
            std::fs::write(&path, format!("rule_files: [{file}]\nisobar: {{alertmanager_file: {file}}}\n"))
                .unwrap();
            let checked = check(&path, &options, &ParseOptions::default(), &|_| None);
            assert_eq!((checked.good, checked.out.contains("WARNING")), (is_good, is_good), "{checked:?}");
        }
    }

    #[test]
    fn mistakes_name_their_place() {
        let dir = tempfile::tempdir().unwrap();
        let checked = run_check(dir.path(), "scrape_configs:\n- job_name: a\n  scrap_interval: 1s\n");
        assert!(!checked.good);
        assert!(
            checked.err.contains("prometheus.yml:3:3: field scrap_interval not found"),
            "{}",
            checked.err
        );
    }
}
