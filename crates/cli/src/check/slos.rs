//! `isobar check slos`: validates SLO files, and prints the rules that they expand to.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;
use promql::ParseOptions;
use ruler::{GroupSpec, RuleScope, SloPeriod};

/// Check SLO files in Sloth's format
#[derive(Parser, Debug)]
#[command(name = "isobar check slos", disable_version_flag = true)]
struct Options {
    /// The SLO files.
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// Print their rules as one rule file.
    #[arg(long)]
    print_rules: bool,
    /// Feature names as for the server.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    enable_feature: Vec<String>,
}

#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is the command line"
)]
pub(super) fn run_check_slos(args: Vec<String>) -> ExitCode {
    let options: Options = match crate::parse_command_args("isobar check slos", args, 2) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };

    let (enabled_features, warnings) =
        config::features::parse_feature_flags(&options.enable_feature);
    warnings
        .iter()
        .for_each(|warning| eprintln!("isobar: {warning}"));

    let mut defined_in = BTreeMap::new();
    let mut rules = String::new();
    let mut is_valid = true;
    for file in &options.files {
        match slo_file_to_rule_groups(file, &mut defined_in, &enabled_features.parser) {
            Ok(groups) if options.print_rules => {
                rules.extend(groups.iter().map(|group| group.to_yaml(0)))
            }
            Ok(groups) => println!(
                "{} SUCCESS: {} SLO{}",
                file.display(),
                groups.len(),
                if groups.len() == 1 { "" } else { "s" }
            ),
            Err(errors) => {
                is_valid = false;
                errors
                    .iter()
                    .for_each(|error| eprintln!("{} FAILED: {error}", file.display()));
            }
        }
    }

    if is_valid && options.print_rules {
        print!("groups:\n{rules}");
    }
    if is_valid {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

#[allow(clippy::print_stderr, reason = "this is the command line")]
fn slo_file_to_rule_groups<'p>(
    file: &'p Path,
    defined_in: &mut BTreeMap<String, &'p Path>,
    parser: &ParseOptions,
) -> Result<Vec<GroupSpec>, Vec<String>> {
    let text = config::read_text_file(file).map_err(|error| vec![error])?;
    let slos = ruler::parse_slos(&text, SloPeriod::default(), parser)?;
    for warning in config::slo_file_warnings(&slos, parser) {
        eprintln!("{} WARNING: {warning}", file.display());
    }

    let groups = slos
        .iter()
        .map(|slo| match defined_in.insert(slo.id(), file) {
            Some(other) => Err(format!(
                "the SLO {} is also defined in {}",
                slo.id(),
                other.display()
            )),
            None => slo.to_group_spec(RuleScope::Local, parser),
        });
    groups
        .collect::<Result<_, _>>()
        .map_err(|error| vec![error])
}
