//! Mocks of Slack (port 8010) and PagerDuty (8011). They print one line per notification and
//! respond as the real services do, including rejecting invalid requests. Used by `make demo`;
//! nothing here is part of the product.
//!
//! Usage: `example-receivers [PORT [PORT]]`. Port 0 picks a free port. The addresses are printed
//! first, one per line.

use std::io::{BufRead as _, BufReader, Error, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use serde_json::{Value, json};

/// The maximum request size, which is PagerDuty's own limit.
const MAX_BODY_BYTES: usize = 512 << 10;

/// The request handler of a mock service.
type Handler = fn(&Value) -> Outcome;

/// The result of handling a message: the line to print if the message is valid, and the status and
/// body of the response.
type Outcome = (Option<String>, &'static str, String);

/// Handles a message like a Slack incoming webhook: <https://api.slack.com/messaging/webhooks>.
fn handle_slack_message(message: &Value) -> Outcome {
    let attachment = &message["attachments"][0];
    let texts = [&attachment["title"], &attachment["text"], &message["text"]];
    let parts: Vec<&str> = texts
        .iter()
        .filter_map(|text| text.as_str())
        .filter(|text| !text.is_empty())
        .collect();
    if parts.is_empty() {
        return (None, "400 Bad Request", "no_text".into());
    }
    let channel = message["channel"].as_str().unwrap_or("its own channel");
    (
        Some(format!("{channel}: {}", parts.join(" · "))),
        "200 OK",
        "ok".into(),
    )
}

/// Handles an event like PagerDuty's Events API v2, whose schema is
/// <https://github.com/PagerDuty/api-schema/blob/main/reference/events-v2/openapiv3.json>.
fn handle_pagerduty_event(event: &Value) -> Outcome {
    let text = |value: &Value| {
        value
            .as_str()
            .filter(|text| !text.is_empty())
            .map(str::to_owned)
    };
    let action = text(&event["event_action"]);
    let payload = &event["payload"];
    let length = |value: &Value| value.as_str().unwrap_or_default().chars().count();
    let has_valid_payload = (1..=1024).contains(&length(&payload["summary"]))
        && length(&payload["source"]) > 0
        && ["critical", "error", "warning", "info"]
            .iter()
            .any(|severity| payload["severity"] == *severity);

    let key_lengths = (length(&event["routing_key"]), length(&event["dedup_key"]));
    match (key_lengths, action.as_deref()) {
        ((32, ..=255), Some("trigger")) if has_valid_payload => {}
        ((32, 1..=255), Some("acknowledge" | "resolve")) => {}
        _ => {
            let response = json!({"status": "invalid event", "message": "Event object is invalid"});
            return (None, "400 Bad Request", response.to_string());
        }
    }

    let response =
        json!({"status": "success", "message": "Event processed", "dedup_key": event["dedup_key"]});
    let summary = text(&payload["summary"]).unwrap_or_default();
    let link = text(&event["client_url"]).unwrap_or_default();
    (
        Some(format!("{}: {summary} {link}", action.unwrap_or_default())),
        "202 Accepted",
        response.to_string(),
    )
}

/// Reads an HTTP request and returns its body.
fn read_request_body(stream: &TcpStream) -> std::io::Result<Vec<u8>> {
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    let mut reader = BufReader::new(stream);

    let mut length = 0;
    loop {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        let (name, value) = line.split_once(':').unwrap_or((&line, ""));
        match name.trim().to_ascii_lowercase().as_str() {
            "" => break,
            "content-length" => length = value.trim().parse().map_err(Error::other)?,
            _ => {}
        }
    }

    if length > MAX_BODY_BYTES {
        return Err(Error::other(format!("a message of {length} bytes")));
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body)?;
    Ok(body)
}

#[allow(clippy::print_stdout, reason = "a program of its own")]
fn serve_mock_receiver_request(
    name: &str,
    mut stream: TcpStream,
    handler: Handler,
) -> std::io::Result<()> {
    let body = read_request_body(&stream)?;
    let (summary, status, response) = match serde_json::from_slice(&body) {
        Ok(message) => handler(&message),
        Err(_) => (None, "400 Bad Request", "invalid_payload".into()),
    };
    println!(
        "{name} {}",
        summary.unwrap_or_else(|| format!("refuses a message: {response}"))
    );
    write!(
        stream,
        "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{response}",
        response.len()
    )
}

#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::disallowed_methods,
    reason = "a program of its own"
)]
fn main() -> std::io::Result<()> {
    let mut ports: Vec<u16> = std::env::args()
        .skip(1)
        .filter_map(|a| a.parse().ok())
        .collect();
    for default in [8010, 8011].into_iter().skip(ports.len()) {
        ports.push(default);
    }

    let services: [(&'static str, Handler); 2] = [
        ("Slack", handle_slack_message),
        ("PagerDuty", handle_pagerduty_event),
    ];
    let mut threads = Vec::new();
    for ((name, handler), port) in services.into_iter().zip(ports) {
        let listener = TcpListener::bind(("127.0.0.1", port))?;
        println!("{name} {}", listener.local_addr()?);
        threads.push(std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if let Err(error) = serve_mock_receiver_request(name, stream, handler) {
                    eprintln!("{name}: a request failed: {error}");
                }
            }
        }));
    }

    for thread in threads {
        let _ = thread.join();
    }
    Ok(())
}
