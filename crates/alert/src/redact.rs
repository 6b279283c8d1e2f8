//! Removes secrets from errors. Servers and proxies repeat URLs and credentials in their error pages: whole or in part, and
//! escaped for URLs, JSON or HTML. Errors go to the log, the notification log and the data directory.

use std::collections::HashSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use http_client::Source;

use crate::config::Service;
use crate::notify::{Request, truncated};

const MASK: &str = "<secret>";
/// So many bytes in a row of a secret are masked wherever they occur. Shorter secrets are masked only as whole words.
const FRAGMENT: usize = 8;
/// Bytes of an error that are looked at, and characters of it that are shown.
const MAX_READ: usize = 16 << 10;
const MAX_SHOWN: usize = 400;
/// Segments of the paths that services document; errors are hard to read without these words.
const PUBLIC: [&str; 9] =
    ["alerts", "enqueue", "hooks", "issue", "message", "messages", "search", "services", "webhook"];
/// Our own start of an error, which a status code follows.
const STATUS: &str = "unexpected status code ";

/// The secrets that one notification is sent with: unescaped, in lower case.
#[derive(Clone, Default)]
pub(crate) struct Redactor(HashSet<String>);

impl Redactor {
    /// With the secrets of a service that are in no header. Reads their files: blocks.
    pub(crate) fn of(service: &Service) -> Self {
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
        // A file that cannot be read fails the notification elsewhere, and nothing of it is sent.
        for secret in sources.into_iter().filter_map(|source| source.load().ok()) {
            redactor.add(&secret);
            if let Service::Email(email) = service {
                redactor.add(&BASE64.encode(&secret));
                redactor.add(&BASE64.encode(format!("{}\0{}\0{secret}", email.identity, email.username)));
            }
        }
        redactor
    }

    fn add(&mut self, secret: &str) {
        self.0.insert(folded(&unescaped(secret)));
    }

    /// Adds the value of a header, such as `Bearer TOKEN`.
    pub(crate) fn add_header(&mut self, value: &str) {
        let credentials = value.split_once(' ').map_or(value, |(_, credentials)| credentials);
        self.add(credentials);
        if let Some(pair) = value.strip_prefix("Basic ").and_then(|pair| BASE64.decode(pair).ok()) {
            self.add_user(&String::from_utf8_lossy(&pair));
        }
    }

    /// Adds the password of `user:password`; a user without one is a token.
    fn add_user(&mut self, pair: &str) {
        let (user, password) = pair.split_once(':').unwrap_or((pair, ""));
        self.add(if password.is_empty() { user } else { password });
    }

    /// Adds a request's headers, and all of its URL that may be a credential.
    pub(crate) fn add_request(&mut self, request: &Request) {
        request.headers.iter().for_each(|(_, value)| self.add_header(value.expose()));
        let url = request.url.expose();
        let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
        let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        if let Some((user, _)) = authority.rsplit_once('@') {
            self.add_user(user);
        }
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let segments = path.split('/').filter(|segment| segment.len() > 3 && !PUBLIC.contains(segment));
        let values = query.split('&').map(|pair| pair.split_once('=').map_or(pair, |(_, value)| value));
        segments.chain(values.filter(|value| value.len() > 2)).for_each(|part| self.add(part));
    }

    /// `error` without secrets, on one short line.
    pub(crate) fn redact(&self, error: &str) -> String {
        let own = if error.starts_with(STATUS) { STATUS.len() + 3 } else { 0 };
        let (own, text) = error.split_at(error.floor_char_boundary(own));
        let text = unescaped(&text[..text.floor_char_boundary(MAX_READ)]);
        let hidden = self.hidden(&folded(&text));
        let mut shown = own.to_owned();
        for (at, c) in text.char_indices() {
            match hidden[at] {
                true if at > 0 && hidden[at - 1] => {}
                true => shown.push_str(MASK),
                false => shown.push(if c.is_control() { ' ' } else { c }),
            }
        }
        truncated(&shown.split_whitespace().collect::<Vec<_>>().join(" "), MAX_SHOWN)
    }

    /// For each byte of `text`, whether it is part of a secret.
    fn hidden(&self, text: &str) -> Vec<bool> {
        let bytes = text.as_bytes();
        let mut hidden = vec![false; bytes.len()];
        let fragments: HashSet<&[u8]> =
            self.0.iter().flat_map(|secret| secret.as_bytes().windows(FRAGMENT)).collect();
        for (at, _) in bytes.windows(FRAGMENT).enumerate().filter(|(_, window)| fragments.contains(window)) {
            hidden[at..at + FRAGMENT].fill(true);
        }
        let is_word =
            |at: Option<usize>| at.and_then(|at| bytes.get(at)).is_some_and(u8::is_ascii_alphanumeric);
        for secret in self.0.iter().filter(|secret| (1..FRAGMENT).contains(&secret.len())) {
            for (at, _) in text.match_indices(secret.as_str()) {
                if !is_word(at.checked_sub(1)) && !is_word(Some(at + secret.len())) {
                    hidden[at..at + secret.len()].fill(true);
                }
            }
        }
        hidden
    }
}

/// The form in which texts are compared; it has the same length. In a query, `+` is a space.
fn folded(text: &str) -> String {
    text.to_ascii_lowercase().replace('+', " ")
}

/// `text` without the escapes of URLs, JSON and HTML, which may be nested.
fn unescaped(text: &str) -> String {
    (0..3).fold(text.to_owned(), |text, _| {
        let (mut out, mut rest) = (Vec::with_capacity(text.len()), text.as_str());
        while let Some(first) = rest.chars().next() {
            let byte = rest.strip_prefix('%').and_then(|hex| u8::from_str_radix(hex.get(..2)?, 16).ok());
            let length = if let Some(byte) = byte {
                out.push(byte);
                3
            } else {
                let (c, length) = escape(rest).unwrap_or((first, first.len_utf8()));
                out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
                length
            };
            rest = &rest[length..];
        }
        String::from_utf8_lossy(&out).into_owned()
    })
}

/// The character for which `text` begins with an escape of JSON or HTML, and the length of the escape.
fn escape(text: &str) -> Option<(char, usize)> {
    let code = |digits: &str, radix| char::from_u32(u32::from_str_radix(digits, radix).ok()?);
    match text.as_bytes() {
        [b'\\', b'u', ..] => Some((code(text.get(2..6)?, 16)?, 6)),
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
                    number.strip_prefix(['x', 'X']).map_or_else(|| code(number, 10), |hex| code(hex, 16))?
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
    fn secrets_are_masked_however_they_are_repeated() {
        let mut redactor = Redactor::default();
        redactor.add_request(&Request {
            method: "POST",
            url: Secret::new(
                "https://bot:p%40ss@chat/hooks/T0KEN-0123456789/x/k3y9?sig=a%2Fb+c%26d%C3%A9f&v=1",
            ),
            headers: vec![("authorization", Secret::new("Bearer xoxb-abcdefgh"))],
            idempotency_key: String::new(),
            content_type: "",
            body: String::new(),
        });
        redactor.add_header("Basic dTpodW50ZXIy");
        for (error, expected) in [
            ("Cannot POST /hooks/T0KEN-0123456789/x/k3y9", "Cannot POST /hooks/<secret>/x/<secret>"),
            ("%2Fhooks%252Ft0ken%2d0123456789%2F", "/hooks/<secret>/"),
            ("no hook T0KEN-0123...", "no hook <secret>..."),
            (r#"{"sig":"a\/b c\u0026d\u00e9f"}"#, r#"{"sig":"<secret>"}"#),
            ("<p>?sig=a&#x2F;b+c&amp;d&#233;f&amp;v=1</p>", "<p>?sig=<secret>&v=1</p>"),
            ("bot:p%40ss or p@ss, not p@ssive", "bot:<secret> or <secret>, not p@ssive"),
            ("xoxb-abcdefgh\n dTpodW50ZXIy%0Au:hunter2", "<secret> <secret> u:<secret>"),
            ("100% é &; \\u12 %é", "100% é &; \\u12 %é"),
        ] {
            assert_eq!(redactor.redact(error), expected);
        }
        let long = redactor.redact(&format!("{} T0KEN-0123456789 and more", "x".repeat(MAX_SHOWN - 7)));
        assert!(long.ends_with(" <secr…"), "{long}");
    }
}
