//! Validation of target addresses.

use http_client::redacted_address;

/// Whether `host` is this machine's loopback, as configurations write it.
pub fn is_loopback(host: &str) -> bool {
    ["127.0.0.1", "localhost", "::1", "[::1]"].contains(&host)
}

/// Whether `address` is on this machine's loopback.
pub fn is_loopback_address(address: &str) -> bool {
    is_loopback(address) || address.rsplit_once(':').is_some_and(|(host, _)| is_loopback(host))
}

/// Fails on an address that cannot be one: upstream refuses those with a slash, since people paste URLs. A user or password in
/// it is refused too, since addresses are shown and become labels.
pub fn check_address(address: &str) -> Result<(), String> {
    if address.is_empty() {
        return Err("no address".into());
    }
    let shown = redacted_address(address);
    if address.contains('/') {
        return Err(format!("{shown:?} is not a valid hostname"));
    }
    if address.contains('@') {
        return Err(format!(
            "the address {shown:?} contains a user or password, which would be exposed; use basic_auth in the job instead"
        ));
    }
    Ok(())
}
