//! `isobar federation`: the regions that a node queries, and the definitions that they share.

mod definitions;

use std::process::ExitCode;

use clap::Parser;
use http::Method;
use serde_json::Value;

use super::render::{format_bytes, json_array_field, json_str_field, render_table};
use super::{ServerFlags, parse_and_run_cli_command, request_api_data, request_api_json};

#[derive(Parser, Debug)]
#[command(
    name = "isobar federation",
    about = "Inspect the regions that a node queries, and the definitions that they share",
    disable_version_flag = true
)]
enum Command {
    /// Probe every endpoint of every region, and show request and traffic statistics.
    Status {
        #[command(flatten)]
        at: ServerFlags,
        /// Print the API response as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show in which regions each shared definition is in force, why not in others, and lost edits.
    Definitions {
        #[command(flatten)]
        at: ServerFlags,
        /// Print the API response as JSON, with the texts of lost edits.
        #[arg(long)]
        json: bool,
    },
    /// Make the node's region the home of shared definitions. All other regions then take its
    /// definitions in place of theirs.
    Appoint {
        #[command(flatten)]
        at: ServerFlags,
        /// Appoint it even if other regions have newer edits, or do not respond.
        #[arg(long)]
        accept_loss: bool,
    },
}

/// Runs `isobar federation` with the arguments that follow the command name.
pub fn run_federation_command(args: Vec<String>) -> ExitCode {
    parse_and_run_cli_command("isobar federation", args, async |command| match command {
        Command::Status { at, json } => {
            let status = request_api_data(&at, &Method::GET, "federation/status", "").await?;
            Ok(match json {
                true => format!("{status:#}\n"),
                false => render_region_status(json_array_field(&status, "regions")),
            })
        }
        Command::Definitions { at, json } => {
            let path = format!("definitions?all_tenants=true&lost_texts={json}");
            let status = request_api_data(&at, &Method::GET, &path, "").await?;
            Ok(match json {
                true => format!("{status:#}\n"),
                false => definitions::render_status(&status),
            })
        }
        Command::Appoint { at, accept_loss } => {
            let form = format!("accept_loss={accept_loss}");
            let response =
                request_api_json(&at, &Method::POST, "cluster/appoint_home", &form).await?;
            Ok(definitions::render_appointment(&response))
        }
    })
}

fn render_region_status(regions: &[Value]) -> String {
    if regions.is_empty() {
        return "this node serves only its own cluster: its configuration has no isobar.federation\n"
            .to_owned();
    }

    let mut rows = Vec::new();
    let mut endpoints = Vec::new();
    let mut warnings = String::new();
    for region in regions {
        let name = json_str_field(region, "name").to_owned();
        let bytes = |key: &str| format_bytes(region[key].as_u64().unwrap_or(0));
        let replica_of = region["copiesOf"]
            .as_str()
            .map(|primary| format!(", replica of {primary}"))
            .unwrap_or_default();
        rows.push(vec![
            name.clone(),
            if region["available"] == true {
                "available"
            } else {
                "UNAVAILABLE"
            }
            .to_owned(),
            format!("{}{replica_of}", json_str_field(region, "kind")),
            if region["required"] == true {
                "yes"
            } else {
                "no"
            }
            .to_owned(),
            region["requests"].to_string(),
            region["failures"].to_string(),
            bytes("sentBytes"),
            bytes("receivedBytes"),
            region["digestAgeSeconds"]
                .as_f64()
                .map_or("-".to_owned(), |age| format!("{age:.0} s old")),
        ]);

        for warning in json_array_field(region, "warnings")
            .iter()
            .filter_map(Value::as_str)
        {
            warnings.push_str(&format!("warning: region {name}: {warning}\n"));
        }
        for endpoint in json_array_field(region, "endpoints") {
            let outcome = match endpoint["seconds"].as_f64() {
                Some(seconds) => format!("responded in {:.1} ms", seconds * 1e3),
                // Control characters are replaced, because the error may contain text from the
                // remote server.
                None => {
                    format!(
                        "FAILED: {}",
                        json_str_field(endpoint, "error").replace(char::is_control, " ")
                    )
                }
            };
            endpoints.push(vec![
                name.clone(),
                json_str_field(endpoint, "url").to_owned(),
                outcome,
            ]);
        }
    }

    let header = [
        "REGION", "STATE", "KIND", "REQUIRED", "REQUESTS", "FAILED", "SENT", "RECEIVED", "DIGEST",
    ];
    format!(
        "{}\n{}{warnings}",
        render_table(&header, &rows),
        render_table(&["REGION", "ENDPOINT", "PROBE"], &endpoints)
    )
}
