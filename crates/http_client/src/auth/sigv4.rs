//! Request signing with AWS Signature Version 4.

use aws_lc_rs::{digest, hmac};
use model::time::format_rfc3339;

use super::aws::Keys;
use crate::secret::Secret;

/// Static keys for one service in one region.
#[derive(Clone, Debug, PartialEq)]
pub struct Sigv4 {
    /// The region.
    pub region: String,
    /// The service.
    pub service: String,
    /// The access key ID.
    pub access_key: String,
    /// The secret access key.
    pub secret_key: Secret,
}

impl Sigv4 {
    /// The headers that authenticate a POST sent at `now_ms`. They are valid for 15 minutes.
    pub fn post_headers(
        &self,
        url: &str,
        content_type: &str,
        body: &[u8],
        now_ms: i64,
    ) -> Vec<(&'static str, Secret)> {
        let keys = Keys { id: self.access_key.clone(), secret: self.secret_key.clone(), token: None };
        let request = SigningInput { method: "POST", url, headers: &[("content-type", content_type)], body };
        let headers = sign(&request, &keys, (&self.region, &self.service), now_ms);
        headers.into_iter().map(|(name, value)| (name, Secret::new(value))).collect()
    }
}

/// What is signed.
pub struct SigningInput<'a> {
    /// The HTTP method.
    pub method: &'a str,
    /// The URL, without credentials.
    pub url: &'a str,
    /// Headers besides those of the signature, names in lower case.
    pub headers: &'a [(&'static str, &'a str)],
    /// The request body.
    pub body: &'a [u8],
}

/// The headers that prove who asks, at `now` (ms since the epoch).
pub fn sign(
    request: &SigningInput<'_>,
    keys: &Keys,
    (region, service): (&str, &str),
    now: i64,
) -> Vec<(&'static str, String)> {
    let time: String =
        format_rfc3339(now).chars().take(19).filter(|c| !"-:".contains(*c)).chain(['Z']).collect();
    let day = &time[..8];
    let rest = request.url.split_once("://").map_or(request.url, |(_, rest)| rest);
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let mut query: Vec<&str> = query.split('&').filter(|pair| !pair.is_empty()).collect();
    query.sort_unstable();

    let mut added = vec![("x-amz-date", time.clone())];
    added.extend(keys.token.as_ref().map(|token| ("x-amz-security-token", token.expose().to_owned())));
    let mut headers: Vec<(&str, &str)> = request.headers.to_vec();
    headers.push(("host", host));
    headers.extend(added.iter().map(|(name, value)| (*name, value.as_str())));
    headers.sort_unstable();
    let names: Vec<&str> = headers.iter().map(|(name, _)| *name).collect();
    let names = names.join(";");
    let lines: String = headers.iter().map(|(name, value)| format!("{name}:{}\n", value.trim())).collect();
    let path = if path.is_empty() { "/" } else { path };
    let canonical = [request.method, path, &query.join("&"), &lines, &names, &hash(request.body)].join("\n");

    let scope = format!("{day}/{region}/{service}/aws4_request");
    let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", hash(canonical.as_bytes()));
    let mut key = format!("AWS4{}", keys.secret.expose()).into_bytes();
    for part in [day, region, service, "aws4_request", &text] {
        key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes()).as_ref().to_vec();
    }
    let authorization = format!(
        "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={}",
        keys.id,
        hex(&key)
    );
    added.push(("authorization", authorization));
    added
}

fn hash(bytes: &[u8]) -> String {
    hex(digest::digest(&digest::SHA256, bytes).as_ref())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::secret::Secret;

    #[test]
    fn a_url_without_a_path_is_signed_as_the_root() {
        let signer = Sigv4 {
            region: "r".into(),
            service: "s".into(),
            access_key: "a".into(),
            secret_key: Secret::new("k"),
        };
        let signed = |url| signer.post_headers(url, "text/plain", b"x", 0);
        assert_eq!(signed("https://host?b=1&a=2"), signed("https://host/?a=2&b=1"));
        assert_ne!(signed("https://host/"), signed("https://host/other"));
    }

    /// The example of Amazon's documentation.
    #[test]
    fn a_known_request_has_the_known_signature() {
        let keys = Keys {
            id: "AKIDEXAMPLE".into(),
            secret: Secret::new("wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY"),
            token: None,
        };
        let request = SigningInput {
            method: "GET",
            url: "https://iam.amazonaws.com/?Version=2010-05-08&Action=ListUsers",
            headers: &[("content-type", "application/x-www-form-urlencoded; charset=utf-8")],
            body: b"",
        };
        let signed = sign(&request, &keys, ("us-east-1", "iam"), 1_440_938_160_000);
        assert_eq!(signed[0], ("x-amz-date", "20150830T123600Z".into()));
        assert_eq!(
            signed[1].1,
            "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/iam/aws4_request, \
             SignedHeaders=content-type;host;x-amz-date, \
             Signature=5d672d79c15b13162d9279b0855cfba6789a8edb4c82c400e06b5924a6f2b5d7"
        );
    }
}
