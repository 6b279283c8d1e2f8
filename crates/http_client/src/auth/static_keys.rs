//! Signs single requests with static AWS keys, outside of a client.

use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Method};

use super::aws::{Credentials, Keys};
use super::sigv4::{SigningInput, sign};
use crate::secret::Secret;
use crate::url::Url;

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
    /// The headers that authenticate a POST sent at `now_ms`; none for a request that is invalid and cannot be sent.
    pub fn post_headers(
        &self,
        url: &str,
        content_type: &'static str,
        body: &[u8],
        now_ms: i64,
    ) -> Vec<(&'static str, Secret)> {
        let Ok(url) = Url::parse(url) else { return Vec::new() };
        let keys = Keys::new(&self.access_key, self.secret_key.expose(), "");
        let credentials = Credentials { region: self.region.clone(), endpoint: String::new(), keys };
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static(content_type))]);
        let input = SigningInput { method: &Method::POST, url: &url, headers: &headers, body };
        let signed = sign(&input, &credentials, &self.service, now_ms).unwrap_or_default();
        let header = |name| Some((name, Secret::new(signed.get(name)?.to_str().ok()?)));
        ["x-amz-date", "authorization"].into_iter().filter_map(header).collect()
    }
}
