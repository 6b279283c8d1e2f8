//! `no_proxy`: which hosts are reached without the proxy.
//!
//! Source: Go's `golang.org/x/net/http/httpproxy`.

use std::net::IpAddr;

/// A parsed `no_proxy` list: the hosts that are reached without the proxy.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct NoProxyList {
    matches_all: bool,
    /// Whether `localhost` and loopback addresses match, regardless of the list.
    matches_loopback: bool,
    networks: Vec<(IpAddr, u8)>,
    addresses: Vec<(IpAddr, Option<String>)>,
    names: Vec<DomainEntry>,
}

/// A domain name in a `no_proxy` list.
#[derive(Clone, Debug, PartialEq)]
struct DomainEntry {
    /// The domain with a leading dot, for matching its subdomains by suffix.
    suffix: String,
    /// Whether the domain itself matches, in addition to its subdomains.
    matches_domain_itself: bool,
    /// The port of the `no_proxy` entry as written, if it has one. An invalid port matches nothing.
    port: Option<String>,
}

impl NoProxyList {
    /// Parses a comma-separated `no_proxy` list of host names, `.suffixes`, IP addresses, CIDR
    /// networks and `*`. Names and addresses may have a port.
    pub(crate) fn parse(text: &str, matches_loopback: bool) -> Self {
        let mut list = Self {
            matches_loopback,
            ..Self::default()
        };
        for entry in text
            .split(',')
            .map(|e| e.trim().to_ascii_lowercase())
            .filter(|e| !e.is_empty())
        {
            if entry == "*" {
                return Self {
                    matches_all: true,
                    ..list
                };
            }
            if let Some(network) = parse_cidr_network(&entry) {
                list.networks.push(network);
                continue;
            }

            let (host, port) = match split_host_port(&entry) {
                Some((host, port)) => (host, Some(port.to_owned())),
                None => (entry.as_str(), None),
            };
            if let Ok(ip) = host.parse::<IpAddr>() {
                list.addresses.push((ip.to_canonical(), port));
            } else if !host.is_empty() {
                let host = host
                    .strip_prefix('*')
                    .filter(|rest| rest.starts_with('.'))
                    .unwrap_or(host);
                let matches_domain_itself = !host.starts_with('.');
                let suffix = if matches_domain_itself {
                    format!(".{host}")
                } else {
                    host.to_owned()
                };
                list.names.push(DomainEntry {
                    suffix,
                    matches_domain_itself,
                    port,
                });
            }
        }
        list
    }

    /// Returns whether `host` (in lower case, without brackets) at `port` bypasses the proxy.
    pub(crate) fn bypasses_proxy(&self, host: &str, port: u16) -> bool {
        let port_matches =
            |wanted: &Option<String>| wanted.as_ref().is_none_or(|p| *p == port.to_string());
        if self.matches_all {
            return true;
        }

        if let Ok(ip) = host.parse::<IpAddr>() {
            let ip = ip.to_canonical();
            return (self.matches_loopback && ip.is_loopback())
                || self
                    .networks
                    .iter()
                    .any(|(network, bits)| is_in_same_ip_network(ip, *network, *bits))
                || self
                    .addresses
                    .iter()
                    .any(|(wanted, port)| *wanted == ip && port_matches(port));
        }

        (self.matches_loopback && host == "localhost")
            || self.names.iter().any(|name| {
                let is_subdomain = host.ends_with(&name.suffix);
                (is_subdomain || (name.matches_domain_itself && host == &name.suffix[1..]))
                    && port_matches(&name.port)
            })
    }
}

/// Parses a network in CIDR notation, such as `10.0.0.0/8`. Returns `None` if the address or the
/// prefix length is invalid.
pub fn parse_cidr_network(text: &str) -> Option<(IpAddr, u8)> {
    let (ip, bits) = text.split_once('/')?;
    let ip = ip.parse::<IpAddr>().ok()?;
    let bits = bits.parse::<u8>().ok()?;
    (bits <= if ip.is_ipv4() { 32 } else { 128 }).then_some((ip, bits))
}

/// Splits `host:port` or `[address]:port`. An IPv6 address without brackets has no port.
fn split_host_port(text: &str) -> Option<(&str, &str)> {
    if let Some(rest) = text.strip_prefix('[') {
        return rest.split_once("]:");
    }
    text.split_once(':').filter(|(_, port)| !port.contains(':'))
}

pub(crate) fn is_in_same_ip_network(a: IpAddr, b: IpAddr, bits: u8) -> bool {
    let number = |ip| match ip {
        IpAddr::V4(ip) => (u128::from(u32::from(ip)) << 96, 32),
        IpAddr::V6(ip) => (u128::from(ip), 128),
    };
    let (a, width) = number(a);
    let (b, other_width) = number(b);
    let bits = u32::from(bits).min(width);
    width == other_width && (bits == 0 || (a ^ b) >> (128 - bits) == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_lists_match_hosts_as_in_go() {
        for (list, host, want) in [
            ("", "a.org", false),
            ("*", "a.org", true),
            ("x, *", "10.0.0.1", true),
            ("a.org", "a.org", true),
            ("a.org", "x.a.org", true),
            ("a.org", "xa.org", false),
            (".a.org", "a.org", false),
            ("*.a.org", "x.a.org", true),
            ("*.a.org", "a.org", false),
            ("A.org:9090, b", "a.org", true),
            ("a.org:80", "a.org", false),
            ("a.org:x", "a.org", false),
            ("10.0.0.0/8", "10.1.2.3", true),
            ("10.0.0.0/8", "11.1.2.3", false),
            ("10.1.2.3", "10.1.2.3", true),
            ("10.1.2.3:9090", "10.1.2.3", true),
            ("10.1.2.3:80", "10.1.2.3", false),
            ("[fd00::1]:9090", "fd00::1", true),
            ("[fd00::1]:80", "fd00::1", false),
            ("fd00::1", "fd00::1", true),
            ("::/0", "10.1.2.3", false),
            (":9090", "a.org", false),
            ("x", "localhost", false),
            ("x", "127.0.0.1", false),
            ("127.0.0.1:9090", "127.0.0.1", true),
        ] {
            assert_eq!(
                NoProxyList::parse(list, false).bypasses_proxy(host, 9090),
                want,
                "{list} {host}"
            );
        }
        for host in ["localhost", "127.0.0.1", "127.9.9.9", "::1"] {
            assert!(
                NoProxyList::parse("x", true).bypasses_proxy(host, 80),
                "{host}"
            );
        }
        assert!(!NoProxyList::parse("x", true).bypasses_proxy("10.0.0.1", 80));
    }
}
