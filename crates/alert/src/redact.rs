//! Removes secrets from notification errors, which are written to the log, the notification log and
//! the data directory. Servers and proxies echo URLs and credentials in their error pages: whole or
//! in part, and escaped for URLs, JSON or HTML.

use std::collections::HashSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use http_client::Source;

use crate::config::Service;
use crate::notify::{Request, truncate_chars};

const MASK: &str = "<secret>";
/// Any run of this many bytes of a secret is masked wherever it occurs. Shorter secrets are masked
/// only as whole words.
const FRAGMENT_LEN: usize = 8;
/// The maximum number of bytes of an error that are scanned for secrets. The rest is dropped.
const MAX_SCANNED_BYTES: usize = 16 << 10;
const MAX_SHOWN_CHARS: usize = 400;
/// Path segments of documented service URLs. They are not masked, because errors are hard to read
/// without them.
const PUBLIC_PATH_SEGMENTS: [&str; 9] = [
    "alerts", "enqueue", "hooks", "issue", "message", "messages", "search", "services", "webhook",
];
/// The prefix of Isobar's own error messages about an HTTP status. The prefix and the status code
/// after it are never masked.
const STATUS_ERROR_PREFIX: &str = "unexpected status code ";

/// The secrets that one notification is sent with: unescaped, in lower case.
#[derive(Clone, Default)]
pub(crate) struct Redactor(HashSet<String>);

impl Redactor {
    /// Creates a redactor for the secrets of `service` that are not sent in a header. Reads the
    /// secret files with blocking I/O.
    pub(crate) fn for_notification_service(service: &Service) -> Self {
        let mut redactor = Self::default();
        let sources: Vec<&Source> = match service {
            Service::PagerDuty(pagerduty) => vec![&pagerduty.key],
            Service::Pushover(pushover) => vec![&pushover.user, &pushover.token],
            Service::Telegram(telegram) => vec![&telegram.token],
            Service::VictorOps(victorops) => vec![&victorops.key],
            Service::Wechat(wechat) => vec![&wechat.secret],
            Service::Email(email) => email.password.iter().chain(&email.secret).collect(),
            _ => Vec::new(),
        };

        // An unreadable secret file is skipped: it also fails the notification, so the secret is
        // never sent.
        for secret in sources.into_iter().filter_map(|source| source.load().ok()) {
            redactor.add_secret(&secret);
            if let Service::Email(email) = service {
                redactor.add_secret(&BASE64.encode(&secret));
                redactor.add_secret(
                    &BASE64.encode(format!("{}\0{}\0{secret}", email.identity, email.username)),
                );
            }
        }
        redactor
    }

    fn add_secret(&mut self, secret: &str) {
        self.0
            .insert(normalize_for_secret_matching(&decode_escapes(secret)));
    }

    /// Registers the credentials in a header value, such as `Bearer TOKEN`, as secrets.
    pub(crate) fn add_header_secrets(&mut self, value: &str) {
        let credentials = value
            .split_once(' ')
            .map_or(value, |(_, credentials)| credentials);
        self.add_secret(credentials);
        if let Some(pair) = value
            .strip_prefix("Basic ")
            .and_then(|pair| BASE64.decode(pair).ok())
        {
            self.add_userinfo_secret(&String::from_utf8_lossy(&pair));
        }
    }

    /// Registers the password of `user:password` as a secret. A user name without a password is
    /// treated as a token.
    fn add_userinfo_secret(&mut self, userinfo: &str) {
        let (user, password) = userinfo.split_once(':').unwrap_or((userinfo, ""));
        self.add_secret(if password.is_empty() { user } else { password });
    }

    /// Registers as secrets a request's header values and every part of its URL that may be a
    /// credential.
    pub(crate) fn add_request_secrets(&mut self, request: &Request) {
        request
            .headers
            .iter()
            .for_each(|(_, value)| self.add_header_secrets(value.expose()));

        let url = request.url.expose();
        let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
        let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        if let Some((userinfo, _)) = authority.rsplit_once('@') {
            self.add_userinfo_secret(userinfo);
        }

        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let segments = path
            .split('/')
            .filter(|segment| segment.len() > 3 && !PUBLIC_PATH_SEGMENTS.contains(segment));
        let values = query
            .split('&')
            .map(|pair| pair.split_once('=').map_or(pair, |(_, value)| value));
        segments
            .chain(values.filter(|value| value.len() > 2))
            .for_each(|part| self.add_secret(part));
    }

    /// Returns `error` with its secrets masked, truncated to one short line.
    pub(crate) fn redact_error(&self, error: &str) -> String {
        let prefix_len = if error.starts_with(STATUS_ERROR_PREFIX) {
            STATUS_ERROR_PREFIX.len() + 3
        } else {
            0
        };
        let (prefix, text) = error.split_at(error.floor_char_boundary(prefix_len));
        let text = decode_escapes(&text[..text.floor_char_boundary(MAX_SCANNED_BYTES)]);
        let is_secret = self.mark_secret_bytes(&normalize_for_secret_matching(&text));

        let mut redacted = prefix.to_owned();
        for (offset, c) in text.char_indices() {
            match is_secret[offset] {
                true if offset > 0 && is_secret[offset - 1] => {}
                true => redacted.push_str(MASK),
                false => redacted.push(if c.is_control() { ' ' } else { c }),
            }
        }
        truncate_chars(
            &redacted.split_whitespace().collect::<Vec<_>>().join(" "),
            MAX_SHOWN_CHARS,
        )
    }

    /// Returns, for each byte of `text`, whether it is part of a secret.
    fn mark_secret_bytes(&self, text: &str) -> Vec<bool> {
        let bytes = text.as_bytes();
        let mut is_secret = vec![false; bytes.len()];

        let fragments: HashSet<&[u8]> = self
            .0
            .iter()
            .flat_map(|secret| secret.as_bytes().windows(FRAGMENT_LEN))
            .collect();
        for (offset, _) in bytes
            .windows(FRAGMENT_LEN)
            .enumerate()
            .filter(|(_, window)| fragments.contains(window))
        {
            is_secret[offset..offset + FRAGMENT_LEN].fill(true);
        }

        let is_word_byte = |offset: Option<usize>| {
            offset
                .and_then(|offset| bytes.get(offset))
                .is_some_and(u8::is_ascii_alphanumeric)
        };
        for secret in self
            .0
            .iter()
            .filter(|secret| (1..FRAGMENT_LEN).contains(&secret.len()))
        {
            for (offset, _) in text.match_indices(secret.as_str()) {
                if !is_word_byte(offset.checked_sub(1))
                    && !is_word_byte(Some(offset + secret.len()))
                {
                    is_secret[offset..offset + secret.len()].fill(true);
                }
            }
        }

        is_secret
    }
}

/// Normalizes `text` for comparison, keeping its length: converts it to lowercase, and `+` to a
/// space as in a query string.
fn normalize_for_secret_matching(text: &str) -> String {
    text.to_ascii_lowercase().replace('+', " ")
}

/// Decodes URL, JSON and HTML escapes in `text`, nested up to three levels deep.
fn decode_escapes(text: &str) -> String {
    (0..3).fold(text.to_owned(), |text, _| {
        let mut out = Vec::with_capacity(text.len());
        let mut rest = text.as_str();
        while let Some(first) = rest.chars().next() {
            let byte = rest
                .strip_prefix('%')
                .and_then(|hex| u8::from_str_radix(hex.get(..2)?, 16).ok());
            let length = if let Some(byte) = byte {
                out.push(byte);
                3
            } else {
                let (c, length) = decode_leading_escape(rest).unwrap_or((first, first.len_utf8()));
                out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
                length
            };
            rest = &rest[length..];
        }
        String::from_utf8_lossy(&out).into_owned()
    })
}

/// Decodes the JSON or HTML escape at the start of `text`. Returns the character and the length of
/// the escape.
fn decode_leading_escape(text: &str) -> Option<(char, usize)> {
    let parse_code_point =
        |digits: &str, radix| char::from_u32(u32::from_str_radix(digits, radix).ok()?);
    match text.as_bytes() {
        [b'\\', b'u', ..] => Some((parse_code_point(text.get(2..6)?, 16)?, 6)),
        [b'\\', c @ (b'/' | b'\\' | b'"'), ..] => Some((char::from(*c), 2)),
        [b'&', ..] => {
            let end = text.bytes().take(10).position(|byte| byte == b';')?;
            let c = match &text[1..end] {
                "amp" => '&',
                "lt" => '<',
                "gt" => '>',
                "quot" => '"',
                "apos" => '\'',
                name => {
                    let number = name.strip_prefix('#')?;
                    number.strip_prefix(['x', 'X']).map_or_else(
                        || parse_code_point(number, 10),
                        |hex| parse_code_point(hex, 16),
                    )?
                }
            };
            Some((c, end + 1))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use http_client::Secret;

    use super::*;

    #[test]
    fn secrets_in_notification_errors_are_masked_even_when_escaped_or_truncated() {
        let mut redactor = Redactor::default();
        redactor.add_request_secrets(&Request {
            method: "POST",
            url: Secret::new(
                "https://bot:p%40ss@chat/hooks/T0KEN-0123456789/x/k3y9?sig=a%2Fb+c%26d%C3%A9f&v=1",
            ),
            headers: vec![("authorization", Secret::new("Bearer xoxb-abcdefgh"))],
            idempotency_key: String::new(),
            content_type: "",
            body: String::new(),
        });
        redactor.add_header_secrets("Basic dTpodW50ZXIy");

        for (error, expected) in [
            (
                "Cannot POST /hooks/T0KEN-0123456789/x/k3y9",
                "Cannot POST /hooks/<secret>/x/<secret>",
            ),
            ("%2Fhooks%252Ft0ken%2d0123456789%2F", "/hooks/<secret>/"),
            ("no hook T0KEN-0123...", "no hook <secret>..."),
            (r#"{"sig":"a\/b c\u0026d\u00e9f"}"#, r#"{"sig":"<secret>"}"#),
            (
                "<p>?sig=a&#x2F;b+c&amp;d&#233;f&amp;v=1</p>",
                "<p>?sig=<secret>&v=1</p>",
            ),
            (
                "bot:p%40ss or p@ss, not p@ssive",
                "bot:<secret> or <secret>, not p@ssive",
            ),
            (
                "xoxb-abcdefgh\n dTpodW50ZXIy%0Au:hunter2",
                "<secret> <secret> u:<secret>",
            ),
            ("100% é &; \\u12 %é", "100% é &; \\u12 %é"),
        ] {
            assert_eq!(redactor.redact_error(error), expected);
        }

        let long = redactor.redact_error(&format!(
            "{} T0KEN-0123456789 and more",
            "x".repeat(MAX_SHOWN_CHARS - 7)
        ));
        assert!(long.ends_with(" <secr…"), "{long}");
    }
}
