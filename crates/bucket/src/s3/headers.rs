//! The request headers for `put_user_metadata`, `sse_config` and the `AWS_*` variables.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::{HeaderMap, HeaderName, HeaderValue};
use md5::{Digest as _, Md5};

use crate::destination::{Encryption, S3Config};

const SSE: &str = "x-amz-server-side-encryption";
const CUSTOMER_KEY_BYTES: usize = 32;
/// Keys of `put_user_metadata` that are sent without the prefix `x-amz-meta-`, in addition to those
/// that begin with `x-amz-`.
const STANDARD_HEADERS: [&str; 5] = [
    "cache-control",
    "content-disposition",
    "content-language",
    "content-type",
    "expires",
];

pub(super) fn insert_sensitive_header(
    headers: &mut HeaderMap,
    name: &str,
    value: &str,
) -> Result<(), String> {
    let invalid = || format!("the header {name:?} or its value is invalid");
    let mut value = HeaderValue::from_str(value.trim()).map_err(|_| invalid())?;
    value.set_sensitive(true);
    headers.insert(HeaderName::try_from(name).map_err(|_| invalid())?, value);
    Ok(())
}

pub(super) fn md5_base64(bytes: &[u8]) -> String {
    BASE64_STANDARD.encode(Md5::digest(bytes))
}

pub(super) fn build_common_s3_headers(config: &S3Config) -> Result<HeaderMap, String> {
    let mut headers = HeaderMap::new();
    if let (Some(token), Some(_)) = (&config.session_token, &config.account.keys) {
        insert_sensitive_header(&mut headers, "x-amz-security-token", token.expose())?;
    }
    if config.requester_pays {
        insert_sensitive_header(&mut headers, "x-amz-request-payer", "requester")?;
    }
    if config.unsigned_payload {
        insert_sensitive_header(&mut headers, "x-amz-content-sha256", "UNSIGNED-PAYLOAD")?;
    }
    Ok(headers)
}

/// Reads the SSE-C key, if one is configured.
fn read_customer_key(config: &S3Config) -> Result<Option<Vec<u8>>, String> {
    let (origin, key) = match &config.encryption {
        Some(Encryption::CustomerKeyFile(path)) => (
            path.display().to_string(),
            std::fs::read(path).map_err(|error| error.to_string()),
        ),
        Some(Encryption::CustomerKeyBase64(text)) => {
            // The error of the base64 decoder is discarded, because it would reveal a part of the
            // encryption key.
            let key = BASE64_STANDARD
                .decode(text.expose().trim())
                .map_err(|_| "invalid base64".to_owned());
            ("AWS_SSE_CUSTOMER_KEY_BASE64".to_owned(), key)
        }
        _ => return Ok(None),
    };

    let key = key.map_err(|error| format!("{origin}: {error}"))?;
    if key.len() != CUSTOMER_KEY_BYTES {
        return Err(format!(
            "{origin}: an SSE-C key must have {CUSTOMER_KEY_BYTES} bytes"
        ));
    }
    Ok(Some(key))
}

pub(super) fn build_s3_get_object_headers(config: &S3Config) -> Result<HeaderMap, String> {
    let mut headers = HeaderMap::new();
    if let Some(key) = read_customer_key(config)? {
        insert_sensitive_header(&mut headers, &format!("{SSE}-customer-algorithm"), "AES256")?;
        insert_sensitive_header(
            &mut headers,
            &format!("{SSE}-customer-key"),
            &BASE64_STANDARD.encode(&key),
        )?;
        insert_sensitive_header(
            &mut headers,
            &format!("{SSE}-customer-key-md5"),
            &md5_base64(&key),
        )?;
    }
    Ok(headers)
}

pub(super) fn build_s3_put_object_headers(config: &S3Config) -> Result<HeaderMap, String> {
    let mut headers = build_s3_get_object_headers(config)?;
    if let Some(content_type) = &config.default_content_type {
        insert_sensitive_header(&mut headers, "content-type", content_type)?;
    }
    for (name, value) in &config.put_user_metadata {
        let name = name.to_ascii_lowercase();
        let is_header = name.starts_with("x-amz-") || STANDARD_HEADERS.contains(&name.as_str());
        insert_sensitive_header(
            &mut headers,
            &if is_header {
                name
            } else {
                format!("x-amz-meta-{name}")
            },
            value,
        )?;
    }

    match &config.encryption {
        Some(Encryption::S3) => insert_sensitive_header(&mut headers, SSE, "AES256")?,
        Some(Encryption::Kms) => insert_kms_headers(&mut headers, "aws:kms", config)?,
        Some(Encryption::DualLayerKms) => insert_kms_headers(&mut headers, "aws:kms:dsse", config)?,
        Some(Encryption::CustomerKeyFile(_) | Encryption::CustomerKeyBase64(_)) | None => {}
    }
    Ok(headers)
}

fn insert_kms_headers(
    headers: &mut HeaderMap,
    algorithm: &str,
    config: &S3Config,
) -> Result<(), String> {
    insert_sensitive_header(headers, SSE, algorithm)?;
    if let Some(key_id) = &config.kms_key_id {
        insert_sensitive_header(headers, &format!("{SSE}-aws-kms-key-id"), key_id)?;
    }
    if let Some(is_enabled) = config.bucket_key_enabled {
        insert_sensitive_header(
            headers,
            &format!("{SSE}-bucket-key-enabled"),
            &is_enabled.to_string(),
        )?;
    }
    if !config.kms_context.is_empty() {
        let json = serde_json::json!(config.kms_context).to_string();
        insert_sensitive_header(
            headers,
            &format!("{SSE}-context"),
            &BASE64_STANDARD.encode(json),
        )?;
    }
    Ok(())
}
