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
    let time = |key: &str| status[key].as_str().unwrap_or_default();
    let mut text = match status["state"].as_str() {
        Some("none") => "This cluster has no record of a deletion.\n".to_owned(),
        Some("complete") => format!(
            "Erasure complete since {}, for all deletions until {}.\n",
            time("completedAt"),
            time("requestedAt")
        ),
        _ => format!(
            "Erasure running, for all deletions until {}.\n",
            time("requestedAt")
        ),
    };
    for (key, title) in [
        ("waitingFor", "It waits for:"),
        (
            "copies",
            "These copies may still hold the samples, and the erasure does not delete them:",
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
    while waits && status["state"] == "running" {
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
    match waits && status["state"] != "complete" {
        true => Err(render(&status).trim_end().to_owned()),
        false => Ok(render(&status)),
    }
}
