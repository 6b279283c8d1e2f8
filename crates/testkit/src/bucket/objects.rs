//! The objects of the mock bucket, and the requests that read and change them.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::Result;
use bytes::Bytes;
use jiff::Timestamp;

use super::validation::is_for_s3;
use crate::mock_http::{RecordedRequest, TestResponse, http_response};

/// <https://docs.aws.amazon.com/AmazonS3/latest/API/API_ListObjectsV2.html>
const MAX_KEYS: usize = 1000;

#[derive(Debug)]
enum Content {
    Memory(Bytes),
    File(PathBuf),
}

#[derive(Debug)]
struct Object {
    content: Content,
    size: usize,
    modified: Timestamp,
}

impl Object {
    fn read(&self, range: Range<usize>) -> Result<Bytes> {
        match &self.content {
            Content::Memory(bytes) => Ok(bytes.slice(range)),
            Content::File(path) => {
                let mut bytes = vec![0; range.len()];
                File::open(path)?.read_exact_at(&mut bytes, range.start as u64)?;
                Ok(bytes.into())
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Objects {
    by_key: BTreeMap<String, Object>,
    /// Where the contents are, unless they are in memory.
    dir: Option<PathBuf>,
}

impl Objects {
    pub(super) fn on_disk(dir: &Path) -> Self {
        Self {
            by_key: BTreeMap::new(),
            dir: Some(dir.to_owned()),
        }
    }

    pub(super) fn contains(&self, key: &str) -> bool {
        self.by_key.contains_key(key)
    }

    pub(super) fn sizes(&self) -> BTreeMap<String, usize> {
        let objects = self.by_key.iter();
        objects.map(|(key, it)| (key.clone(), it.size)).collect()
    }

    pub(super) fn read(&self, key: &str) -> Result<Option<Vec<u8>>> {
        let object = self.by_key.get(key);
        object
            .map(|it| Ok(it.read(0..it.size)?.to_vec()))
            .transpose()
    }

    pub(super) fn copy_into(&self, other: &mut Self) -> Result<()> {
        let mut objects = self.by_key.iter();
        objects.try_for_each(|(key, it)| other.insert(key, it.read(0..it.size)?.to_vec()))
    }

    pub(super) fn insert(&mut self, key: &str, bytes: Vec<u8>) -> Result<()> {
        let size = bytes.len();
        let content = match &self.dir {
            None => Content::Memory(bytes.into()),
            Some(dir) => {
                let path = dir.join(key.replace('/', "%2F"));
                std::fs::write(&path, bytes)?;
                Content::File(path)
            }
        };
        let modified = Timestamp::now();
        let object = Object {
            content,
            size,
            modified,
        };
        self.by_key.insert(key.to_owned(), object);
        Ok(())
    }

    pub(super) fn remove(&mut self, key: &str) -> Result<()> {
        if let Some(Content::File(path)) = self.by_key.remove(key).map(|it| it.content) {
            std::fs::remove_file(path)?;
        }
        Ok(())
    }

    pub(super) fn apply(&mut self, request: &RecordedRequest, key: &str) -> Result<TestResponse> {
        let empty = |status| object_response(status, &[], Bytes::new());
        Ok(match (&*request.method, self.by_key.get(key)) {
            ("GET", _) if key.is_empty() => object_response(200, &[], self.list(request).into()),
            ("DELETE", None) if is_for_s3(request) => empty(204),
            ("GET" | "DELETE", None) => error_response(404, "NoSuchKey"),
            ("HEAD", Some(object)) => object_response(200, &[], object.read(0..object.size)?),
            ("GET", Some(object)) => match requested_range(request) {
                None => object_response(200, &[], object.read(0..object.size)?),
                Some((first, _)) if first >= object.size => error_response(416, "InvalidRange"),
                Some((first, last)) => {
                    let last = last.min(object.size - 1);
                    let range = format!("bytes {first}-{last}/{}", object.size);
                    let bytes = object.read(first..last + 1)?;
                    object_response(206, &[("content-range", &range)], bytes)
                }
            },
            ("PUT", _) => self
                .insert(key, request.body.clone())
                .map(|()| empty(200))?,
            ("DELETE", _) => self.remove(key).map(|()| empty(204))?,
            _ => empty(405),
        })
    }

    fn list(&self, request: &RecordedRequest) -> String {
        let parameter = |name| {
            request
                .query_parameter(name)
                .map(|value| percent_decode(&value.replace('+', " ")))
        };
        let prefix = parameter("prefix").unwrap_or_default();
        let limit = parameter("max-keys").and_then(|limit| limit.parse().ok());
        // As on S3, a token has characters that must be escaped in a URL.
        let token = parameter("continuation-token")
            .and_then(|token| Some(token.strip_prefix("+/=")?.to_owned()));
        let after = token.or_else(|| parameter("marker")).unwrap_or_default();
        let mut objects =
            (self.by_key.iter()).filter(|(key, _)| key.starts_with(&prefix) && **key > after);

        let (mut contents, mut last) = (String::new(), String::new());
        for (key, Object { size, modified, .. }) in objects
            .by_ref()
            .take(limit.unwrap_or(MAX_KEYS).min(MAX_KEYS))
        {
            last = key.replace('&', "&amp;").replace('<', "&lt;");
            contents += &format!(
                "<Contents><Key>{last}</Key><Size>{size}</Size>\
                 <LastModified>{modified:.3}</LastModified></Contents>"
            );
        }
        let is_truncated = objects.next().is_some();
        if is_truncated && parameter("list-type").is_some() {
            contents += &format!("<NextContinuationToken>+/={last}</NextContinuationToken>");
        }
        format!(
            "<ListBucketResult><IsTruncated>{is_truncated}</IsTruncated>{contents}</ListBucketResult>"
        )
    }
}

pub(super) fn error_response(status: u16, code: &str) -> TestResponse {
    http_response(status, &[], format!("<Error><Code>{code}</Code></Error>"))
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
