//! URLs of HTTP requests: parsing, redirects, masking for display, and the hosts that may receive
//! credentials.

use std::net::IpAddr;

use http::Uri;
use model::percent::{AsciiSet, CONTROLS, percent_decode, percent_encode_set};

/// An absolute `http` or `https` URL with a host. Its user information is stored separately, so
/// that it is never sent or shown as part of the URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    uri: Uri,
    user_info: Option<crate::secret::Secret>,
}

impl Url {
    /// Parses an absolute `http` or `https` URL. The error describes the problem without repeating
    /// the URL, which may contain secrets.
    pub fn parse(text: &str) -> Result<Self, String> {
        let rest = text.split_once("://").ok_or("URL has no scheme")?;
        let scheme = rest.0.to_ascii_lowercase();
        if scheme != "http" && scheme != "https" {
            return Err("URL scheme must be 'http' or 'https'".into());
        }

        let rest = rest.1.split('#').next().unwrap_or("");
        let end = rest.find(['/', '?']).unwrap_or(rest.len());
        let (authority, path) = rest.split_at(end);
        let (user, host) = match authority.rsplit_once('@') {
            Some((user, host)) => (Some(percent_decode(user)), host),
            None => (None, authority),
        };
        if host.is_empty() || host.starts_with(':') {
            return Err("host is missing in URL".into());
        }

        let slash = if path.starts_with('/') { "" } else { "/" };
        let uri = format!(
            "{scheme}://{host}{slash}{}",
            encode_forbidden_characters(path)
        );
        let uri = uri
            .parse::<Uri>()
            .map_err(|e| format!("invalid URL: {e}"))?;
        if uri.host().is_none_or(str::is_empty) {
            return Err("host is missing in URL".into());
        }
        Ok(Self {
            uri,
            user_info: user.map(crate::secret::Secret::new),
        })
    }

    /// Returns the URL without user information.
    pub fn uri(&self) -> Uri {
        self.uri.clone()
    }

    /// Returns the percent-decoded `user:password`, if the URL has one.
    pub fn user_info(&self) -> Option<&str> {
        self.user_info.as_ref().map(crate::secret::Secret::expose)
    }

    /// Returns the URL for display, with `xxxxx` in place of its password and of parameters that
    /// look like secrets.
    pub fn redacted(&self) -> String {
        let text = crate::redact::redact_urls(&self.uri.to_string()).into_owned();
        let Some(user) = self.user_info() else {
            return text;
        };
        let masked_user = match user.split_once(':') {
            Some((name, password)) if !password.is_empty() => format!("{name}:xxxxx@"),
            _ => "xxxxx@".to_owned(),
        };
        text.replacen("://", &format!("://{masked_user}"), 1)
    }

    /// Returns the URL's scheme, host and port as written. If the path is a secret, this is the
    /// only part of the URL that may be shown.
    pub fn origin(&self) -> String {
        let authority = self
            .uri
            .authority()
            .map_or("", |authority| authority.as_str());
        format!("{}://{authority}", self.uri.scheme_str().unwrap_or("http"))
    }

    /// Returns whether `a` and `b` are URLs with the same scheme, host and port, however these are
    /// written.
    pub fn same_origin(a: &str, b: &str) -> bool {
        let origin = |text| {
            Self::parse(text)
                .ok()
                .map(|url| (url.is_https(), url.host(), url.port()))
        };
        origin(a).is_some_and(|a| Some(a) == origin(b))
    }

    /// Returns whether the scheme is `https`.
    pub fn is_https(&self) -> bool {
        self.uri.scheme_str() == Some("https")
    }

    /// Returns the host in lower case and without brackets.
    pub fn host(&self) -> String {
        self.uri
            .host()
            .unwrap_or("")
            .trim_matches(['[', ']'])
            .to_ascii_lowercase()
    }

    /// Returns the port, or the scheme's default if the URL has none.
    pub fn port(&self) -> u16 {
        self.uri
            .port_u16()
            .unwrap_or(if self.is_https() { 443 } else { 80 })
    }

    /// Resolves the redirect target `location` relative to this URL.
    pub fn resolve_redirect(&self, location: &str) -> Result<Self, String> {
        let base = self.uri.to_string();
        let root_end = base.find("://").map_or(0, |at| at + 3);
        let root_end = base[root_end..]
            .find('/')
            .map_or(base.len(), |at| root_end + at);
        let has_scheme = location.split_once(':').is_some_and(|(scheme, _)| {
            !scheme.is_empty()
                && scheme
                    .bytes()
                    .all(|b| b.is_ascii_alphanumeric() || b"+-.".contains(&b))
        });

        let text = if has_scheme {
            location.to_owned()
        } else if let Some(rest) = location.strip_prefix("//") {
            format!("{}://{rest}", self.uri.scheme_str().unwrap_or("http"))
        } else if location.starts_with('/') {
            format!("{}{location}", &base[..root_end])
        } else if location.starts_with('?') {
            format!("{}{}{location}", &base[..root_end], self.uri.path())
        } else {
            let path = self.uri.path();
            let dir = &path[..path.rfind('/').map_or(0, |at| at + 1)];
            format!("{}{dir}{location}", &base[..root_end])
        };

        Self::parse(&text).map_err(|reason| format!("redirect rejected: {reason}"))
    }

    /// Returns whether credentials meant for `origin` may be sent to this URL: it must have the
    /// same host or a subdomain of it, and must not downgrade from TLS to plain text.
    pub fn may_share_credentials_of(&self, origin: &Self) -> bool {
        let host = self.host();
        let parent = origin.host();
        let is_subdomain = || {
            parent.parse::<IpAddr>().is_err()
                && host
                    .strip_suffix(&parent)
                    .is_some_and(|front| front.ends_with('.'))
        };
        (host == parent || is_subdomain()) && (self.is_https() || !origin.is_https())
    }

    /// Returns whether the host is a literal link-local address, such as those of cloud metadata
    /// services.
    pub fn is_link_local(&self) -> bool {
        match self.host().parse::<IpAddr>() {
            Ok(IpAddr::V4(ip)) => ip.is_link_local(),
            Ok(IpAddr::V6(ip)) => {
                ip.is_unicast_link_local()
                    || ip.to_ipv4_mapped().is_some_and(|ip| ip.is_link_local())
            }
            Err(_) => false,
        }
    }
}

/// Percent-encodes the characters that are not allowed anywhere in a URL.
fn encode_forbidden_characters(text: &str) -> String {
    const FORBIDDEN: &AsciiSet = &CONTROLS
        .add(b' ')
        .add(b'"')
        .add(b'<')
        .add(b'>')
        .add(b'\\')
        .add(b'^')
        .add(b'`')
        .add(b'{')
        .add(b'|')
        .add(b'}');
    percent_encode_set(text, FORBIDDEN)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_url(text: &str) -> Url {
        Url::parse(text).unwrap()
    }

    #[test]
    fn urls_are_parsed_and_shown_without_passwords() {
        assert_eq!(
            parse_url("http://a:81/m?x=1").uri().to_string(),
            "http://a:81/m?x=1"
        );
        assert_eq!(parse_url("HTTPS://a").uri().to_string(), "https://a/");
        assert_eq!(parse_url("http://a?x").uri().to_string(), "http://a/?x");
        assert_eq!(
            parse_url("http://a/ü b").uri().to_string(),
            "http://a/%C3%BC%20b"
        );

        let with_user = parse_url("http://us%40er:pa%3Ass@a/m");
        assert_eq!(with_user.user_info(), Some("us@er:pa:ss"));
        assert_eq!(with_user.redacted(), "http://us@er:xxxxx@a/m");
        assert_eq!(with_user.uri().to_string(), "http://a/m");
        assert!(!format!("{with_user:?}").contains("ss"));

        for bad in [
            "a:80",
            "ftp://a",
            "http://",
            "http://:80/",
            "http:///x",
            "http://a b/",
            "http://[::1/",
        ] {
            assert!(Url::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn same_origin_ignores_case_and_explicit_default_ports() {
        assert!(Url::same_origin(
            "https://a.example",
            "HTTPS://A.example:443/x?y"
        ));
        assert!(Url::same_origin(
            "http://a.example:80/v2",
            "http://a.example/"
        ));
        for other in [
            "http://a.example:443/",
            "https://a.example:444/",
            "https://a.example@b.example/",
            "/x",
        ] {
            assert!(!Url::same_origin("https://a.example", other), "{other}");
        }
        assert!(!Url::same_origin("", ""));
    }

    #[test]
    fn redirect_locations_are_resolved_against_the_base_url() {
        let base = parse_url("http://a:81/x/y?q");
        for (location, want) in [
            ("/z", "http://a:81/z"),
            ("z?p=1", "http://a:81/x/z?p=1"),
            ("?p", "http://a:81/x/y?p"),
            ("//b/z", "http://b/z"),
            ("https://b:1/", "https://b:1/"),
        ] {
            assert_eq!(
                base.resolve_redirect(location).unwrap().uri().to_string(),
                want
            );
        }
        assert!(base.resolve_redirect("file:///etc/passwd").is_err());
        assert!(base.resolve_redirect("javascript:x").is_err());
    }

    #[test]
    fn credentials_are_shared_only_with_the_same_host_or_its_subdomains() {
        let share =
            |to: &str, origin: &str| parse_url(to).may_share_credentials_of(&parse_url(origin));
        assert!(share("http://a:82/", "http://a:81/"));
        assert!(share("https://sub.a.org/", "http://A.org/"));
        assert!(!share("http://a.org/", "https://a.org/"));
        assert!(!share("http://evila.org/", "http://a.org/"));
        assert!(!share("http://a.org/", "http://sub.a.org/"));
        assert!(!share("http://1.10.0.0.1/", "http://10.0.0.1/"));

        assert!(
            parse_url("http://169.254.169.254/").is_link_local()
                && parse_url("http://[fe80::1]/").is_link_local()
        );
        assert!(parse_url("http://[::ffff:169.254.169.254]/").is_link_local());
        assert!(!parse_url("http://10.0.0.1/").is_link_local());
    }
}
