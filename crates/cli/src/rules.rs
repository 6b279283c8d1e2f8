//! `isobar check rules` and `isobar test rules`. Arguments, output and exit codes match promtool: 0
//! success, 1 failure, 3 lint findings with `--lint-fatal`.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;
use config::features;
use engine::{EvalContext, Features, evaluate_promql_query, histograms};
use model::seam::fake::MemorySource;
use model::seam::{QueryBudget, SystemClock};
use model::{Histogram, StepGrid, TenantId};
use promql::ParseOptions;
use ruler::unit::{self, Engine, TestGroupResult, TestOptions};
use ruler::{CheckReport, Sample, to_instant_vector};

/// The exit code for fatal lint findings.
const LINT_EXIT_CODE: u8 = 3;
/// The memory limit of a query in a rule unit test, in bytes.
const MAX_QUERY_MEMORY_BYTES: u64 = 1 << 30;

#[derive(Parser, Debug)]
#[command(
    name = "isobar check rules",
    about = "Check rule files",
    disable_version_flag = true
)]
struct CheckRulesCommand {
    /// The rule files; defaults to standard input.
    files: Vec<String>,
    /// Lint checks to apply: all, duplicate-rules, none; separated by commas.
    #[arg(long, default_value = "duplicate-rules", value_delimiter = ',')]
    lint: Vec<String>,
    /// Exit with status 3 on lint errors.
    #[arg(long)]
    lint_fatal: bool,
    /// Ignore unknown fields.
    #[arg(long)]
    ignore_unknown_fields: bool,
    /// Feature names as for the server.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    enable_feature: Vec<String>,
}

#[derive(Parser, Debug)]
#[command(
    name = "isobar test rules",
    about = "Run unit tests of rules",
    disable_version_flag = true
)]
struct TestRulesCommand {
    /// The unit test files.
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// Run only test groups whose names match this regular expression; may be repeated.
    #[arg(long)]
    run: Vec<String>,
    /// Print a colored diff between expected and actual alerts.
    #[arg(long)]
    diff: bool,
    /// Log test progress to standard error, and dump all series at the end of each test.
    #[arg(long)]
    debug: bool,
    /// Also write the test results to this file as JUnit XML.
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,
    /// Ignore unknown fields in rule files.
    #[arg(long)]
    ignore_unknown_fields: bool,
    /// Feature names as for the server.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    enable_feature: Vec<String>,
}

/// Returns the parser options and engine features that the feature flags `names` enable, and prints
/// any warnings about the flags.
#[allow(clippy::print_stderr, reason = "this is the command line")]
fn parse_feature_flags(names: &[String]) -> (ParseOptions, Features) {
    let (enabled, warnings) = features::parse_feature_flags(names);
    for warning in warnings {
        eprintln!("isobar: {warning}");
    }
    (enabled.parser, enabled.engine)
}

/// Runs `isobar check rules` with the arguments that follow the command name.
#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is the command line"
)]
pub fn run_check_rules_command(args: Vec<String>) -> ExitCode {
    let command: CheckRulesCommand = match crate::parse_command_args("isobar check rules", args, 2)
    {
        Ok(command) => command,
        Err(code) => return code,
    };
    if let Some(unknown) = command
        .lint
        .iter()
        .find(|name| !["all", "duplicate-rules", "none", ""].contains(&name.as_str()))
    {
        println!("WARNING: unknown lint option: {unknown:?}");
    }

    let should_lint = command
        .lint
        .iter()
        .any(|name| name == "all" || name == "duplicate-rules");
    let (options, _) = parse_feature_flags(&command.enable_feature);
    let ignore_unknown_fields = command.ignore_unknown_fields;

    let mut has_invalid_file = false;
    let mut has_lint_findings = false;
    let mut print_report = |report: CheckReport| {
        print!("{}", report.stdout);
        eprint!("{}", report.stderr);
        has_invalid_file |= report.is_invalid;
        has_lint_findings |= report.has_lint_errors;
    };

    if command.files.is_empty() {
        let mut text = String::new();
        let text = std::io::stdin()
            .read_to_string(&mut text)
            .map(|_| text)
            .map_err(|error| error.to_string());
        print_report(ruler::check_rule_file_text(
            "standard input",
            "",
            text,
            should_lint,
            ignore_unknown_fields,
            &options,
        ));
    }
    for file in &command.files {
        let text = ruler::read_rule_file_text(Path::new(file));
        print_report(ruler::check_rule_file_text(
            file,
            file,
            text,
            should_lint,
            ignore_unknown_fields,
            &options,
        ));
    }

    match (has_invalid_file, has_lint_findings && command.lint_fatal) {
        (true, _) => ExitCode::FAILURE,
        (false, true) => ExitCode::from(LINT_EXIT_CODE),
        (false, false) => ExitCode::SUCCESS,
    }
}

/// Runs `isobar test rules` with the arguments that follow the command name.
#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is the command line"
)]
pub fn run_rule_tests(args: Vec<String>) -> ExitCode {
    let command: TestRulesCommand = match crate::parse_command_args("isobar test rules", args, 2) {
        Ok(command) => command,
        Err(code) => return code,
    };

    let name_pattern = match command.run.as_slice() {
        [] => None,
        patterns => match model::regex::Regex::compile_unanchored(&patterns.join("|")) {
            Ok(pattern) => Some(pattern),
            Err(error) => {
                eprintln!("isobar: --run: {error}");
                return ExitCode::from(2);
            }
        },
    };
    let selected = |name: &str| {
        name_pattern
            .as_ref()
            .is_none_or(|pattern| pattern.is_match(name))
    };

    let (options, features) = parse_feature_flags(&command.enable_feature);
    let engine = LocalEngine { options, features };
    let clock = SystemClock::new();
    let print_debug = |text: String| eprintln!("DEBUG: {text}");
    let test_options = TestOptions {
        selected: &selected,
        lenient: command.ignore_unknown_fields,
        diff: command.diff,
        debug: command.debug.then_some((&clock, &print_debug)),
    };

    let mut all_passed = true;
    let mut suites = String::new();
    for file in &command.files {
        println!("Processing test file: {}", file.display());
        let results = run_test_file(file, test_options, &engine);
        suites.push_str(&render_junit_suite(&file.to_string_lossy(), &results));
        let errors: Vec<String> = results.into_iter().flat_map(|(_, errors)| errors).collect();
        if errors.is_empty() {
            println!("  SUCCESS");
        } else {
            eprintln!("  FAILED:");
            for error in errors {
                eprintln!("{error}");
                println!();
            }
            all_passed = false;
        }
        println!();
    }

    if let Some(file) = &command.junit
        && let Err(error) = std::fs::write(file, format!("<testsuites>{suites}</testsuites>"))
    {
        eprintln!("isobar: --junit {}: {error}", file.display());
        return ExitCode::FAILURE;
    }
    if all_passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Renders the test results of one file as a JUnit `testsuite` element.
fn render_junit_suite(file: &str, results: &[TestGroupResult]) -> String {
    let escape_xml = |text: &str| {
        let is_allowed = |c: char| c == '\n' || c == '\t' || !c.is_control();
        let text: String = text.chars().filter(|c| is_allowed(*c)).collect();
        text.replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;")
            .replace('"', "&#34;")
    };

    let failures: usize = results.iter().map(|(_, errors)| errors.len()).sum();
    let cases = results.iter().map(|(name, errors)| {
        let errors: String = errors
            .iter()
            .map(|e| format!("<failure>{}</failure>", escape_xml(e)))
            .collect();
        format!(
            r#"<testcase name="{}">{errors}</testcase>"#,
            escape_xml(name)
        )
    });
    format!(
        r#"<testsuite name="{}" tests="{}" failures="{failures}" errors="0" skipped="0" timestamp="">{}</testsuite>"#,
        escape_xml(file),
        results.len(),
        cases.collect::<String>()
    )
}

/// Runs the tests in `file`. A problem with the file itself is reported as a failed test named
/// "unknown".
#[allow(clippy::print_stderr, reason = "this is the command line")]
fn run_test_file(
    file: &Path,
    test_options: TestOptions<'_>,
    engine: &LocalEngine,
) -> Vec<TestGroupResult> {
    let file_failure = |errors: Vec<String>| vec![("unknown".to_owned(), errors)];
    let text = match ruler::read_rule_file_text(file) {
        Ok(text) => text,
        Err(error) => return file_failure(vec![format!("{}: {error}", file.display())]),
    };
    let tests = match unit::parse_rule_unit_test_file(&text) {
        Ok(tests) => tests,
        Err(errors) => return file_failure(errors),
    };

    let mut files = Vec::new();
    let local = tests
        .rule_files
        .iter()
        .map(|pattern| (pattern, ruler::RuleScope::Local));
    for (pattern, scope) in local.chain(
        tests
            .global_rule_files
            .iter()
            .map(|pattern| (pattern, ruler::RuleScope::Global)),
    ) {
        let pattern = file.parent().unwrap_or(Path::new("")).join(pattern);
        let found = match golang::glob::expand_file_glob(&pattern.to_string_lossy()) {
            Ok(found) => found,
            Err(error) => return file_failure(vec![format!("{}: {error}", pattern.display())]),
        };
        if found.is_empty() {
            eprintln!("  WARNING: no file match pattern {}", pattern.display());
        }
        files.extend(found.into_iter().map(|file| (file, scope)));
    }

    let read = |path: &PathBuf| ruler::read_rule_file_text(path);
    unit::run_rule_unit_tests(&tests, &files, &read, test_options, engine, &engine.options)
}

/// Evaluates the PromQL of rule tests in this process.
struct LocalEngine {
    options: ParseOptions,
    features: Features,
}

impl Engine for LocalEngine {
    fn evaluate_instant(
        &self,
        data: &MemorySource,
        expr: &str,
        time: i64,
        interval: i64,
    ) -> Result<Vec<Sample>, String> {
        let tree = promql::parse(expr, &self.options).map_err(|error| error.to_string())?;
        let context = EvalContext {
            subquery_step_ms: interval,
            features: self.features,
            ..EvalContext::for_instant_query(
                TenantId::anonymous(),
                time,
                QueryBudget::new(MAX_QUERY_MEMORY_BYTES),
            )
        };
        let result =
            evaluate_promql_query(&tree, StepGrid::for_instant_query(time), data, &context)
                .map_err(|error| error.to_string())?;
        to_instant_vector(result.value).map_err(|error| error.message)
    }

    fn combine_histograms(
        &self,
        a: &Histogram,
        b: &Histogram,
        subtract: bool,
    ) -> Result<Histogram, String> {
        histograms::add_or_subtract_histograms(a, b, subtract).map_err(|error| error.to_string())
    }
}
