//! `isobar cluster erasure`: shows whether deleted samples have left the cluster's files.

use std::time::Duration;

use http::Method;
use serde_json::Value;

use super::{ServerFlags, request_api_data};

const POLL_INTERVAL: Duration = Duration::from_secs(5);

fn lines(list: &Value) -> impl Iterator<Item = &str> {
    (list.as_array().into_iter().flatten()).filter_map(Value::as_str)
}

fn render(status: &Value) -> String {
    let time = |time: &Value| time.as_str().unwrap_or_default().to_owned();
    let mut text = String::new();
    if let complete @ Value::Object(_) = &status["complete"] {
        let (since, until) = (
            time(&complete["completedAt"]),
            time(&complete["requestedAt"]),
        );
        text += &format!("Erasure complete since {since}, for all deletions until {until}.\n");
    }
    match status["state"].as_str() {
        Some("none") => text += "This cluster has no record of a deletion.\n",
        Some("complete") => {}
        _ => {
            text += &format!(
                "Erasure running, for deletions until {}.\n",
                time(&status["requestedAt"])
            )
        }
    }
    for (key, title) in [
        ("waitingFor", "It waits for:"),
        (
            "copies",
            "These copies may still hold deleted samples, and the erasure does not delete them:",
        ),
    ] {
        let list = String::from_iter(lines(&status[key]).map(|line| format!("  {line}\n")));
        if !list.is_empty() {
            text += &format!("\n{title}\n{list}");
        }
    }
    text
}

#[allow(clippy::print_stderr, reason = "shows the progress of a long wait")]
pub(super) async fn show(server: &ServerFlags, waits: bool) -> Result<String, String> {
    let read = || request_api_data(server, &Method::GET, "cluster/erasure", "");
    let mut status = read().await?;
    let mut shown = Value::Null;
    // Deletions after this moment are not waited for.
    let round = status["round"].as_u64();
    let is_done = |status: &Value| status["complete"]["round"].as_u64() >= round;
    while waits && status["state"] == "running" && !is_done(&status) {
        if status["waitingFor"] != shown {
            shown = status["waitingFor"].clone();
            lines(&shown).for_each(|line| eprintln!("{line}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        // The wait can outlast restarts of the node.
        match read().await {
            Ok(current) => status = current,
            Err(error) => {
                status["waitingFor"] = vec![format!("the status is unknown: {error}")].into()
            }
        }
    }
    match waits && !is_done(&status) {
        true => Err(render(&status).trim_end().to_owned()),
        false => Ok(render(&status)),
    }
}
