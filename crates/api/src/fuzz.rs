//! Entry points for the fuzz targets (`fuzz/targets`) into decoders and encoders that are otherwise
//! private to this crate.

use crate::encode::push_json_string;
use crate::handlers::alertmanager::go_json::{self, Object};
use crate::handlers::alertmanager::post_alerts::PostedAlert;
use crate::http::form::decode_form;
use crate::params::{parse_duration_ns, parse_time};

/// Decodes a query string or form, and parses each value as a time and as a duration. Panics on a
/// bug.
pub fn fuzz_http_parameter_parsing(data: &[u8]) {
    let mut pairs = Vec::new();
    if let Err(error) = decode_form(data, &mut pairs) {
        assert!(error.http_status().is_client_error());
    }
    let parts = data.split(|byte| *byte == b'&').count();
    assert!(
        pairs.len() <= parts,
        "there are no more pairs than separated parts"
    );
    for text in pairs
        .iter()
        .map(|(_, value)| value.as_str())
        .chain(std::str::from_utf8(data))
    {
        for error in [parse_time(text).err(), parse_duration_ns(text).err()] {
            assert!(
                error.is_none_or(|message| message.len() < 1_000),
                "messages are short"
            );
        }
    }
}

/// Encodes `text` as JSON and checks that it decodes to the same string. Panics on a bug.
pub fn fuzz_json_string(text: &str) {
    let mut out = String::new();
    push_json_string(&mut out, text);
    assert_eq!(
        serde_json::from_str::<String>(&out).ok().as_deref(),
        Some(text),
        "{out}"
    );
}

/// Decodes a body of posted alerts, and checks that the lenient, Go-compatible decoder agrees with
/// the strict one on valid JSON. Panics on a bug.
pub fn fuzz_posted_alerts(data: &[u8]) {
    let lenient = go_json::decode_lenient_json::<serde_json::Value>(data).ok();
    if let Ok(strict) = serde_json::from_slice(data) {
        assert_eq!(lenient, Some(strict));
    }
    if go_json::decode_lenient_json::<Vec<Object<PostedAlert>>>(data).is_ok() {
        assert!(data.trim_ascii_start().starts_with(b"["));
    }
}
