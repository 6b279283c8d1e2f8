//! Signatures of requests to Amazon's services: "Signature Version 4".

use aws_lc_rs::{digest, hmac};
use model::time::format_rfc3339;

use super::aws::Keys;

/// What is signed.
pub struct Signed<'a> {
    /// The HTTP method.
    pub method: &'a str,
    /// The URL, without credentials.
    pub url: &'a str,
    /// Headers besides those of the signature, names in lower case.
    pub headers: &'a [(&'static str, &'a str)],
    /// The request body.
    pub body: &'a str,
}

/// The headers that prove who asks, at `now` (ms since the epoch).
pub fn sign(
    request: &Signed<'_>,
    keys: &Keys,
    (region, service): (&str, &str),
    now: i64,
) -> Vec<(&'static str, String)> {
    let time: String =
        format_rfc3339(now).chars().take(19).filter(|c| !"-:".contains(*c)).chain(['Z']).collect();
    let day = &time[..8];
    let rest = request.url.split_once("://").map_or(request.url, |(_, rest)| rest);
    let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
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
    let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", hash(&canonical));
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

fn hash(text: &str) -> String {
    hex(digest::digest(&digest::SHA256, text.as_bytes()).as_ref())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::secret::Secret;

    /// The example of Amazon's documentation.
    #[test]
    fn a_known_request_has_the_known_signature() {
        let keys = Keys {
            id: "AKIDEXAMPLE".into(),
            secret: Secret::new("wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY"),
            token: None,
        };
        let request = Signed {
            method: "GET",
            url: "https://iam.amazonaws.com/?Version=2010-05-08&Action=ListUsers",
            headers: &[("content-type", "application/x-www-form-urlencoded; charset=utf-8")],
            body: "",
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
