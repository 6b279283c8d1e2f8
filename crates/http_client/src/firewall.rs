//! Prevents connections that a tenant configures from reaching the node's internal networks.
//! Addresses are checked after name resolution, for every connection: to a server, a proxy, a token
//! endpoint or the target of a redirect.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use crate::no_proxy::{is_in_same_ip_network, parse_cidr_network};

/// The networks that the firewall blocks unless they are allowed: unspecified, private, shared,
/// loopback, link-local, reserved and multicast addresses, and Azure's platform address.
const INTERNAL_NETWORKS: &str = "0.0.0.0/8 10.0.0.0/8 100.64.0.0/10 127.0.0.0/8 168.63.129.16/32 169.254.0.0/16 172.16.0.0/12 \
                        192.0.0.0/24 192.168.0.0/16 198.18.0.0/15 224.0.0.0/3 ::/96 64:ff9b:1::/48 fc00::/6";

/// Restricts the addresses that a client may connect to. The default allows all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Firewall(Option<Arc<[(IpAddr, u8)]>>);

impl Firewall {
    /// Creates a firewall that allows public addresses and those in `networks`.
    pub fn allow_public_and_networks(networks: &[(IpAddr, u8)]) -> Self {
        Self(Some(networks.into()))
    }

    pub(crate) fn check_address_is_allowed(&self, address: IpAddr) -> io::Result<()> {
        let Some(allowed) = &self.0 else {
            return Ok(());
        };
        let target = match address {
            // NAT64 and 6to4 addresses are checked as the IPv4 address that they embed, because
            // their traffic ends up there.
            IpAddr::V6(ip) if ip.segments()[..6] == [0x64, 0xff9b, 0, 0, 0, 0] => {
                Ipv4Addr::from(ip.to_bits() as u32).into()
            }
            IpAddr::V6(ip) if ip.segments()[0] == 0x2002 => {
                Ipv4Addr::from((ip.to_bits() >> 80) as u32).into()
            }
            _ => address.to_canonical(),
        };

        let contains = |(network, bits)| is_in_same_ip_network(target, network, bits);
        if allowed.iter().copied().any(contains)
            || !INTERNAL_NETWORKS
                .split(' ')
                .filter_map(parse_cidr_network)
                .any(contains)
        {
            return Ok(());
        }

        // The message omits the address, which would reveal what an internal name resolves to.
        let message = "the address is internal and not in the tenant's allowed_receiver_networks";
        Err(io::Error::new(io::ErrorKind::PermissionDenied, message))
    }

    /// Returns the allowed addresses among those of a host name. Fails if all of them are blocked.
    pub fn filter_allowed_addresses(
        &self,
        addresses: impl Iterator<Item = SocketAddr>,
    ) -> io::Result<Vec<SocketAddr>> {
        let mut blocked = None;
        let allowed: Vec<_> = addresses
            .filter(|address| {
                self.check_address_is_allowed(address.ip())
                    .map_err(|error| blocked = Some(error))
                    .is_ok()
            })
            .collect();
        blocked
            .filter(|_| allowed.is_empty())
            .map_or(Ok(allowed), Err)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn internal_addresses_are_blocked_in_every_notation_unless_allowed() {
        assert!(
            INTERNAL_NETWORKS
                .split(' ')
                .all(|network| parse_cidr_network(network).is_some())
        );
        let firewall =
            Firewall::allow_public_and_networks(&[parse_cidr_network("10.1.0.0/16").unwrap()]);
        let blocked = "0.0.0.0 127.0.0.2 10.2.0.1 172.31.0.1 192.168.1.1 169.254.1.1 :: ::1 fd00::1 fe80::1 ::ffff:127.0.0.1 64:ff9b::a02:1 2002:7f00:1::";
        for (addresses, is_allowed) in [
            (blocked, false),
            ("10.1.2.3 ::ffff:10.1.2.3 203.0.113.1 2001:db8::1", true),
        ] {
            for address in addresses.split(' ').map(|text| text.parse().unwrap()) {
                assert_eq!(
                    firewall.check_address_is_allowed(address).is_ok(),
                    is_allowed,
                    "{address}"
                );
                assert!(
                    Firewall::default()
                        .check_address_is_allowed(address)
                        .is_ok()
                );
            }
        }
    }
}
