//! Request signing with AWS Signature Version 4.

use aws_lc_rs::{digest, hmac};
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use model::percent::percent_decode;
use model::time::format_rfc3339;

use super::aws::Credentials;
use crate::api::percent_encode;
use crate::common::sensitive_header_value;
use crate::error::ClientError;
use crate::retry::{Cause, Failure};
use crate::url::Url;

/// The header with the session token of temporary credentials.
pub(super) const SECURITY_TOKEN: HeaderName = HeaderName::from_static("x-amz-security-token");
const CONTENT_SHA256: &str = "x-amz-content-sha256";
/// The value of the [`CONTENT_SHA256`] header that excludes the body of an S3 request from the
/// signature.
const UNSIGNED_PAYLOAD: &str = "UNSIGNED-PAYLOAD";

/// The parts of an HTTP request that its AWS signature covers.
pub(crate) struct SigningInput<'a> {
    pub(crate) method: &'a Method,
    /// The URL in the form that [`build_sigv4_canonical_url`] returns.
    pub(crate) url: &'a Url,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) body: &'a [u8],
}

/// Returns `url` with `path`, in the form that AWS verifies: without a default port, and with a
/// sorted and uniformly escaped query.
pub(crate) fn build_sigv4_canonical_url(url: &Url, path: &str) -> Result<Url, ClientError> {
    let uri = url.uri();
    let origin = url.origin();
    let origin = origin
        .strip_suffix(if url.is_https() { ":443" } else { ":80" })
        .unwrap_or(&origin);
    let escaped = |text: &str| percent_encode(&percent_decode(&text.replace('+', " ")));
    let pairs = uri
        .query()
        .unwrap_or_default()
        .split('&')
        .filter(|pair| !pair.is_empty());
    let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let mut pairs: Vec<_> = pairs
        .map(|(name, value)| (escaped(name), escaped(value)))
        .collect();
    pairs.sort_unstable();
    let pairs: Vec<String> = pairs
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    let separator = if pairs.is_empty() { "" } else { "?" };
    Url::parse(&format!("{origin}{path}{separator}{}", pairs.join("&")))
        .map_err(|reason| ClientError::Credentials(Failure::new(Cause::Permanent, reason)))
}

/// Returns `path` without empty and dot segments, as Prometheus sends it. AWS removes them before
/// it verifies a signature.
pub(super) fn normalize_url_path(path: &str) -> String {
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => segments.truncate(segments.len().saturating_sub(1)),
            segment => segments.push(segment),
        }
    }
    format!("/{}", segments.join("/"))
}

/// Returns the headers that authenticate `request` at `now` (ms since the epoch).
pub(crate) fn build_sigv4_signature_headers(
    request: &SigningInput<'_>,
    Credentials { region, keys, .. }: &Credentials,
    service: &str,
    now: i64,
) -> Result<HeaderMap, ClientError> {
    let time: String = format_rfc3339(now)
        .chars()
        .take(19)
        .filter(|c| !"-:".contains(*c))
        .chain(['Z'])
        .collect();
    let day = &time[..8];
    let uri = request.url.uri();

    let mut added = HeaderMap::new();
    added.insert("x-amz-date", sensitive_header_value("X-Amz-Date", &time)?);
    if !keys.token.is_empty() {
        added.insert(
            SECURITY_TOKEN,
            sensitive_header_value("X-Amz-Security-Token", keys.token.expose())?,
        );
    }

    let is_s3 = matches!(service, "s3" | "s3express");
    let is_body_unsigned = is_s3
        && request
            .headers
            .get(CONTENT_SHA256)
            .is_some_and(|value| value == UNSIGNED_PAYLOAD);
    let body_hash = if is_body_unsigned {
        UNSIGNED_PAYLOAD.to_owned()
    } else {
        sha256_hex(request.body)
    };
    if is_s3 && !is_body_unsigned {
        added.insert(
            CONTENT_SHA256,
            sensitive_header_value("X-Amz-Content-Sha256", &body_hash)?,
        );
    }

    let is_signed = |name: &&HeaderName| {
        **name == CONTENT_TYPE
            || name.as_str().starts_with("x-amz-")
            || is_s3 && *name == "content-md5"
    };
    let mut headers = vec![(
        "host",
        uri.authority().map(ToString::to_string).unwrap_or_default(),
    )];
    for map in [request.headers, &added] {
        // Only `Host`, `Content-Type`, `x-amz-*` and, for S3, `Content-MD5` are signed, because
        // proxies may change other headers.
        for name in map.keys().filter(is_signed) {
            let values: Vec<String> = map
                .get_all(name)
                .iter()
                .map(normalize_header_value)
                .collect();
            headers.push((name.as_str(), values.join(",")));
        }
    }
    headers.sort_unstable();

    let names = headers
        .iter()
        .map(|(name, _)| *name)
        .collect::<Vec<_>>()
        .join(";");
    let lines: String = headers
        .iter()
        .map(|(name, value)| format!("{name}:{value}\n"))
        .collect();
    // For all AWS services except S3, the canonical request percent-encodes the already encoded
    // path a second time.
    let path = if is_s3 {
        uri.path().to_owned()
    } else {
        uri.path()
            .split('/')
            .map(percent_encode)
            .collect::<Vec<_>>()
            .join("/")
    };
    let query = uri.query().unwrap_or_default();
    let canonical = [
        request.method.as_str(),
        &path,
        query,
        &lines,
        &names,
        &body_hash,
    ]
    .join("\n");

    let scope = format!("{day}/{region}/{service}/aws4_request");
    let text = format!(
        "AWS4-HMAC-SHA256\n{time}\n{scope}\n{}",
        sha256_hex(canonical.as_bytes())
    );
    let mut key = format!("AWS4{}", keys.secret.expose()).into_bytes();
    for part in [day, region, service, "aws4_request", &text] {
        key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes())
            .as_ref()
            .to_vec();
    }
    let id = &keys.id;
    let signature = to_hex(&key);
    let value = format!(
        "AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders={names}, Signature={signature}"
    );
    added.insert(
        AUTHORIZATION,
        sensitive_header_value("Authorization", &value)?,
    );
    Ok(added)
}

fn normalize_header_value(value: &HeaderValue) -> String {
    String::from_utf8_lossy(value.as_bytes())
        .split_ascii_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
}

fn sha256_hex(bytes: &[u8]) -> String {
    to_hex(digest::digest(&digest::SHA256, bytes).as_ref())
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::aws::Keys;

    /// Signs a request as the examples in Amazon's documentation do, and returns its
    /// `Authorization` header. Nothing is sent.
    fn sign_with_aws_example_credentials(url: &str, service: &str) -> String {
        let keys = Keys::new(
            "AKIDEXAMPLE",
            "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY",
            "",
        );
        let credentials = Credentials {
            region: "us-east-1".into(),
            keys,
            endpoint: String::new(),
        };
        let url = Url::parse(url).unwrap();
        let url = build_sigv4_canonical_url(&url, &normalize_url_path(url.uri().path())).unwrap();
        let form = HeaderValue::from_static("application/x-www-form-urlencoded;  charset=utf-8");
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, form)]);
        let request = SigningInput {
            method: &Method::GET,
            url: &url,
            headers: &headers,
            body: b"",
        };
        let signed =
            build_sigv4_signature_headers(&request, &credentials, service, 1_440_938_160_000)
                .unwrap();
        assert_eq!(signed["x-amz-date"], "20150830T123600Z");
        signed[AUTHORIZATION].to_str().unwrap().to_owned()
    }

    #[test]
    fn equivalent_urls_have_the_signature_from_the_aws_documentation() {
        for url in [
            "https://iam.amazonaws.com/?Version=2010-05-08&Action=ListUsers",
            "https://iam.amazonaws.com?Action=ListUsers&Version=2010%2d05-08&",
            "https://iam.amazonaws.com:443//a/./../?Action=ListUsers&Version=2010-05-08",
        ] {
            assert_eq!(
                sign_with_aws_example_credentials(url, "iam"),
                "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/iam/aws4_request, \
                 SignedHeaders=content-type;host;x-amz-date, \
                 Signature=5d672d79c15b13162d9279b0855cfba6789a8edb4c82c400e06b5924a6f2b5d7"
            );
        }
    }

    /// Compares the signature of a URL with special characters to the one that the AWS SDK for Go
    /// computes.
    #[test]
    fn sigv4_escapes_url_paths_and_queries_like_the_aws_sdk() {
        let signed = sign_with_aws_example_credentials(
            "https://h.example:8443/a%20b/c:d?b=x+y&a-b=1&a&b=%2F",
            "aps",
        );
        assert!(
            signed.ends_with("d361911196b549d1473bab6395dfb9640dd1b20f2f41cd2db33f41c05a14b749"),
            "{signed}"
        );
    }
}
