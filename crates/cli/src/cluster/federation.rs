//! `isobar federation status`: the regions that a node queries, and whether each of their endpoints responds.

use std::process::ExitCode;

use clap::Parser;
use http::Method;
use serde_json::Value;

use super::render::{list, size, table, text};
use super::{At, call, run_as};

#[derive(Parser, Debug)]
#[command(
    name = "isobar federation",
    about = "Inspect the regions that a node queries",
    disable_version_flag = true
)]
enum Command {
    /// Probe every endpoint of every region, and show request and traffic statistics.
    Status {
        #[command(flatten)]
        at: At,
        /// Print the API response as JSON.
        #[arg(long)]
        json: bool,
    },
}

/// Runs `isobar federation` with the arguments after it.
pub fn run(args: Vec<String>) -> ExitCode {
    run_as("isobar federation", args, async |Command::Status { at, json }| {
        let status = call(&at, &Method::GET, "federation/status", "").await?;
        Ok(if json { format!("{status:#}\n") } else { draw(list(&status, "regions")) })
    })
}

fn draw(regions: &[Value]) -> String {
    if regions.is_empty() {
        return "this node serves only its own cluster: its configuration has no isobar.federation\n"
            .to_owned();
    }
    let (mut rows, mut endpoints) = (Vec::new(), Vec::new());
    let mut warnings = String::new();
    for region in regions {
        let name = text(region, "name").to_owned();
        let bytes = |key: &str| size(region[key].as_u64().unwrap_or(0));
        let copies = region["copiesOf"].as_str().map(|of| format!(", replica of {of}")).unwrap_or_default();
        rows.push(vec![
            name.clone(),
            if region["available"] == true { "available" } else { "UNAVAILABLE" }.to_owned(),
            format!("{}{copies}", text(region, "kind")),
            if region["required"] == true { "yes" } else { "no" }.to_owned(),
            region["requests"].to_string(),
            region["failures"].to_string(),
            bytes("sentBytes"),
            bytes("receivedBytes"),
            region["digestAgeSeconds"].as_f64().map_or("-".to_owned(), |age| format!("{age:.0} s old")),
        ]);
        for warning in list(region, "warnings").iter().filter_map(Value::as_str) {
            warnings.push_str(&format!("warning: region {name}: {warning}\n"));
        }
        for endpoint in list(region, "endpoints") {
            let outcome = match endpoint["seconds"].as_f64() {
                Some(seconds) => format!("responded in {:.1} ms", seconds * 1e3),
                // It may hold what the other side sent.
                None => format!("FAILED: {}", text(endpoint, "error").replace(char::is_control, " ")),
            };
            endpoints.push(vec![name.clone(), text(endpoint, "url").to_owned(), outcome]);
        }
    }
    let head = ["REGION", "STATE", "KIND", "REQUIRED", "REQUESTS", "FAILED", "SENT", "RECEIVED", "DIGEST"];
    format!("{}\n{}{warnings}", table(&head, &rows), table(&["REGION", "ENDPOINT", "PROBE"], &endpoints))
}
