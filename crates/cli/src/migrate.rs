//! `isobar migrate operator`: converts the Prometheus Operator's own objects to values of the Helm
//! chart.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Parser};
use operator::{Migration, MigrationOptions};
use promql::quote::escape_for_terminal;
use serde_json::{Value, json};

#[derive(Parser, Debug)]
#[command(
    name = "isobar migrate",
    about = "Convert the settings of another system"
)]
enum MigrateCommand {
    /// Convert a Prometheus and an Alertmanager object of the Prometheus Operator to values of the
    /// Helm chart.
    Operator(OperatorArgs),
}

#[derive(Args, Debug)]
struct OperatorArgs {
    /// The JSON output of `kubectl get` for the Prometheus, the Alertmanager, and the Secrets, Services, Ingresses, service
    /// accounts, monitors and Deployments of their namespace; - is standard input.
    objects: PathBuf,
    /// Directory for the generated files.
    #[arg(long, short, value_name = "DIR", default_value = ".")]
    output: PathBuf,
    /// Name of the Prometheus object, if there are several.
    #[arg(long, value_name = "NAME")]
    prometheus: Option<String>,
    /// Name of the Alertmanager object, if there are several.
    #[arg(long, value_name = "NAME")]
    alertmanager: Option<String>,
    /// Name of Isobar's Service.
    #[arg(long, value_name = "NAME", default_value = "isobar")]
    service: String,
}

fn read_objects(file: &Path) -> Result<Vec<Value>, String> {
    let mut bytes = Vec::new();
    let read = match file.to_str() {
        Some("-") => std::io::stdin().read_to_end(&mut bytes),
        _ => std::fs::File::open(file).and_then(|mut file| file.read_to_end(&mut bytes)),
    };
    read.map_err(|error| error.to_string())?;
    let list: Value = serde_json::from_slice(&bytes)
        .map_err(|error| format!("not the JSON output of kubectl: {error}"))?;
    Ok(list["items"]
        .as_array()
        .cloned()
        .unwrap_or_else(|| vec![list]))
}

/// Returns the converted settings that Isobar would reject. Some are first used when the old servers
/// are off, which is too late to find out.
fn find_invalid_settings(migration: &Migration) -> Vec<String> {
    let config = &migration.values["config"];
    let jobs = &migration.secret["stringData"]["scrape-configs.yml"];
    [
        (
            "values.yaml",
            json!({"global": config["global"], "alerting": config["alerting"]}).to_string(),
        ),
        (
            "takeover.yaml",
            json!({"remote_write": migration.takeover_values["config"]["remote_write"]})
                .to_string(),
        ),
        (
            "secret.yaml",
            format!(
                "global: {}\n{}",
                config["global"],
                jobs.as_str().unwrap_or_default()
            ),
        ),
    ]
    .into_iter()
    .filter_map(|(file, text)| {
        config::load_config_from_str(&text, file, Path::new(""), &|_| None).err()
    })
    .flat_map(|error| {
        error
            .problems
            .into_iter()
            .map(move |it| format!("{}: {}", error.file, it.message))
    })
    .collect()
}

/// Writes the files. Returns the report, and whether Isobar accepts them.
fn migrate(args: OperatorArgs) -> Result<(String, bool), String> {
    let objects = read_objects(&args.objects)
        .map_err(|error| format!("{}: {error}", args.objects.display()))?;
    let options = MigrationOptions {
        prometheus: args.prometheus,
        alertmanager: args.alertmanager,
        service: args.service,
    };
    let migration = Migration::from_objects(&objects, &options)?;

    let lines = |names: &[String]| {
        names
            .iter()
            .map(|name| format!("{name}\n"))
            .collect::<String>()
    };
    let mut report = String::new();
    for (name, contents, purpose) in [
        (
            "values.yaml",
            format!("{:#}\n", migration.values),
            "values of the chart",
        ),
        (
            "takeover.yaml",
            format!("{:#}\n", migration.takeover_values),
            "further values, for when the old servers are off",
        ),
        (
            "secret.yaml",
            format!("{:#}\n", migration.secret),
            "a Secret with the additional scrape configurations",
        ),
        (
            "keep.txt",
            lines(&migration.kept_objects),
            "the objects that must outlast the old servers",
        ),
        (
            "services.txt",
            lines(&migration.services),
            "the Services that Isobar takes over",
        ),
    ] {
        let path = args.output.join(name);
        std::fs::create_dir_all(&args.output)
            .and_then(|()| durable_file::replace(&path, contents.as_bytes()))
            .map_err(|error| format!("{}: {error}", path.display()))?;
        report += &format!("Wrote {}: {purpose}\n", path.display());
    }
    let invalid = find_invalid_settings(&migration);
    for (title, fields) in [
        (
            "Not carried over, although they affect samples or alerts:",
            &migration.lost_fields,
        ),
        (
            "Not carried over, because they describe the old pods; the chart has its own values:",
            &migration.pod_fields,
        ),
        (
            "Isobar rejects these settings; correct them in the files:",
            &invalid,
        ),
    ] {
        if !fields.is_empty() {
            report += &format!("\n{title}\n");
            report.extend(
                fields
                    .iter()
                    .map(|field| format!("  {}\n", escape_for_terminal(field))),
            );
        }
    }
    Ok((report, invalid.is_empty()))
}

/// Runs `isobar migrate` with the arguments that follow the command name.
#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is the command line"
)]
pub(crate) fn run_migrate_command(args: Vec<String>) -> ExitCode {
    let MigrateCommand::Operator(args) = match crate::parse_command_args("isobar migrate", args, 2)
    {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    match migrate(args) {
        Ok((report, is_valid)) => {
            print!("{report}");
            ExitCode::from(u8::from(!is_valid))
        }
        Err(message) => {
            eprintln!("isobar migrate: {}", escape_for_terminal(&message));
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_converted_setting_that_isobar_rejects_is_named() {
        let invalid = |endpoint: Value| {
            let object = json!({"kind": "Prometheus", "metadata": {"name": "a"}, "spec": {"remoteWrite": [endpoint]}});
            let options = MigrationOptions {
                service: "isobar".into(),
                ..MigrationOptions::default()
            };
            find_invalid_settings(&Migration::from_objects(&[object], &options).unwrap())
        };
        let identity = json!({"cloud": "AzurePublic", "managedIdentity": {"clientId": "00000000-0000-0000-0000-000000000000"}});
        let queue = json!({"retryOnRateLimit": true, "maxRetries": 1});
        assert_eq!(
            invalid(json!({"url": "https://a", "azureAd": identity, "queueConfig": queue})),
            [""; 0]
        );
        let found = invalid(json!({"url": "https://a", "fieldOfTomorrow": 1}));
        assert!(
            found[0].starts_with("takeover.yaml: ") && found[0].contains("field_of_tomorrow"),
            "{found:?}"
        );
    }
}
