//! Target groups for consumers other than scrape jobs, such as Alertmanager discovery.

use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::config::{Discovery, TargetGroup};
use crate::{Context, Source};

/// The capacity of the channel that carries target updates from the service discovery sources.
const UPDATE_CHANNEL_CAPACITY: usize = 16;

impl Context {
    /// Runs the service discovery sources in `discovery` until `stop` is cancelled, and publishes
    /// their combined target groups after every change. Must be called inside a Tokio runtime.
    pub fn subscribe_to_discovered_targets(
        &self,
        discovery: &[Discovery],
        stop: CancellationToken,
    ) -> watch::Receiver<Vec<TargetGroup>> {
        let (updates, mut received) = mpsc::channel(UPDATE_CHANNEL_CAPACITY);
        for (index, source) in discovery.iter().enumerate() {
            let source = Source::new(source, self);
            tokio::spawn(source.run_service_discovery(index, updates.clone(), stop.clone()));
        }

        let (publisher, subscriber) = watch::channel(Vec::new());
        let mut groups_by_source = vec![Vec::new(); discovery.len()];
        // Drop the original sender, so that the update channel closes when the last service
        // discovery source ends.
        drop(updates);
        tokio::spawn(async move {
            while let Some(update) = received.recv().await {
                groups_by_source[update.source] = update.groups;
                publisher.send_replace(groups_by_source.concat());
            }
            // Keep the watch channel open until `stop`, so that subscribers do not see it close.
            stop.cancelled().await;
        });
        subscriber
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn subscriber_receives_the_target_groups_of_all_discovery_sources() {
        let group = |target: &str| TargetGroup {
            targets: vec![target.to_owned()],
            ..TargetGroup::default()
        };
        let sources = ["a:1", "b:1"].map(|target| Discovery::Static(vec![group(target)]));
        let stop = CancellationToken::new();
        let mut subscriber =
            Context::for_tests().subscribe_to_discovered_targets(&sources, stop.clone());
        subscriber
            .wait_for(|groups| groups.len() == 2)
            .await
            .unwrap();
        assert_eq!(*subscriber.borrow(), [group("a:1"), group("b:1")]);
        stop.cancel();
    }
}
