//! The objects of the mock bucket, and the requests that read and change them.

use std::collections::BTreeMap;

use bytes::Bytes;
use jiff::Timestamp;

use crate::mock_http::{RecordedRequest, TestResponse, http_response};

/// The bytes and the modification time of each object, by key.
#[derive(Debug, Default)]
pub(super) struct Objects(BTreeMap<String, (Bytes, Timestamp)>);

impl Objects {
    pub(super) fn sizes(&self) -> BTreeMap<String, usize> {
        self.0
            .iter()
            .map(|(key, (bytes, _))| (key.clone(), bytes.len()))
            .collect()
    }

    pub(super) fn apply(&mut self, request: &RecordedRequest, key: &str) -> TestResponse {
        let empty = |status| object_response(status, &[], Bytes::new());
        match (&*request.method, self.0.get(key)) {
            ("GET", _) if key.is_empty() => object_response(200, &[], self.list(request).into()),
            ("GET" | "DELETE", None) => empty(404),
            ("GET", Some((bytes, _))) => match requested_range(request) {
                None => object_response(200, &[], bytes.clone()),
                Some((first, _)) if first >= bytes.len() => empty(416),
                Some((first, last)) => {
                    let last = last.min(bytes.len() - 1);
                    let range = format!("bytes {first}-{last}/{}", bytes.len());
                    object_response(206, &[("content-range", &range)], bytes.slice(first..=last))
                }
            },
            ("PUT", _) => {
                let object = (request.body.clone().into(), Timestamp::now());
                self.0.insert(key.to_owned(), object);
                empty(200)
            }
            ("DELETE", _) => {
                self.0.remove(key);
                empty(204)
            }
            _ => empty(405),
        }
    }

    fn list(&self, request: &RecordedRequest) -> String {
        let prefix = percent_decode(request.query_parameter("prefix").unwrap_or_default());
        let mut contents = String::new();
        for (key, (bytes, modified)) in self.0.iter().filter(|(key, _)| key.starts_with(&prefix)) {
            contents += &format!(
                "<Contents><Key>{key}</Key><Size>{}</Size>\
                 <LastModified>{modified:.3}</LastModified></Contents>",
                bytes.len()
            );
        }
        format!("<ListBucketResult>{contents}</ListBucketResult>")
    }
}

/// Adds the headers that the client of Google Cloud Storage requires.
fn object_response(status: u16, headers: &[(&str, &str)], body: Bytes) -> TestResponse {
    let metadata = [
        ("etag", "\"1\""),
        ("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT"),
    ];
    http_response(status, &[&metadata, headers].concat(), body)
}

/// Returns the offsets of the first and the last byte to read.
pub(super) fn requested_range(request: &RecordedRequest) -> Option<(usize, usize)> {
    let range = request.header("range").strip_prefix("bytes=")?;
    let (first, last) = range.split_once('-')?;
    Some((first.parse().ok()?, last.parse().ok()?))
}

pub(super) fn percent_decode(text: &str) -> String {
    percent_encoding::percent_decode_str(text)
        .decode_utf8_lossy()
        .into_owned()
}
