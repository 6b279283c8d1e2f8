//! The request headers for `put_user_metadata` and `sse_config`.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use config::backup::{Encryption, S3Config};
use http::{HeaderMap, HeaderName, HeaderValue};
use md5::{Digest as _, Md5};

const SSE: &str = "x-amz-server-side-encryption";
const CUSTOMER_KEY_BYTES: usize = 32;
/// Keys of `put_user_metadata` that are sent without the prefix `x-amz-meta-`, besides those that begin with `x-amz-`.
const STANDARD_HEADERS: [&str; 5] =
    ["cache-control", "content-disposition", "content-language", "content-type", "expires"];

pub(super) fn insert(headers: &mut HeaderMap, name: &str, value: &str) -> Result<(), String> {
    let invalid = || format!("the header {name:?} or its value is invalid");
    let mut value = HeaderValue::from_str(value.trim()).map_err(|_| invalid())?;
    value.set_sensitive(true);
    headers.insert(HeaderName::try_from(name).map_err(|_| invalid())?, value);
    Ok(())
}

pub(super) fn md5_base64(bytes: &[u8]) -> String {
    BASE64_STANDARD.encode(Md5::digest(bytes))
}

pub(super) fn for_get(config: &S3Config) -> Result<HeaderMap, String> {
    let mut headers = HeaderMap::new();
    if let Some(Encryption::CustomerKey(path)) = &config.encryption {
        let key = std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
        if key.len() != CUSTOMER_KEY_BYTES {
            return Err(format!("{}: an SSE-C key must have {CUSTOMER_KEY_BYTES} bytes", path.display()));
        }
        insert(&mut headers, &format!("{SSE}-customer-algorithm"), "AES256")?;
        insert(&mut headers, &format!("{SSE}-customer-key"), &BASE64_STANDARD.encode(&key))?;
        insert(&mut headers, &format!("{SSE}-customer-key-md5"), &md5_base64(&key))?;
    }
    Ok(headers)
}

pub(super) fn for_put(config: &S3Config) -> Result<HeaderMap, String> {
    let mut headers = for_get(config)?;
    for (name, value) in &config.put_user_metadata {
        let name = name.to_ascii_lowercase();
        let is_header = name.starts_with("x-amz-") || STANDARD_HEADERS.contains(&name.as_str());
        insert(&mut headers, &if is_header { name } else { format!("x-amz-meta-{name}") }, value)?;
    }

    match &config.encryption {
        Some(Encryption::S3) => insert(&mut headers, SSE, "AES256")?,
        Some(Encryption::Kms { key_id, context }) => {
            insert(&mut headers, SSE, "aws:kms")?;
            if let Some(key_id) = key_id {
                insert(&mut headers, &format!("{SSE}-aws-kms-key-id"), key_id)?;
            }
            if !context.is_empty() {
                let json = serde_json::json!(context).to_string();
                insert(&mut headers, &format!("{SSE}-context"), &BASE64_STANDARD.encode(json))?;
            }
        }
        Some(Encryption::CustomerKey(_)) | None => {}
    }
    Ok(headers)
}
