//! Redacts secrets from URLs and from the responses of servers that echo them.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use model::text::{query_escape, without_passwords};

use crate::config::{Auth, HttpConfig};
use crate::secret::Source;

/// What stands for a secret in a URL; Go's `URL.Redacted` has it.
pub const MASK: &str = "xxxxx";
/// Shorter values are too common as words to be taken out of a text.
const SHORTEST: usize = 4;
/// The same for parts of a secret.
const SHORTEST_PART: usize = 6;

/// Whether the name of a query parameter suggests a secret.
pub fn is_secret_parameter(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let is_word = |word| ["key", "sig", "pw", "pwd", "pass", "jwt", "auth", "code", "apikey"].contains(&word);
    let parts = ["token", "secret", "passw", "credential", "signature", "authoriz", "bearer", "session"];
    let ends = ["apikey", "accesskey", "authkey", "licensekey", "privatekey"];
    name.split(|c: char| !c.is_ascii_alphanumeric()).any(is_word)
        || parts.iter().any(|part| name.contains(part))
        || ends.iter().any(|end| name.ends_with(end))
}

/// The user information of a URL, and what stands before and after it. The scheme may be missing, as in that of a proxy.
fn split_user(url: &str) -> (&str, Option<&str>, &str) {
    let start = url.find("://").filter(|at| !url[..*at].contains(['/', '?', '@'])).map_or(0, |at| at + 3);
    let (scheme, rest) = url.split_at(start);
    let authority = &rest[..rest.find(['/', '?', '#']).unwrap_or(rest.len())];
    // What is no port is the beginning of a password with a slash that was not escaped.
    let port = authority.rsplit_once(':').filter(|_| !authority.contains(['@', '['])).map(|(_, port)| port);
    let is_cut = port.is_some_and(|port| port.parse::<u16>().is_err());
    match if is_cut { rest } else { authority }.rfind('@') {
        Some(at) => (scheme, Some(&rest[..at]), &rest[at + 1..]),
        None => (scheme, None, rest),
    }
}

fn redact(url: &str, is_secret: fn(&str) -> bool) -> String {
    let (scheme, user, rest) = split_user(url);
    let user = user.map_or(String::new(), |user| match user.split_once(':') {
        Some((name, password)) if !["", "x-oauth-basic"].contains(&password) => format!("{name}:{MASK}@"),
        // A user without a password is a token.
        _ => format!("{MASK}@"),
    });
    let Some((path, query)) = rest.split_once('?') else {
        return format!("{scheme}{user}{}", without_passwords(rest));
    };
    let pair = |pair: &str| match pair.split_once('=') {
        Some((name, value)) if !value.is_empty() && is_secret(name) => format!("{name}={MASK}"),
        None if !pair.is_empty() && is_secret("") => MASK.to_owned(),
        // The target of a probe.
        Some((name, value)) if value.contains("%3F") || value.contains("%40") => {
            let plain = unescape(value);
            let shown = redact_urls(&plain);
            if shown == plain { pair.to_owned() } else { format!("{name}={}", query_escape(&shown)) }
        }
        _ => without_passwords(pair).into_owned(),
    };
    format!("{scheme}{user}{path}?{}", query.split('&').map(pair).collect::<Vec<_>>().join("&"))
}

/// The URL of a service, without its password and without any value of its query.
pub fn redact_url(url: &str) -> String {
    redact(url, |_| true)
}

/// `text` with each URL in it without its password and without the parameters that look like secrets. The others stay: they tell
/// scrape targets apart.
pub fn redact_urls(text: &str) -> Cow<'_, str> {
    if !text.contains("://") || !text.contains(['@', '?']) {
        return without_passwords(text);
    }
    let ends = [' ', '\n', '"'];
    let word = |word: &str| {
        let url = word.trim_end_matches(ends);
        if url.contains("://") {
            redact(url, is_secret_parameter) + &word[url.len()..]
        } else {
            word.to_owned()
        }
    };
    Cow::Owned(text.split_inclusive(ends).map(word).collect())
}

/// The `replacement` of a relabelling rule as it may be shown: a constant for a secret parameter is the secret.
pub fn redact_replacement<'r>(target_label: &str, replacement: &'r str) -> Cow<'r, str> {
    match is_secret_label(target_label) && !replacement.starts_with('$') {
        true => MASK.into(),
        false => redact_urls(replacement),
    }
}

/// Whether a label becomes a parameter that looks like a secret.
pub fn is_secret_label(name: &str) -> bool {
    name.strip_prefix("__param_").is_some_and(is_secret_parameter)
}

fn unescape(text: &str) -> String {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match part.get(..2).and_then(|hex| u8::from_str_radix(hex, 16).ok()) {
            Some(byte) => bytes.extend([byte].iter().chain(&part.as_bytes()[2..])),
            None => bytes.extend(b"%".iter().chain(part.as_bytes())),
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Takes the secrets of a client out of what a server responds: error pages repeat the URL and the headers of a request.
#[derive(Clone, Default)]
pub struct Redactor {
    /// Every spelling of every secret.
    secrets: Vec<String>,
}

impl Redactor {
    /// For requests to `urls` with `http`.
    pub fn new<'u>(urls: impl IntoIterator<Item = &'u str>, http: &'u HttpConfig) -> Self {
        let mut this = Self::default();
        let proxies = http.proxy.iter().flat_map(|proxy| [&proxy.http, &proxy.https]).flatten();
        let token_url = if let Auth::OAuth2(oauth2) = &http.auth { Some(&oauth2.token_url) } else { None };
        for url in urls.into_iter().chain(proxies.chain(token_url).map(crate::secret::Secret::expose)) {
            let (_, user, rest) = split_user(url);
            if let Some(user) = user {
                let password = user.split_once(':').map(|(_, password)| password).filter(|it| !it.is_empty());
                this.add(password.unwrap_or(user.trim_end_matches(':')));
                this.add(&STANDARD.encode(unescape(user)));
            }
            for pair in rest.split_once('?').into_iter().flat_map(|(_, query)| query.split('&')) {
                this.add(pair.split_once('=').map_or(pair, |(_, value)| value));
            }
        }
        match &http.auth {
            Auth::Basic { username: Source::Inline(user), password: Source::Inline(password) } => {
                this.add(password.expose());
                this.add(&STANDARD.encode(format!("{}:{}", user.expose(), password.expose())));
            }
            Auth::Header { credentials: Source::Inline(token), .. } => this.add(token.expose()),
            _ => {}
        }
        this
    }

    /// Adds a secret as it is, decoded and encoded. Its longer words are added too, for codings that change what is between them.
    pub fn add(&mut self, secret: &str) {
        let plain = unescape(secret);
        let words =
            plain.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| word.len() >= SHORTEST_PART);
        let whole = [secret.to_owned(), query_escape(&plain), plain.clone()];
        let whole = whole.into_iter().filter(|spelling| spelling.len() >= SHORTEST);
        self.secrets.extend(whole.chain(words.map(str::to_owned)));
        self.secrets.sort_by(|a, b| (b.len(), b).cmp(&(a.len(), a)));
        self.secrets.dedup();
    }

    /// `text` without them. It may have been cut in the middle of one.
    pub fn redact(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for secret in &self.secrets {
            text = text.replace(secret, MASK);
        }
        let is_start = |at: &usize| {
            text.get(*at..).is_some_and(|end| self.secrets.iter().any(|secret| secret.starts_with(end)))
        };
        let longest = self.secrets.first().map_or(0, String::len);
        if let Some(at) =
            (text.len().saturating_sub(longest)..text.len().saturating_sub(SHORTEST - 1)).find(is_start)
        {
            text.replace_range(at.., MASK);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn urls_of_services_lose_passwords_tokens_and_query_values() {
        for (url, shown) in [
            ("http://u:p@h/w?db=a&p=b&c&d=", "http://u:xxxxx@h/w?db=xxxxx&p=xxxxx&xxxxx&d="),
            ("https://token@h:1/a@b", "https://xxxxx@h:1/a@b"),
            ("https://token:@h", "https://xxxxx@h"),
            ("http://u:p/a?s#s@h/w", "http://u:xxxxx@h/w"),
            ("u:p@proxy:3128", "u:xxxxx@proxy:3128"),
            ("http://[::1]/a@b", "http://[::1]/a@b"),
            ("http://h:80/a@b", "http://h:80/a@b"),
        ] {
            assert_eq!(redact_url(url), shown);
        }
    }

    #[test]
    fn urls_of_targets_keep_what_tells_them_apart() {
        for (text, shown) in [
            ("http://h/probe?module=a&api_key=b", "http://h/probe?module=a&api_key=xxxxx"),
            ("Get \"http://u:p@h/?accessToken=a\": no", "Get \"http://u:xxxxx@h/?accessToken=xxxxx\": no"),
            (
                "http://h/?target=https%3A%2F%2Fu%3Ap%40site%2F%3Ftoken%3Da",
                "http://h/?target=https%3A%2F%2Fu%3Axxxxx%40site%2F%3Ftoken%3Dxxxxx",
            ),
            ("http://h/?keyspace=a&b", "http://h/?keyspace=a&b"),
            ("(.+)?@x", "(.+)?@x"),
        ] {
            assert_eq!(redact_urls(text), shown);
        }
    }

    #[test]
    fn an_error_page_loses_every_spelling_of_a_secret() {
        let redactor =
            Redactor::new(["http://u:hunter%262@h/w?t=abcdef%2Fghijkl&v=1"], &HttpConfig::default());
        for (page, shown) in [
            ("Cannot POST /w?t=abcdef%2Fghijkl&v=1", "Cannot POST /w?t=xxxxx&v=1"),
            ("bad abcdef/ghijkl, hunter&2", "bad xxxxx, xxxxx"),
            ("abcdef&#x2F;ghijkl", "xxxxx&#x2F;xxxxx"),
            ("Basic dTpodW50ZXImMg==", "Basic xxxxx"),
            ("cut at /w?t=abcde", "cut at /w?t=xxxxx"),
        ] {
            assert_eq!(redactor.redact(page), shown);
        }
    }

    proptest! {
        #[test]
        fn no_text_panics(text in "([a1ä:/@?#&=% \\[]|://|%3F|%40){0,24}") {
            let _ = (redact_url(&text), redact_urls(&text));
            Redactor::new([text.as_str()], &HttpConfig::default()).redact(&text);
        }
    }
}
