//! `isobar check rules` and `isobar test rules`: promtool's arguments, output and exit codes (0 good, 1 not, 3 lint findings with
//! `--lint-fatal`).

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;
use config::features;
use engine::{EvalContext, Features, evaluate, histograms};
use model::seam::fake::MemorySource;
use model::seam::{QueryBudget, SystemClock};
use model::{Histogram, StepGrid, TenantId};
use promql::ParseOptions;
use ruler::unit::{self, Engine, TestGroupResult, TestOptions};
use ruler::{CheckReport, Sample, vector};

/// Lint findings where they are fatal.
const LINT: u8 = 3;
/// The most memory that a query of a test may use, bytes.
const MAX_MEMORY: u64 = 1 << 30;

#[derive(Parser, Debug)]
#[command(name = "isobar check rules", about = "Check rule files", disable_version_flag = true)]
struct Check {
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
#[command(name = "isobar test rules", about = "Run unit tests of rules", disable_version_flag = true)]
struct Test {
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

/// What the features switch on.
#[allow(clippy::print_stderr, reason = "this is the command line")]
fn enable(names: &[String]) -> (ParseOptions, Features) {
    let (enabled, warnings) = features::enable(names);
    for warning in warnings {
        eprintln!("isobar: {warning}");
    }
    (enabled.parser, enabled.engine)
}

/// Runs `isobar check rules` with the arguments after it.
#[allow(clippy::print_stdout, clippy::print_stderr, reason = "this is the command line")]
pub fn check(args: Vec<String>) -> ExitCode {
    let check: Check = match crate::parse("isobar check rules", args, 2) {
        Ok(check) => check,
        Err(code) => return code,
    };
    if let Some(unknown) =
        check.lint.iter().find(|name| !["all", "duplicate-rules", "none", ""].contains(&name.as_str()))
    {
        println!("WARNING: unknown lint option: {unknown:?}");
    }
    let lint = check.lint.iter().any(|name| name == "all" || name == "duplicate-rules");
    let (options, _) = enable(&check.enable_feature);
    let lenient = check.ignore_unknown_fields;
    let (mut broken, mut linted) = (false, false);
    let mut say = |checked: CheckReport| {
        print!("{}", checked.out);
        eprint!("{}", checked.err);
        broken |= checked.broken;
        linted |= checked.linted;
    };
    if check.files.is_empty() {
        let mut text = String::new();
        let text =
            std::io::stdin().read_to_string(&mut text).map(|_| text).map_err(|error| error.to_string());
        say(ruler::check_text("standard input", "", text, lint, lenient, &options));
    }
    for file in &check.files {
        let text = ruler::read_text(Path::new(file));
        say(ruler::check_text(file, file, text, lint, lenient, &options));
    }
    match (broken, linted && check.lint_fatal) {
        (true, _) => ExitCode::FAILURE,
        (false, true) => ExitCode::from(LINT),
        (false, false) => ExitCode::SUCCESS,
    }
}

/// Runs `isobar test rules` with the arguments after it.
#[allow(clippy::print_stdout, clippy::print_stderr, reason = "this is the command line")]
pub fn test(args: Vec<String>) -> ExitCode {
    let test: Test = match crate::parse("isobar test rules", args, 2) {
        Ok(test) => test,
        Err(code) => return code,
    };
    let selected = match test.run.as_slice() {
        [] => None,
        patterns => match model::regex::Regex::anywhere(&patterns.join("|")) {
            Ok(pattern) => Some(pattern),
            Err(error) => {
                eprintln!("isobar: --run: {error}");
                return ExitCode::from(2);
            }
        },
    };
    let selected = |name: &str| selected.as_ref().is_none_or(|pattern| pattern.is_match(name));
    let (options, features) = enable(&test.enable_feature);
    let engine = Promql { options, features };
    let (clock, say) = (SystemClock::new(), |text: String| eprintln!("DEBUG: {text}"));
    let choice = TestOptions {
        selected: &selected,
        lenient: test.ignore_unknown_fields,
        diff: test.diff,
        debug: test.debug.then_some((&clock, &say)),
    };
    let (mut good, mut suites) = (true, String::new());
    for file in &test.files {
        println!("Processing test file: {}", file.display());
        let tested = test_file(file, choice, &engine);
        suites.push_str(&suite(&file.to_string_lossy(), &tested));
        let errors: Vec<String> = tested.into_iter().flat_map(|(_, errors)| errors).collect();
        if errors.is_empty() {
            println!("  SUCCESS");
        } else {
            eprintln!("  FAILED:");
            for error in errors {
                eprintln!("{error}");
                println!();
            }
            good = false;
        }
        println!();
    }
    if let Some(file) = &test.junit
        && let Err(error) = std::fs::write(file, format!("<testsuites>{suites}</testsuites>"))
    {
        eprintln!("isobar: --junit {}: {error}", file.display());
        return ExitCode::FAILURE;
    }
    if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// The tests of a file as JUnit has them.
fn suite(file: &str, tested: &[TestGroupResult]) -> String {
    let escaped = |text: &str| {
        let shown = |c: char| c == '\n' || c == '\t' || !c.is_control();
        let text: String = text.chars().filter(|c| shown(*c)).collect();
        text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&#34;")
    };
    let failures: usize = tested.iter().map(|(_, errors)| errors.len()).sum();
    let cases = tested.iter().map(|(name, errors)| {
        let errors: String = errors.iter().map(|e| format!("<failure>{}</failure>", escaped(e))).collect();
        format!(r#"<testcase name="{}">{errors}</testcase>"#, escaped(name))
    });
    format!(
        r#"<testsuite name="{}" tests="{}" failures="{failures}" errors="0" skipped="0" timestamp="">{}</testsuite>"#,
        escaped(file),
        tested.len(),
        cases.collect::<String>()
    )
}

/// What comes of a file with tests; what is wrong with the file itself as if a test without a name had failed.
#[allow(clippy::print_stderr, reason = "this is the command line")]
fn test_file(file: &Path, choice: TestOptions<'_>, engine: &Promql) -> Vec<TestGroupResult> {
    let failed = |errors: Vec<String>| vec![("unknown".to_owned(), errors)];
    let text = match ruler::read_text(file) {
        Ok(text) => text,
        Err(error) => return failed(vec![format!("{}: {error}", file.display())]),
    };
    let tests = match unit::parse(&text) {
        Ok(tests) => tests,
        Err(errors) => return failed(errors),
    };
    let mut files = Vec::new();
    let local = tests.rule_files.iter().map(|pattern| (pattern, ruler::RuleScope::Local));
    for (pattern, scope) in
        local.chain(tests.global_rule_files.iter().map(|pattern| (pattern, ruler::RuleScope::Global)))
    {
        let pattern = file.parent().unwrap_or(Path::new("")).join(pattern);
        let found = match discovery::glob::glob(&pattern.to_string_lossy()) {
            Ok(found) => found,
            Err(error) => return failed(vec![format!("{}: {error}", pattern.display())]),
        };
        if found.is_empty() {
            eprintln!("  WARNING: no file match pattern {}", pattern.display());
        }
        files.extend(found.into_iter().map(|file| (file, scope)));
    }
    let read = |path: &PathBuf| ruler::read_text(path);
    unit::run(&tests, &files, &read, choice, engine, &engine.options)
}

/// Evaluates in this process.
struct Promql {
    options: ParseOptions,
    features: Features,
}

impl Engine for Promql {
    fn instant(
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
            ..EvalContext::instant(TenantId::anonymous(), time, QueryBudget::new(MAX_MEMORY))
        };
        let answer =
            evaluate(&tree, StepGrid::instant(time), data, &context).map_err(|error| error.to_string())?;
        vector(answer.value).map_err(|error| error.message)
    }

    fn combine(&self, a: &Histogram, b: &Histogram, subtract: bool) -> Result<Histogram, String> {
        histograms::combine(a, b, subtract).map_err(|error| error.to_string())
    }
}
