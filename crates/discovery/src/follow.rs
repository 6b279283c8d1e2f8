//! Target groups for consumers other than scrape jobs, such as Alertmanager discovery.

use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::config::{Discovery, TargetGroup};
use crate::{Context, Source};

/// Updates that wait to be taken in.
const WAITING: usize = 16;

impl Context {
    /// The groups that `discovery` finds, whole, whenever they have changed; until `stop`. Must be
    /// called inside a runtime.
    pub fn discover(
        &self,
        discovery: &[Discovery],
        stop: CancellationToken,
    ) -> watch::Receiver<Vec<TargetGroup>> {
        let (updates, mut received) = mpsc::channel(WAITING);
        for (at, source) in discovery.iter().enumerate() {
            let source = Source::new(source, self);
            tokio::spawn(source.run(at, updates.clone(), stop.clone()));
        }
        let (groups, found) = watch::channel(Vec::new());
        let mut of_sources = vec![Vec::new(); discovery.len()];
        // It ends with the last source.
        drop(updates);
        tokio::spawn(async move {
            while let Some(update) = received.recv().await {
                of_sources[update.source] = update.groups;
                groups.send_replace(of_sources.concat());
            }
            // Who looks at the groups is not told that they have ended.
            stop.cancelled().await;
        });
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn groups_of_all_sources_come_together() {
        let group = |target: &str| TargetGroup { targets: vec![target.to_owned()], ..TargetGroup::default() };
        let sources = ["a:1", "b:1"].map(|target| Discovery::Static(vec![group(target)]));
        let stop = CancellationToken::new();
        let mut found = Context::for_tests().discover(&sources, stop.clone());
        found.wait_for(|groups| groups.len() == 2).await.unwrap();
        assert_eq!(*found.borrow(), [group("a:1"), group("b:1")]);
        stop.cancel();
    }
}
