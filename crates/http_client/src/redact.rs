//! Redacts secrets from URLs and from the responses of servers that echo them.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use model::percent::{percent_decode, query_escape};
use model::text::mask_url_passwords;

use crate::config::{Auth, HttpConfig};
use crate::secret::Source;

/// The placeholder for a secret in a URL, the same as in Go's `URL.Redacted`.
pub const MASK: &str = "xxxxx";
/// The minimum length of a secret to redact. Shorter values are too common as ordinary words.
const MIN_SECRET_LEN: usize = 4;
/// The minimum length at which a word within a secret is also redacted on its own.
const MIN_SECRET_WORD_LEN: usize = 6;
/// The minimum length of a token in a path. Shorter segments are versions and the IDs of tenants.
const MIN_PATH_TOKEN_LEN: usize = 12;
/// The hosts and the beginnings of the paths whose IDs are known to be no secrets.
const PUBLIC_PATHS: [(&str, &str); 2] = [
    ("aps-workspaces.", "workspaces/ws-"),
    (".ingest.monitor.azure.", "dataCollectionRules/dcr-"),
];

/// Returns whether the name of a query parameter suggests a secret.
pub fn is_secret_parameter(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let is_word = |word| {
        [
            "key", "sig", "pw", "pwd", "pass", "jwt", "auth", "code", "apikey",
        ]
        .contains(&word)
    };
    let parts = [
        "token",
        "secret",
        "passw",
        "credential",
        "signature",
        "authoriz",
        "bearer",
        "session",
    ];
    let suffixes = ["apikey", "accesskey", "authkey", "licensekey", "privatekey"];
    name.split(|c: char| !c.is_ascii_alphanumeric())
        .any(is_word)
        || parts.iter().any(|part| name.contains(part))
        || suffixes.iter().any(|end| name.ends_with(end))
}

/// Splits a URL into the scheme, the user information and the rest. The scheme may be missing, as
/// in a proxy URL.
fn split_user_info(url: &str) -> (&str, Option<&str>, &str) {
    let start = url
        .find("://")
        .filter(|at| !url[..*at].contains(['/', '?', '@']))
        .map_or(0, |at| at + 3);
    let (scheme, rest) = url.split_at(start);
    let authority = &rest[..rest.find(['/', '?', '#']).unwrap_or(rest.len())];
    // An invalid port is taken as the beginning of a password that contains an unescaped slash.
    let port = authority
        .rsplit_once(':')
        .filter(|_| !authority.contains(['@', '[']))
        .map(|(_, port)| port);
    let has_slash_in_password = port.is_some_and(|port| port.parse::<u16>().is_err());
    match if has_slash_in_password {
        rest
    } else {
        authority
    }
    .rfind('@')
    {
        Some(at) => (scheme, Some(&rest[..at]), &rest[at + 1..]),
        None => (scheme, None, rest),
    }
}

fn redact_single_url(url: &str, is_secret: fn(&str) -> bool) -> String {
    let (scheme, user, rest) = split_user_info(url);
    let user = user.map_or(String::new(), |user| match user.split_once(':') {
        Some((name, password)) if !["", "x-oauth-basic"].contains(&password) => {
            format!("{name}:{MASK}@")
        }
        // A user name without a password is treated as an access token, and is redacted.
        _ => format!("{MASK}@"),
    });

    let Some((path, query)) = rest.split_once('?') else {
        return format!("{scheme}{user}{}", mask_url_passwords(rest));
    };

    let pair = |pair: &str| match pair.split_once('=') {
        Some((name, value)) if !value.is_empty() && is_secret(name) => format!("{name}={MASK}"),
        None if !pair.is_empty() && is_secret("") => MASK.to_owned(),
        // A parameter's value may be an encoded URL with secrets of its own, such as the target of
        // a blackbox probe.
        Some((name, value)) if value.contains("%3F") || value.contains("%40") => {
            let plain = percent_decode(value);
            let redacted = redact_urls(&plain);
            if redacted == plain {
                pair.to_owned()
            } else {
                format!("{name}={}", query_escape(&redacted))
            }
        }
        _ => mask_url_passwords(pair).into_owned(),
    };
    format!(
        "{scheme}{user}{path}?{}",
        query.split('&').map(pair).collect::<Vec<_>>().join("&")
    )
}

/// Redacts the password and all query values from the URL of a service.
pub fn redact_url(url: &str) -> String {
    redact_single_url(url, |_| true)
}

/// Returns the segments of the path of `url` that may be tokens: all but short ones and lower-case
/// words. The path as a whole must stay visible, because it is part of the label `url` of
/// Prometheus's remote write metrics.
pub fn tokens_in_url_path(url: &str) -> Vec<&str> {
    let (_, _, rest) = split_user_info(url);
    let address = rest.split(['?', '#']).next().unwrap_or_default();
    let (host, path) = address.split_once('/').unwrap_or_default();
    let is_public =
        |(domain, start): &(&str, &str)| host.contains(domain) && path.starts_with(start);
    if PUBLIC_PATHS.iter().any(is_public) {
        return Vec::new();
    }
    let is_word =
        |word: &str| word.len() < 16 && word.bytes().all(|byte| byte.is_ascii_lowercase());
    let may_be_token = |segment: &&str| {
        segment.len() >= MIN_PATH_TOKEN_LEN && !segment.split(['-', '_', '.']).all(is_word)
    };
    path.split('/').filter(may_be_token).collect()
}

/// Like [`redact_url`], and also redacts the [tokens in the path](tokens_in_url_path).
pub fn redact_url_and_path_tokens(url: &str) -> String {
    let mut tokens = tokens_in_url_path(url);
    // A token may begin with another.
    tokens.sort_by_key(|token| std::cmp::Reverse(token.len()));
    let mask = |url: String, token: &&str| url.replace(&format!("/{token}"), &format!("/{MASK}"));
    tokens.iter().fold(redact_url(url), mask)
}

/// Redacts passwords and secret-looking parameters from each URL in `text`. Other parameters stay,
/// because they distinguish scrape targets.
pub fn redact_urls(text: &str) -> Cow<'_, str> {
    if !text.contains("://") || !text.contains(['@', '?']) {
        return mask_url_passwords(text);
    }
    let delimiters = [' ', '\n', '"'];
    let word = |word: &str| {
        let url = word.trim_end_matches(delimiters);
        if url.contains("://") {
            redact_single_url(url, is_secret_parameter) + &word[url.len()..]
        } else {
            word.to_owned()
        }
    };
    Cow::Owned(text.split_inclusive(delimiters).map(word).collect())
}

/// Redacts the `replacement` of a relabelling rule for display. A constant that is assigned to a
/// secret parameter is itself the secret.
pub fn redact_relabel_replacement<'r>(target_label: &str, replacement: &'r str) -> Cow<'r, str> {
    match is_secret_url_parameter_label(target_label) && !replacement.starts_with('$') {
        true => MASK.into(),
        false => redact_urls(replacement),
    }
}

/// Returns whether a label becomes a query parameter whose name suggests a secret.
pub fn is_secret_url_parameter_label(name: &str) -> bool {
    name.strip_prefix("__param_")
        .is_some_and(is_secret_parameter)
}

/// Redacts the secrets of a client from server responses, because error pages repeat the URL and
/// the headers of a request.
#[derive(Clone, Default)]
pub struct Redactor {
    /// The plain and encoded forms of all secrets to redact, longest first.
    secrets: Vec<String>,
}

impl Redactor {
    /// Creates a redactor for the secrets in `urls` and in the settings `http`.
    pub fn new<'u>(urls: impl IntoIterator<Item = &'u str>, http: &'u HttpConfig) -> Self {
        let mut redactor = Self::default();
        let proxies = http
            .proxy
            .iter()
            .flat_map(|proxy| [&proxy.http, &proxy.https])
            .flatten();
        let token_url = if let Auth::OAuth2(oauth2) = &http.auth {
            Some(&oauth2.token_url)
        } else {
            None
        };
        for url in urls
            .into_iter()
            .chain(proxies.chain(token_url).map(crate::secret::Secret::expose))
        {
            let (_, user, rest) = split_user_info(url);
            if let Some(user) = user {
                let password = user
                    .split_once(':')
                    .map(|(_, password)| password)
                    .filter(|it| !it.is_empty());
                redactor.add_secret(password.unwrap_or(user.trim_end_matches(':')));
                redactor.add_secret(&STANDARD.encode(percent_decode(user)));
            }
            for pair in rest
                .split_once('?')
                .into_iter()
                .flat_map(|(_, query)| query.split('&'))
            {
                redactor.add_secret(pair.split_once('=').map_or(pair, |(_, value)| value));
            }
        }

        match &http.auth {
            Auth::Basic {
                username: Source::Inline(user),
                password: Source::Inline(password),
            } => {
                redactor.add_secret(password.expose());
                redactor.add_secret(&STANDARD.encode(format!(
                    "{}:{}",
                    user.expose(),
                    password.expose()
                )));
            }
            Auth::Header {
                credentials: Source::Inline(token),
                ..
            } => redactor.add_secret(token.expose()),
            _ => {}
        }
        redactor
    }

    /// Registers a secret for redaction in its verbatim, percent-decoded and percent-encoded forms.
    /// Its longer alphanumeric parts are registered separately, to catch encodings that change the
    /// characters between them.
    pub fn add_secret(&mut self, secret: &str) {
        let plain = percent_decode(secret);
        let words = plain
            .split(|c: char| !c.is_ascii_alphanumeric())
            .filter(|word| word.len() >= MIN_SECRET_WORD_LEN);
        let whole = [secret.to_owned(), query_escape(&plain), plain.clone()];
        let whole = whole
            .into_iter()
            .filter(|spelling| spelling.len() >= MIN_SECRET_LEN);
        self.secrets.extend(whole.chain(words.map(str::to_owned)));
        self.secrets.sort_by(|a, b| (b.len(), b).cmp(&(a.len(), a)));
        self.secrets.dedup();
    }

    /// Replaces all secrets in `text` with [`MASK`], including one that is cut off at the end of a
    /// truncated text.
    pub fn redact_secrets(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for secret in &self.secrets {
            text = text.replace(secret, MASK);
        }

        let starts_secret = |at: &usize| {
            text.get(*at..)
                .is_some_and(|end| self.secrets.iter().any(|secret| secret.starts_with(end)))
        };
        let longest = self.secrets.first().map_or(0, String::len);
        if let Some(at) = (text.len().saturating_sub(longest)
            ..text.len().saturating_sub(MIN_SECRET_LEN - 1))
            .find(starts_secret)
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
    fn tokens_in_paths_are_redacted_and_the_paths_of_known_services_stay() {
        for token in [
            "s3cr3t-t0ken",
            "0b5e3c1a-77aa-4f0e-9d3c-2f1e0a9b8c7d",
            "AbCdEfGhIjKlMn",
            "abcdefabcdefabcdef",
        ] {
            assert_eq!(
                redact_url_and_path_tokens(&format!(
                    "https://u:p@host-number-1234/v1/{token}/write?a=b"
                )),
                "https://u:xxxxx@host-number-1234/v1/xxxxx/write?a=xxxxx"
            );
        }
        for url in [
            "http://host-number-1234:9090",
            "http://a/api/v1/write",
            "http://a/insert/12:345/prometheus/api/v1/write",
            "http://a/team-observability/api/v1/remote_write",
            "https://aps-workspaces.eu-west-1.amazonaws.com/workspaces/ws-0b5e3c1a-77aa/api/v1/remote_write",
            "https://a.eastus-1.metrics.ingest.monitor.azure.com/dataCollectionRules/dcr-0b5e3c1a77aa/streams/Microsoft-PrometheusMetrics/api/v1/write",
        ] {
            assert_eq!(redact_url_and_path_tokens(url), url);
        }
    }

    #[test]
    fn service_urls_have_passwords_tokens_and_query_values_redacted() {
        for (url, shown) in [
            (
                "http://u:p@h/w?db=a&p=b&c&d=",
                "http://u:xxxxx@h/w?db=xxxxx&p=xxxxx&xxxxx&d=",
            ),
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
    fn target_urls_keep_non_secret_parameters() {
        for (text, shown) in [
            (
                "http://h/probe?module=a&api_key=b",
                "http://h/probe?module=a&api_key=xxxxx",
            ),
            (
                "Get \"http://u:p@h/?accessToken=a\": no",
                "Get \"http://u:xxxxx@h/?accessToken=xxxxx\": no",
            ),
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
    fn every_encoding_of_a_secret_is_redacted_from_an_error_page() {
        let redactor = Redactor::new(
            ["http://u:hunter%262@h/w?t=abcdef%2Fghijkl&v=1"],
            &HttpConfig::default(),
        );
        for (page, shown) in [
            (
                "Cannot POST /w?t=abcdef%2Fghijkl&v=1",
                "Cannot POST /w?t=xxxxx&v=1",
            ),
            ("bad abcdef/ghijkl, hunter&2", "bad xxxxx, xxxxx"),
            ("abcdef&#x2F;ghijkl", "xxxxx&#x2F;xxxxx"),
            ("Basic dTpodW50ZXImMg==", "Basic xxxxx"),
            ("cut at /w?t=abcde", "cut at /w?t=xxxxx"),
        ] {
            assert_eq!(redactor.redact_secrets(page), shown);
        }
    }

    proptest! {
        #[test]
        fn secret_redaction_never_panics_on_arbitrary_text(text in "([a1ä:/@?#&=% \\[]|://|%3F|%40){0,24}") {
            let _ = (redact_url(&text), redact_urls(&text));
            Redactor::new([text.as_str()], &HttpConfig::default()).redact_secrets(&text);
        }
    }
}
