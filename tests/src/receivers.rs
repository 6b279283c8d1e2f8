//! A mock receiver that records notifications and responds as configured, and a rule that triggers them.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use model::seam::{Clock as _, SystemClock};
use parking_lot::{Condvar, Mutex};
use serde_json::Value;

/// What came.
#[derive(Clone, Debug, Default)]
pub struct Received {
    /// The path.
    pub path: String,
    /// Headers, their names in lower case.
    pub headers: BTreeMap<String, String>,
    /// The body, which is JSON.
    pub body: Value,
    /// When it was there, ms since 1970.
    pub at: i64,
    /// The status that it was answered with; 0 = not answered yet, or never.
    pub status: u16,
}

/// How a path answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Manner {
    /// With this status.
    Status(u16),
    /// With 429, and the wish to be left alone for so many seconds.
    Busy(u32),
    /// With 422 when the body contains this word.
    Rejects(&'static str),
    /// With 200, after so long.
    Late(Duration),
    /// With 200, and the connection ends before the body.
    Cut,
    /// Not before it has another manner.
    Held,
}

#[derive(Default)]
struct Seen {
    got: Vec<Received>,
    /// By path, where it is not a status of 200.
    manners: BTreeMap<String, Manner>,
    /// Connections that began with a TLS handshake, which nobody here knows.
    handshakes: u64,
}

type Shared = (Mutex<Seen>, Condvar);

/// Receivers by path. `/hang…` never answers, `/endless…` answers with an error without an end, others say `ok`.
#[derive(Clone)]
pub struct Receivers {
    /// `127.0.0.1:PORT`.
    pub address: String,
    seen: Arc<Shared>,
}

impl Receivers {
    /// Starts it.
    ///
    /// # Errors
    /// No port is free.
    pub fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let receivers = Self { address: listener.local_addr()?.to_string(), seen: Arc::default() };
        let seen = Arc::clone(&receivers.seen);
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let seen = Arc::clone(&seen);
                // A sender that gives up ends it.
                std::thread::spawn(move || answer(stream, &seen));
            }
        });
        Ok(receivers)
    }

    /// From now on `path` answers with `status`.
    pub fn refuse(&self, path: &str, status: u16) {
        self.set(path, Manner::Status(status));
    }

    /// From now on `path` answers so; those that are held, too.
    pub fn set(&self, path: &str, manner: Manner) {
        self.seen.0.lock().manners.insert(path.to_owned(), manner);
        self.seen.1.notify_all();
    }

    /// How often somebody wanted to talk TLS.
    pub fn handshakes(&self) -> u64 {
        self.seen.0.lock().handshakes
    }

    /// What `path` got so far.
    pub fn got(&self, path: &str) -> Vec<Received> {
        self.seen.0.lock().got.iter().filter(|received| received.path == path).cloned().collect()
    }

    /// The first body that `path` got of which `wanted` holds.
    pub fn find(&self, path: &str, wanted: impl Fn(&Value) -> bool) -> Option<Value> {
        self.got(path).into_iter().map(|received| received.body).find(|body| wanted(body))
    }
}

fn answer(mut stream: TcpStream, (seen, changed): &Shared) -> Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    if reader.fill_buf()?.first() == Some(&0x16) {
        seen.lock().handshakes += 1;
        return Ok(stream.write_all(b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\n\r\n")?);
    }
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line)? == 0 {
            return Ok(());
        }
        let path = line.split(' ').nth(1).context("a path")?.to_owned();
        let mut received = Received { path: path.clone(), ..Received::default() };
        loop {
            let mut header = String::new();
            reader.read_line(&mut header)?;
            let Some((name, value)) = header.trim().split_once(':') else { break };
            received.headers.insert(name.to_ascii_lowercase(), value.trim().to_owned());
        }
        let length = received.headers.get("content-length").map_or(Ok(0), |length| length.parse())?;
        let mut body = vec![0; length];
        reader.read_exact(&mut body)?;
        received.body = serde_json::from_slice(&body)?;
        received.at = SystemClock::new().now_ms();
        let (number, manner) = {
            let mut seen = seen.lock();
            let number = seen.got.len();
            seen.got.push(received);
            let is_held = |seen: &mut Seen| seen.manners.get(&path) == Some(&Manner::Held);
            changed.wait_while(&mut seen, is_held);
            (number, seen.manners.get(&path).copied().unwrap_or(Manner::Status(200)))
        };
        if path.starts_with("/hang") {
            // Until the sender gives up.
            reader.read_to_end(&mut Vec::new())?;
            return Ok(());
        }
        if path.starts_with("/endless") {
            stream.write_all(b"HTTP/1.1 500 Internal Server Error\r\ncontent-length: 99999999999\r\n\r\n")?;
            loop {
                stream.write_all(&[b'x'; 65536])?;
            }
        }
        let (status, more) = match manner {
            Manner::Status(status) => (status, String::new()),
            Manner::Busy(seconds) => (429, format!("retry-after: {seconds}\r\n")),
            Manner::Late(pause) => {
                // Until then, or until the sender gives up.
                stream.set_read_timeout(Some(pause))?;
                if reader.fill_buf().is_ok_and(<[u8]>::is_empty) {
                    return Ok(());
                }
                stream.set_read_timeout(None)?;
                (200, String::new())
            }
            Manner::Rejects(word) if String::from_utf8_lossy(&body).contains(word) => (422, String::new()),
            Manner::Cut | Manner::Held | Manner::Rejects(_) => (200, String::new()),
        };
        seen.lock().got[number].status = status;
        let head = format!("HTTP/1.1 {status} As Told\r\n{more}content-length: 2\r\n\r\n");
        if manner == Manner::Cut {
            return Ok(stream.write_all(head.as_bytes())?);
        }
        stream.write_all(format!("{head}ok").as_bytes())?;
    }
}

/// The alert `High` holds while `answer`, which is 42, is above `limit`.
pub fn rules(limit: u32) -> String {
    format!(
        "groups:
- name: first
  rules:
  - record: answer
    expr: vector(42)
    labels: {{job: deep}}
  - alert: High
    expr: answer > {limit}
    labels: {{severity: page}}
    annotations: {{summary: 'answer of {{{{ $labels.job }}}} is {{{{ $value }}}} <!channel>'}}
"
    )
}
