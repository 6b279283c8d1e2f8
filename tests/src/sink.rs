//! A mock remote write 1.0 endpoint that checks the protocol, records accepted samples, and
//! responds as configured. It decodes requests according to the specification and shares no code
//! with the binary under test.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use testkit::mock_http::{BackgroundServer, RecordedRequest, http_response};

/// The sorted labels of a series.
pub type Labels = BTreeMap<String, String>;

/// A record of the requests that a [`Sink`] has received.
#[derive(Clone, Debug, Default)]
pub struct SinkRecord {
    /// Accepted samples by series, as (timestamp in ms, value) in order of arrival.
    pub accepted: BTreeMap<Labels, Vec<(i64, f64)>>,
    /// The headers of the last request, with lowercase names.
    pub headers: BTreeMap<String, String>,
    /// The number of requests rejected with the configured status.
    pub rejected: usize,
    /// The protocol errors found in requests.
    pub errors: Vec<String>,
}

/// A mock remote write endpoint.
#[derive(Clone)]
pub struct Sink {
    /// The address that the mock endpoint listens on, as `127.0.0.1:PORT`.
    pub address: String,
    state: Arc<Mutex<(SinkRecord, u16)>>,
}

impl Sink {
    /// Starts the mock remote write endpoint, which initially responds with 204.
    ///
    /// # Errors
    /// Fails if no port is free.
    pub fn start() -> Result<Self> {
        let state = Arc::new(Mutex::new((SinkRecord::default(), 204)));
        let shared = Arc::clone(&state);
        let server = BackgroundServer::start(move |request| {
            let (record, status) = &mut *shared.lock();
            record_write_request(record, request, *status);
            Ok(http_response(*status, &[], ""))
        })?;
        Ok(Self {
            address: server.address,
            state,
        })
    }

    /// Sets the status of future responses. Samples are accepted only if it is 2xx.
    pub fn set_response_status(&self, status: u16) {
        self.state.lock().1 = status;
    }

    /// Returns a record of the requests received so far.
    pub fn recorded_requests(&self) -> SinkRecord {
        self.state.lock().0.clone()
    }

    /// Returns the samples of the first series that has this name and at least these labels.
    pub fn accepted_samples(&self, name: &str, labels: &[(&str, &str)]) -> Vec<(i64, f64)> {
        let has_label = |series: &Labels, label: &str, value: &str| {
            series.get(label).is_some_and(|found| found == value)
        };
        let state = self.state.lock();
        let found = state.0.accepted.iter().find(|(series, _)| {
            has_label(series, "__name__", name)
                && labels
                    .iter()
                    .all(|(label, value)| has_label(series, label, value))
        });
        found.map_or(Vec::new(), |(_, samples)| samples.clone())
    }
}

fn record_write_request(record: &mut SinkRecord, request: &RecordedRequest, status: u16) {
    record.headers = request.headers_by_name();
    let line = format!("{} {}", request.method, request.uri);
    match decode_write_request(&line, &record.headers, &request.body) {
        Err(error) => record.errors.push(format!("{error:#}")),
        Ok(_) if status / 100 != 2 => record.rejected += 1,
        Ok(samples) => {
            for (series, found) in samples {
                record.accepted.entry(series).or_default().extend(found);
            }
        }
    }
}

/// The labels and samples (timestamp in ms, value) of one series.
type DecodedSeries = (Labels, Vec<(i64, f64)>);

fn decode_write_request(
    request_line: &str,
    headers: &BTreeMap<String, String>,
    body: &[u8],
) -> Result<Vec<DecodedSeries>> {
    ensure!(request_line.starts_with("POST /"), "{request_line:?}");
    for (name, value) in [
        ("content-encoding", "snappy"),
        ("content-type", "application/x-protobuf"),
        ("x-prometheus-remote-write-version", "0.1.0"),
    ] {
        ensure!(
            headers.get(name).is_some_and(|found| found == value),
            "{name} in {headers:?}"
        );
    }
    ensure!(headers.contains_key("user-agent"), "no user agent");
    ensure!(headers.contains_key("content-length"), "no length");

    let body = snap::raw::Decoder::new().decompress_vec(body)?;
    let mut decoded = Vec::new();
    for (_, series) in decode_protobuf_fields(&body)?
        .into_iter()
        .filter(|(number, _)| *number == 1)
    {
        let mut labels = Labels::new();
        let mut samples = Vec::new();
        let mut previous_name = String::new();
        for (number, field) in decode_protobuf_fields(series.require_bytes()?)? {
            let inner = decode_protobuf_fields(field.require_bytes()?)?;
            let find_field = |number| {
                inner
                    .iter()
                    .find(|(found, _)| *found == number)
                    .map(|(_, field)| field)
            };
            if number == 1 {
                let text = |number| {
                    anyhow::Ok(String::from_utf8(
                        find_field(number)
                            .context("a string")?
                            .require_bytes()?
                            .to_vec(),
                    )?)
                };
                let name = text(1)?;
                let value = text(2)?;
                ensure!(
                    name > previous_name && !value.is_empty(),
                    "labels out of order or empty: {previous_name}, {name}={value}"
                );
                previous_name.clone_from(&name);
                labels.insert(name, value);
            } else if number == 2 {
                let number = |number| match find_field(number) {
                    Some(Field::Number(value)) => *value,
                    _ => 0,
                };
                samples.push((number(2) as i64, f64::from_bits(number(1))));
            }
        }
        decoded.push((labels, samples));
    }
    Ok(decoded)
}

/// The value of a protobuf field.
enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

impl<'a> Field<'a> {
    fn require_bytes(&self) -> Result<&'a [u8]> {
        match self {
            Self::Bytes(bytes) => Ok(bytes),
            Self::Number(_) => anyhow::bail!("a number where a message should be"),
        }
    }
}

fn decode_protobuf_fields(mut rest: &[u8]) -> Result<Vec<(u64, Field<'_>)>> {
    let mut fields = Vec::new();
    while !rest.is_empty() {
        let tag = read_varint(&mut rest)?;
        let field = match tag & 7 {
            0 => Field::Number(read_varint(&mut rest)?),
            1 => {
                let (bytes, after) = rest.split_first_chunk().context("8 bytes")?;
                rest = after;
                Field::Number(u64::from_le_bytes(*bytes))
            }
            2 => {
                let length = read_varint(&mut rest)? as usize;
                let (bytes, after) = rest.split_at_checked(length).context("a message")?;
                rest = after;
                Field::Bytes(bytes)
            }
            other => anyhow::bail!("wire type {other}"),
        };
        fields.push((tag >> 3, field));
    }
    Ok(fields)
}

fn read_varint(rest: &mut &[u8]) -> Result<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (byte, after) = rest.split_first().context("a varint")?;
        *rest = after;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    anyhow::bail!("unterminated varint")
}

/// Starts a mock HTTP server and returns its address. `respond` maps the head and body of each
/// request to a status and a response body.
///
/// # Errors
/// Fails if no port is free.
pub fn start_mock_server(
    respond: impl Fn(&str, &[u8]) -> (u16, String) + Send + Sync + 'static,
) -> Result<String> {
    let server = BackgroundServer::start(move |request| {
        let mut head = format!("{} {} HTTP/1.1\r\n", request.method, request.uri);
        for (name, value) in &request.headers {
            head += &format!("{name}: {}\r\n", String::from_utf8_lossy(value.as_bytes()));
        }
        let (status, text) = respond(&(head + "\r\n"), &request.body);
        let headers = [("connection", "close"), ("content-type", "text/plain")];
        Ok(http_response(status, &headers, text))
    })?;
    Ok(server.address)
}
