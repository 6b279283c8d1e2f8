//! Validation of target addresses.

use http_client::redacted_address;

/// Whether `host` is one of the usual spellings of the loopback host.
pub fn is_loopback_host(host: &str) -> bool {
    ["127.0.0.1", "localhost", "::1", "[::1]"].contains(&host)
}

/// Whether `address`, with or without a port, is a loopback address.
pub fn is_loopback_address(address: &str) -> bool {
    is_loopback_host(address)
        || address
            .rsplit_once(':')
            .is_some_and(|(host, _)| is_loopback_host(host))
}

/// Validates a target address. Like Prometheus, rejects addresses with a slash, which are usually
/// pasted URLs. Also rejects a user or password, because addresses are displayed and become labels.
pub fn check_target_address(address: &str) -> Result<(), String> {
    if address.is_empty() {
        return Err("no address".into());
    }
    let redacted = redacted_address(address);
    if address.contains('/') {
        return Err(format!("{redacted:?} is not a valid hostname"));
    }
    if address.contains('@') {
        return Err(format!(
            "the address {redacted:?} contains a user or password, which would be exposed; use basic_auth in the job instead"
        ));
    }
    Ok(())
}
