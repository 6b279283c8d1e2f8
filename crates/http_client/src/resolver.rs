//! Name resolution: all addresses of a name, to be tried in turn, or a random one of them.

use std::future::Future;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::vec;

use hyper_util::client::legacy::connect::dns::{GaiResolver, Name};
use tower::Service;

use crate::Firewall;

/// Resolves names with the system resolver, and filters the addresses through the firewall.
#[derive(Clone)]
pub(crate) struct Resolver {
    system: GaiResolver,
    pick_random: bool,
    firewall: Firewall,
}

impl Resolver {
    /// Creates a resolver. With `pick_random` it returns a single random address.
    pub(crate) fn new(pick_random: bool, firewall: Firewall) -> Self {
        Self {
            system: GaiResolver::new(),
            pick_random,
            firewall,
        }
    }
}

impl Service<Name> for Resolver {
    type Response = vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.system.poll_ready(context)
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let lookup = self.system.call(name);
        let pick_random = self.pick_random;
        let firewall = self.firewall.clone();
        Box::pin(async move {
            let mut addresses = firewall.filter_allowed_addresses(lookup.await?)?;
            if pick_random && !addresses.is_empty() {
                addresses = vec![pick_socket_address_by_modulo(
                    &addresses,
                    RandomState::new().hash_one(0),
                )];
            }
            Ok(addresses.into_iter())
        })
    }
}

/// Selects one of `addresses` by `number` modulo their count.
fn pick_socket_address_by_modulo(addresses: &[SocketAddr], number: u64) -> SocketAddr {
    addresses[(number % addresses.len() as u64) as usize]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[tokio::test]
    async fn random_dns_resolution_returns_one_address_and_can_pick_each() {
        let addresses: Vec<SocketAddr> = (1..4)
            .map(|n| SocketAddr::from(([127, 0, 0, n], 80)))
            .collect();
        let chosen: BTreeSet<SocketAddr> = (0..9)
            .map(|number| pick_socket_address_by_modulo(&addresses, number))
            .collect();
        assert_eq!(chosen.into_iter().collect::<Vec<_>>(), addresses);
        let found = Resolver::new(true, Firewall::default())
            .call("localhost".parse().unwrap())
            .await
            .unwrap();
        assert_eq!(found.len(), 1);
    }
}
