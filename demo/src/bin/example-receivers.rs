//! Mocks of Slack (port 8010) and PagerDuty (8011): they print one line per notification and respond as the
//! services do, also to requests that those would reject. Used by `make demo`; nothing here is part of the
//! product.
//!
//! Usage: `example-receivers [PORT [PORT]]`; port 0 takes a free one. The addresses are printed first, one a line.

use std::io::{BufRead as _, BufReader, Error, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use serde_json::{Value, json};

/// Larger requests are refused: PagerDuty's own limit.
const MOST_BYTES: usize = 512 << 10;

/// What a service says to a body.
type Judge = fn(&Value) -> Verdict;

/// What a service makes of a message: what it prints, if the message is good; status and body of its answer.
type Verdict = (Option<String>, &'static str, String);

/// Incoming webhooks of Slack.
fn slack(message: &Value) -> Verdict {
    let attachment = &message["attachments"][0];
    let texts = [&attachment["title"], &attachment["text"], &message["text"]];
    let said: Vec<&str> =
        texts.iter().filter_map(|text| text.as_str()).filter(|text| !text.is_empty()).collect();
    if said.is_empty() {
        return (None, "400 Bad Request", "no_text".into());
    }
    let channel = message["channel"].as_str().unwrap_or("its own channel");
    (Some(format!("{channel}: {}", said.join(" · "))), "200 OK", "ok".into())
}

/// PagerDuty's Events API v2.
fn pagerduty(event: &Value) -> Verdict {
    let text = |value: &Value| value.as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    let action = text(&event["event_action"]);
    let payload = &event["payload"];
    let is_whole = ["summary", "source", "severity"].iter().all(|field| text(&payload[field]).is_some());
    match (text(&event["routing_key"]), action.as_deref()) {
        (Some(_), Some("trigger")) if is_whole => {}
        (Some(_), Some("acknowledge" | "resolve")) if text(&event["dedup_key"]).is_some() => {}
        _ => {
            let answer = json!({"status": "invalid event", "message": "Event object is invalid"});
            return (None, "400 Bad Request", answer.to_string());
        }
    }
    let answer = json!({"status": "success", "message": "Event processed", "dedup_key": event["dedup_key"]});
    let summary = text(&payload["summary"]).unwrap_or_default();
    (Some(format!("{}: {summary}", action.unwrap_or_default())), "202 Accepted", answer.to_string())
}

/// The body of a request.
fn read(stream: &TcpStream) -> std::io::Result<Vec<u8>> {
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
    if length > MOST_BYTES {
        return Err(Error::other(format!("a message of {length} bytes")));
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body)?;
    Ok(body)
}

#[allow(clippy::print_stdout, reason = "a program of its own")]
fn serve(name: &str, mut stream: TcpStream, judge: Judge) -> std::io::Result<()> {
    let body = read(&stream)?;
    let (said, status, answer) = match serde_json::from_slice(&body) {
        Ok(message) => judge(&message),
        Err(_) => (None, "400 Bad Request", "invalid_payload".into()),
    };
    println!("{name} {}", said.unwrap_or_else(|| format!("refuses a message: {answer}")));
    write!(
        stream,
        "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{answer}",
        answer.len()
    )
}

#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::disallowed_methods,
    reason = "a program of its own"
)]
fn main() -> std::io::Result<()> {
    let mut ports: Vec<u16> = std::env::args().skip(1).filter_map(|a| a.parse().ok()).collect();
    for default in [8010, 8011].into_iter().skip(ports.len()) {
        ports.push(default);
    }
    let services: [(&'static str, Judge); 2] = [("Slack", slack), ("PagerDuty", pagerduty)];
    let mut threads = Vec::new();
    for ((name, judge), port) in services.into_iter().zip(ports) {
        let listener = TcpListener::bind(("127.0.0.1", port))?;
        println!("{name} {}", listener.local_addr()?);
        threads.push(std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if let Err(error) = serve(name, stream, judge) {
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
