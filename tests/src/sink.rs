//! A receiver of remote write 1.0 that checks the protocol, records accepted samples, and responds as
//! configured. It reads requests by the specification, with nothing of the binary under test.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;

/// A series: its labels, sorted.
pub type Labels = BTreeMap<String, String>;

/// What came so far.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// Samples that were taken, by series, in the order of arrival: timestamp (ms), value.
    pub taken: BTreeMap<Labels, Vec<(i64, f64)>>,
    /// Headers of the last request, their names in lower case.
    pub headers: BTreeMap<String, String>,
    /// Requests that were refused.
    pub refused: usize,
    /// What was wrong with requests.
    pub errors: Vec<String>,
}

/// The receiver.
#[derive(Clone)]
pub struct Sink {
    /// `127.0.0.1:PORT`.
    pub address: String,
    seen: Arc<Mutex<(Seen, u16)>>,
}

impl Sink {
    /// Starts it.
    ///
    /// # Errors
    /// No port is free.
    pub fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let sink = Self { address: listener.local_addr()?.to_string(), seen: Arc::default() };
        sink.answer_with(204);
        let seen = Arc::clone(&sink.seen);
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let seen = Arc::clone(&seen);
                std::thread::spawn(move || {
                    // A sender that goes away ends the connection, in the middle of a request too.
                    let _ = answer(stream, &seen);
                });
            }
        });
        Ok(sink)
    }

    /// From now on it answers with `status`; what is not 2xx is not taken.
    pub fn answer_with(&self, status: u16) {
        self.seen.lock().1 = status;
    }

    /// What came so far.
    pub fn seen(&self) -> Seen {
        self.seen.lock().0.clone()
    }

    /// The samples of the series with this name and these labels beside others.
    pub fn samples(&self, name: &str, labels: &[(&str, &str)]) -> Vec<(i64, f64)> {
        let has =
            |series: &Labels, label: &str, value: &str| series.get(label).is_some_and(|found| found == value);
        let seen = self.seen.lock();
        let found = seen.0.taken.iter().find(|(series, _)| {
            has(series, "__name__", name) && labels.iter().all(|(label, value)| has(series, label, value))
        });
        found.map_or(Vec::new(), |(_, samples)| samples.clone())
    }
}

fn answer(mut stream: TcpStream, shared: &Mutex<(Seen, u16)>) -> Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line)? == 0 {
            return Ok(());
        }
        let mut headers = BTreeMap::new();
        loop {
            let mut header = String::new();
            reader.read_line(&mut header)?;
            let Some((name, value)) = header.trim().split_once(':') else { break };
            headers.insert(name.to_ascii_lowercase(), value.trim().to_owned());
        }
        let length = headers.get("content-length").context("a length")?.parse()?;
        let mut body = vec![0; length];
        reader.read_exact(&mut body)?;
        let status = {
            let mut shared = shared.lock();
            let status = shared.1;
            let seen = &mut shared.0;
            match read(&line, &headers, &body) {
                Err(error) => seen.errors.push(format!("{error:#}")),
                Ok(_) if status / 100 != 2 => seen.refused += 1,
                Ok(samples) => {
                    for (series, found) in samples {
                        seen.taken.entry(series).or_default().extend(found);
                    }
                }
            }
            seen.headers = headers;
            status
        };
        write!(stream, "HTTP/1.1 {status} Said\r\ncontent-length: 0\r\n\r\n")?;
    }
}

/// The samples of one series: time in ms, value.
type OneSeries = (Labels, Vec<(i64, f64)>);

fn read(line: &str, headers: &BTreeMap<String, String>, body: &[u8]) -> Result<Vec<OneSeries>> {
    ensure!(line.starts_with("POST /"), "{line:?}");
    for (name, value) in [
        ("content-encoding", "snappy"),
        ("content-type", "application/x-protobuf"),
        ("x-prometheus-remote-write-version", "0.1.0"),
    ] {
        ensure!(headers.get(name).is_some_and(|found| found == value), "{name} in {headers:?}");
    }
    ensure!(headers.contains_key("user-agent"), "no user agent");
    let body = snap::raw::Decoder::new().decompress_vec(body)?;
    let mut all = Vec::new();
    for (_, series) in fields(&body)?.into_iter().filter(|(number, _)| *number == 1) {
        let (mut labels, mut samples) = (Labels::new(), Vec::new());
        let mut before = String::new();
        for (number, field) in fields(series.bytes()?)? {
            let inner = fields(field.bytes()?)?;
            let of = |number| inner.iter().find(|(found, _)| *found == number).map(|(_, field)| field);
            if number == 1 {
                let text = |number| {
                    anyhow::Ok(String::from_utf8(of(number).context("a string")?.bytes()?.to_vec())?)
                };
                let (name, value) = (text(1)?, text(2)?);
                ensure!(
                    name > before && !value.is_empty(),
                    "labels out of order or empty: {before}, {name}={value}"
                );
                before.clone_from(&name);
                labels.insert(name, value);
            } else if number == 2 {
                let number = |number| match of(number) {
                    Some(Field::Number(value)) => *value,
                    _ => 0,
                };
                samples.push((number(2) as i64, f64::from_bits(number(1))));
            }
        }
        all.push((labels, samples));
    }
    Ok(all)
}

/// The value of a protobuf field.
enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

impl<'a> Field<'a> {
    fn bytes(&self) -> Result<&'a [u8]> {
        match self {
            Self::Bytes(bytes) => Ok(bytes),
            Self::Number(_) => anyhow::bail!("a number where a message should be"),
        }
    }
}

fn fields(mut rest: &[u8]) -> Result<Vec<(u64, Field<'_>)>> {
    let mut all = Vec::new();
    while !rest.is_empty() {
        let tag = varint(&mut rest)?;
        let field = match tag & 7 {
            0 => Field::Number(varint(&mut rest)?),
            1 => {
                let (bytes, after) = rest.split_first_chunk().context("8 bytes")?;
                rest = after;
                Field::Number(u64::from_le_bytes(*bytes))
            }
            2 => {
                let length = varint(&mut rest)? as usize;
                let (bytes, after) = rest.split_at_checked(length).context("a message")?;
                rest = after;
                Field::Bytes(bytes)
            }
            other => anyhow::bail!("wire type {other}"),
        };
        all.push((tag >> 3, field));
    }
    Ok(all)
}

fn varint(rest: &mut &[u8]) -> Result<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (byte, after) = rest.split_first().context("a varint")?;
        *rest = after;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    anyhow::bail!("a varint without an end")
}

/// Starts a server that responds to each request with what `respond` makes of its head and body; gives its address.
///
/// # Errors
/// No port is free.
pub fn mock(respond: impl Fn(&str, &[u8]) -> (u16, String) + Send + Sync + 'static) -> Result<String> {
    let (listener, respond) = (TcpListener::bind("127.0.0.1:0")?, Arc::new(respond));
    let address = listener.local_addr()?.to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let respond = Arc::clone(&respond);
            // A client that goes away ends the connection.
            std::thread::spawn(move || -> Result<()> {
                let mut reader = BufReader::new(stream.try_clone()?);
                let mut head = String::new();
                while reader.read_line(&mut head)? > 2 {}
                let lower = head.to_ascii_lowercase();
                let length = lower.lines().find_map(|line| line.strip_prefix("content-length: "));
                let mut body = vec![0; length.map_or(Ok(0), str::parse)?];
                reader.read_exact(&mut body)?;
                let (status, text) = respond(&head, &body);
                let length = text.len();
                let headers =
                    format!("connection: close\r\ncontent-type: text/plain\r\ncontent-length: {length}");
                Ok(write!(stream, "HTTP/1.1 {status} Said\r\n{headers}\r\n\r\n{text}")?)
            });
        }
    });
    Ok(address)
}
