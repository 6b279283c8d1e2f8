//! Rejects the requests that S3 and Google Cloud Storage document as invalid.
//!
//! Sources:
//! - S3's errors: <https://docs.aws.amazon.com/AmazonS3/latest/API/API_Error.html>
//! - the headers of a signed request:
//!   <https://docs.aws.amazon.com/AmazonS3/latest/API/sig-v4-header-based-auth.html>
//! - 411 for an empty body too: apache/arrow-rs#4514 for S3, and apache/arrow-rs#7301 for GCS.

use aws_lc_rs::digest::{SHA256, digest};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use md5::{Digest as _, Md5};

use crate::mock_http::RecordedRequest;

const MAX_KEY_BYTES: usize = 1024;
const MAX_METADATA_BYTES: usize = 2048;
/// The parameters of the operations that the mock has. Any other selects multipart uploads, a batch
/// or the like, which it must not take for a plain write.
const PARAMETERS: [&str; 5] = [
    "continuation-token",
    "list-type",
    "marker",
    "max-keys",
    "prefix",
];
/// Headers that change what a request does, and that the mock does not implement.
const UNKNOWN_HEADERS: [&str; 5] = [
    "if-match",
    "if-none-match",
    "x-amz-copy-source",
    "x-goog-copy-source",
    "x-goog-if-generation-match",
];

/// Returns whether a request is signed for S3. The mock serves any other as GCS does.
pub(super) fn is_for_s3(request: &RecordedRequest) -> bool {
    request.header("authorization").starts_with("AWS4-")
}

/// Returns the status and the error code for an invalid request.
pub(super) fn find_violation(request: &RecordedRequest, key: &str) -> Option<(u16, &'static str)> {
    let has = |name: &str| request.headers.contains_key(name);
    let query = request.uri.split_once('?').unwrap_or_default().1;
    let mut parameters = query.split('&').filter_map(|pair| pair.split('=').next());
    let md5 = BASE64_STANDARD
        .decode(request.header("content-md5"))
        .unwrap_or_default();

    Some(
        if matches!(&*request.method, "PUT" | "POST") && !has("content-length") {
            (411, "MissingContentLength")
        } else if !parameters.all(|name| name.is_empty() || PARAMETERS.contains(&name))
            || UNKNOWN_HEADERS.into_iter().any(has)
        {
            (501, "NotImplemented")
        } else if key.len() > MAX_KEY_BYTES {
            (400, "KeyTooLongError")
        } else if has("content-md5") && md5.len() != Md5::output_size() {
            (400, "InvalidDigest")
        } else if has("content-md5") && md5[..] != Md5::digest(&request.body)[..] {
            (400, "BadDigest")
        } else {
            return is_for_s3(request).then(|| find_s3_violation(request))?;
        },
    )
}

fn find_s3_violation(request: &RecordedRequest) -> Option<(u16, &'static str)> {
    let headers = request.headers_by_name();
    let signed = request.header("authorization").split_once("SignedHeaders=");
    let signed = signed
        .unwrap_or_default()
        .1
        .split(',')
        .next()
        .unwrap_or_default();
    let is_signed = |name: &str| signed.split(';').any(|signed| signed == name);
    let mut must_be_signed = (headers.keys().map(String::as_str))
        .filter(|name| name.starts_with("x-amz-"))
        .chain(["host", "x-amz-date"]);
    let metadata = (headers.iter())
        .filter_map(|(name, value)| Some(name.strip_prefix("x-amz-meta-")?.len() + value.len()));
    let hash = request.header("x-amz-content-sha256");

    Some(if hash.is_empty() {
        (400, "InvalidRequest")
    } else if !must_be_signed.all(is_signed) {
        (403, "AccessDenied")
    } else if hash != "UNSIGNED-PAYLOAD" && hash != sha256_hex(&request.body) {
        (400, "XAmzContentSHA256Mismatch")
    } else if metadata.sum::<usize>() > MAX_METADATA_BYTES {
        (400, "MetadataTooLarge")
    } else {
        return None;
    })
}

fn sha256_hex(bytes: &[u8]) -> String {
    let hash = digest(&SHA256, bytes);
    hash.as_ref()
        .iter()
        .fold(String::new(), |hex, byte| format!("{hex}{byte:02x}"))
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpStream;

    use crate::bucket::MockBucket;

    #[test]
    fn invalid_requests_are_rejected_and_store_nothing() {
        let bucket = MockBucket::start().unwrap();
        let signed = "Content-Length: 0\r\nX-Amz-Date: 1\r\nAuthorization: AWS4-HMAC-SHA256 \
                      SignedHeaders=host;x-amz-content-sha256;x-amz-date, Signature=0\r\n";
        let hashed = |hash| format!("{signed}X-Amz-Content-Sha256: {hash}\r\n");
        let md5 = |value| format!("Content-Length: 0\r\nContent-Md5: {value}\r\n");
        for (target, headers, code) in [
            ("a", String::new(), "MissingContentLength"),
            (
                "a?partNumber=1&uploadId=1",
                hashed("UNSIGNED-PAYLOAD"),
                "NotImplemented",
            ),
            (
                &"a".repeat(1025),
                hashed("UNSIGNED-PAYLOAD"),
                "KeyTooLongError",
            ),
            ("a", md5("AAAA"), "InvalidDigest"),
            ("a", md5("AAAAAAAAAAAAAAAAAAAAAA=="), "BadDigest"),
            ("a", signed.to_owned(), "InvalidRequest"),
            ("a", hashed("00"), "XAmzContentSHA256Mismatch"),
            (
                "a",
                hashed("UNSIGNED-PAYLOAD") + "X-Amz-Acl: private\r\n",
                "AccessDenied",
            ),
        ] {
            let mut stream = TcpStream::connect(&bucket.address).unwrap();
            let head = format!(
                "PUT /mock/{target} HTTP/1.1\r\nHost: h\r\nConnection: close\r\n{headers}\r\n"
            );
            stream.write_all(head.as_bytes()).unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).unwrap();
            assert!(
                response.contains(&format!("<Code>{code}</Code>")),
                "{code}: {response}"
            );
        }
        assert!(bucket.object_sizes().is_empty());
    }
}
