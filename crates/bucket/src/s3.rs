//! The S3 operations of a store. `http_client` provides credentials, request signing
//! and connections.

mod checksum;
mod client;
mod endpoint;
mod headers;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use http::{HeaderMap, Method};
use http_client::api::percent_encode;
use http_client::xml;
use serde_json::Value;

use crate::destination::{ChecksumAlgorithm, S3Config};
use crate::store::{ObjectInfo, Store, slice_within};
use crate::{Outage, StoreError};
use client::{S3Client, S3Request};

pub(crate) struct S3Store {
    client: S3Client,
    /// The key prefix, either empty or ending with a slash.
    prefix: String,
    get_headers: HeaderMap,
    put_headers: HeaderMap,
    send_content_md5: bool,
    checksum: Option<ChecksumAlgorithm>,
    list_objects_v1: bool,
    page_size: Option<u32>,
}

impl S3Store {
    pub(crate) fn open(config: &S3Config) -> Result<Self, String> {
        let segments = config
            .prefix
            .split('/')
            .filter(|segment| !segment.is_empty());
        if segments
            .clone()
            .any(|segment| matches!(segment, "." | ".."))
        {
            return Err("the prefix must not contain the segments . and ..".to_owned());
        }

        Ok(Self {
            client: S3Client::new(config)?,
            prefix: segments.flat_map(|segment| [segment, "/"]).collect(),
            get_headers: headers::build_s3_get_object_headers(config)?,
            put_headers: headers::build_s3_put_object_headers(config)?,
            // Directory buckets do not support the `Content-MD5` header.
            send_content_md5: !config.omit_content_md5 && !config.is_directory_bucket,
            checksum: config.checksum,
            list_objects_v1: config.list_objects_v1,
            page_size: config.page_size,
        })
    }

    fn build_object_request(&self, method: Method, key: &str) -> S3Request {
        let path = format!("{}{key}", self.prefix)
            .split('/')
            .map(percent_encode)
            .collect::<Vec<_>>()
            .join("/");
        S3Request {
            method,
            target: format!("/{path}"),
            ..S3Request::default()
        }
    }

    fn parse_listing_entry(&self, entry: &Value) -> Option<(String, ObjectInfo)> {
        let key = entry["Key"].as_str()?.strip_prefix(&self.prefix)?;
        let size = entry["Size"].as_str()?.parse().ok()?;
        let modified_ms = model::time::parse_rfc3339(entry["LastModified"].as_str()?)?;
        Some((key.to_owned(), ObjectInfo { size, modified_ms }))
    }
}

#[async_trait::async_trait]
impl Store for S3Store {
    fn outage(&self) -> Option<Outage> {
        self.client.transport.retrier.outage()
    }

    async fn list(&self, directory: &str) -> Result<BTreeMap<String, ObjectInfo>, StoreError> {
        let slash = if directory.is_empty() { "" } else { "/" };
        let prefix = percent_encode(&format!("{}{directory}{slash}", self.prefix));
        let mut parameters = if self.list_objects_v1 {
            ""
        } else {
            "&list-type=2"
        }
        .to_owned();
        let limit = (self.page_size).map_or_else(String::new, |size| format!("&max-keys={size}"));
        let mut objects = BTreeMap::new();

        loop {
            let request = S3Request {
                target: format!("?prefix={prefix}{limit}{parameters}"),
                ..S3Request::default()
            };
            let body = self
                .client
                .send_with_retries(&request)
                .await?
                .ok_or("the bucket does not exist")?;
            let page = xml::parse_xml_to_json(&String::from_utf8_lossy(&body))?;
            let entries = xml::xml_elements_at_path(&page, "/Contents");
            for entry in entries {
                let (key, info) = self
                    .parse_listing_entry(entry)
                    .ok_or("the listing has an invalid entry")?;
                objects.insert(key, info);
            }

            // Require a complete listing: pruning would delete the objects of any backup that is
            // missing from the listing.
            match page["IsTruncated"].as_str() {
                Some("false") => return Ok(objects),
                Some("true") => {}
                _ => return Err("the response is not a listing".into()),
            }
            let next =
                next_s3_listing_page_parameters(&page, entries).filter(|next| *next != parameters);
            parameters = next.ok_or("the listing is truncated and cannot be continued")?;
        }
    }

    async fn get(&self, key: &str) -> Result<Option<Bytes>, StoreError> {
        let request = S3Request {
            headers: self.get_headers.clone(),
            ..self.build_object_request(Method::GET, key)
        };
        self.client.send_with_retries(&request).await
    }

    async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Option<Bytes>, StoreError> {
        let mut headers = self.get_headers.clone();
        let value = format!("bytes={}-{}", range.start, range.end - 1);
        headers::insert_sensitive_header(&mut headers, "range", &value)?;
        let request = S3Request {
            headers,
            ..self.build_object_request(Method::GET, key)
        };
        let body = self.client.send_with_retries(&request).await?;
        // A server may ignore the range, and send the whole object.
        let is_whole = |body: &Bytes| body.len() as u64 > range.end - range.start;
        Ok(body.map(|body| {
            if is_whole(&body) {
                slice_within(&body, range.clone())
            } else {
                body
            }
        }))
    }

    async fn put(&self, key: &str, body: Bytes) -> Result<(), StoreError> {
        let mut headers = self.put_headers.clone();
        if self.send_content_md5 {
            headers::insert_sensitive_header(
                &mut headers,
                "content-md5",
                &headers::md5_base64(&body),
            )?;
        }
        if let Some(algorithm) = self.checksum {
            let (name, value) = checksum::checksum_header(algorithm, &body);
            headers::insert_sensitive_header(&mut headers, name, &value)?;
        }

        let request = S3Request {
            headers,
            body,
            ..self.build_object_request(Method::PUT, key)
        };
        self.client
            .send_with_retries(&request)
            .await?
            .map(drop)
            .ok_or_else(|| "the bucket does not exist".into())
    }

    async fn delete(&self, key: &str) -> Result<(), StoreError> {
        self.client
            .send_with_retries(&self.build_object_request(Method::DELETE, key))
            .await
            .map(drop)
    }
}

/// Returns the query parameters for the next page of an S3 listing. A server that lacks
/// `ListObjectsV2` responds in the version 1 format, which continues from a `marker` key.
fn next_s3_listing_page_parameters(page: &Value, entries: &[Value]) -> Option<String> {
    let field = |name: &str| page[name].as_str().filter(|text| !text.is_empty());
    if let Some(token) = field("NextContinuationToken") {
        return Some(format!(
            "&list-type=2&continuation-token={}",
            percent_encode(token)
        ));
    }
    let marker = field("NextMarker").or_else(|| entries.last()?["Key"].as_str())?;
    Some(format!("&marker={}", percent_encode(marker)))
}
