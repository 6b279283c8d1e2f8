//! Name resolution: all addresses of a name, to be tried in turn, or any one of them.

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

/// Asks the system.
#[derive(Clone)]
pub(crate) struct Resolver {
    system: GaiResolver,
    any: bool,
    firewall: Firewall,
}

impl Resolver {
    /// With `any` it gives one address at random.
    pub(crate) fn new(any: bool, firewall: Firewall) -> Self {
        Self { system: GaiResolver::new(), any, firewall }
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
        let (found, any, firewall) = (self.system.call(name), self.any, self.firewall.clone());
        Box::pin(async move {
            let mut all = firewall.filter(found.await?)?;
            if any && !all.is_empty() {
                all = vec![one(&all, RandomState::new().hash_one(0))];
            }
            Ok(all.into_iter())
        })
    }
}

/// The address that `number` chooses.
fn one(all: &[SocketAddr], number: u64) -> SocketAddr {
    all[(number % all.len() as u64) as usize]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[tokio::test]
    async fn any_address_is_one_of_all() {
        let all: Vec<SocketAddr> = (1..4).map(|n| SocketAddr::from(([127, 0, 0, n], 80))).collect();
        let chosen: BTreeSet<SocketAddr> = (0..9).map(|number| one(&all, number)).collect();
        assert_eq!(chosen.into_iter().collect::<Vec<_>>(), all);
        let found =
            Resolver::new(true, Firewall::default()).call("localhost".parse().unwrap()).await.unwrap();
        assert_eq!(found.len(), 1);
    }
}
