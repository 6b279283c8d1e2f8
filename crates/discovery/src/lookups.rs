//! The requests that add details to a list, such as the addresses of each server or the names of
//! all networks. A lookup that fails yields its last result, so it costs no known target or label,
//! and the rest of the refresh goes on.
//!
//! A list that decides which addresses are targets is not a lookup: an old copy would give new
//! items wrong addresses. If it fails, the refresh fails, which also keeps all known targets.

use std::any::Any;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use http_client::api::ApiError;
use parking_lot::Mutex;

use crate::MissingPart;

/// The number of items that are looked up concurrently.
const MAX_CONCURRENT_LOOKUPS: usize = 16;
/// Leaves time for retries, and for the next name server, however short the refresh interval is.
const MIN_ITEM_TIMEOUT: Duration = Duration::from_secs(10);

/// The results of lookups, keyed by a description such as `server "a"`.
type Results = HashMap<String, Arc<dyn Any + Send + Sync>>;

/// The last results of the lookups of one discovery configuration.
#[derive(Default)]
pub(crate) struct LastResults(Mutex<Results>);

/// A kind of item that is looked up by name.
#[derive(Clone, Copy)]
pub(crate) struct ItemKind {
    /// What the log calls it, such as `server`.
    pub(crate) name: &'static str,
    /// The label in which its targets have its name. A job that has these targets from another node
    /// or from before a restart keeps them while the lookup has no result.
    pub(crate) label: &'static str,
}

/// The lookups of one refresh.
pub(crate) struct Lookups<'a> {
    last: &'a LastResults,
    item_timeout: Duration,
    current: Mutex<Results>,
    report: Mutex<Report>,
}

/// What went wrong in the lookups of a refresh.
#[derive(Debug, Default)]
pub(crate) struct Report {
    /// The description and error of each failed lookup.
    pub(crate) failures: Vec<(String, ApiError)>,
    /// The failed lookups that had no earlier result, so that targets may be missing.
    pub(crate) missing: Vec<MissingPart>,
    found_items: usize,
    failed_items: usize,
}

impl Report {
    /// Whether there are items and the lookup of each one failed, as when the service is down.
    pub(crate) fn has_every_item_failed(&self) -> bool {
        self.failed_items > 0 && self.found_items == 0
    }
}

impl<'a> Lookups<'a> {
    /// An item that hangs delays the others by at most the `refresh` interval.
    pub(crate) fn new(last: &'a LastResults, refresh: Duration) -> Self {
        Self {
            last,
            item_timeout: refresh.max(MIN_ITEM_TIMEOUT),
            current: Mutex::default(),
            report: Mutex::default(),
        }
    }

    /// Looks up labels that all targets share. Fails if no earlier result is known, because the
    /// job may have these targets, with their labels, from another node or from before a restart.
    pub(crate) async fn look_up<T: Any + Clone + Send + Sync>(
        &self,
        what: &str,
        fetch: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        let outcome = fetch.await;
        self.result_or_last(what, outcome)
    }

    /// Looks up something that only the targets with `label` need. Returns `None` if it is unknown.
    pub(crate) async fn look_up_part<T: Any + Clone + Send + Sync>(
        &self,
        what: &str,
        label: (&'static str, &str),
        fetch: impl Future<Output = Result<T, ApiError>>,
    ) -> Option<T> {
        let outcome = fetch.await;
        self.result_or_missing(what, label, outcome)
    }

    /// Looks up each of the items `names`, which are of one `kind`, and returns the known results
    /// by name.
    pub(crate) async fn look_up_each<T, F>(
        &self,
        kind: ItemKind,
        names: BTreeSet<String>,
        fetch: impl Fn(String) -> F,
    ) -> Vec<(String, T)>
    where
        T: Any + Clone + Send + Sync,
        F: Future<Output = Result<T, ApiError>>,
    {
        // Unordered, so that an item that hangs does not hold up those after it.
        let mut outcomes = stream::iter(names)
            .map(|name: String| {
                let timeout = self.item_timeout;
                let outcome = tokio::time::timeout(timeout, fetch(name.clone()));
                let expired = move |_| {
                    Err(ApiError::from_message(format!(
                        "no result within {timeout:?}"
                    )))
                };
                async move { (name, outcome.await.unwrap_or_else(expired)) }
            })
            .buffer_unordered(MAX_CONCURRENT_LOOKUPS);

        let mut results = Vec::new();
        while let Some((name, outcome)) = outcomes.next().await {
            match outcome {
                Ok(_) => self.report.lock().found_items += 1,
                Err(_) => self.report.lock().failed_items += 1,
            }
            let result =
                self.result_or_missing(&describe_item(kind, &name), (kind.label, &name), outcome);
            results.extend(result.map(|result| (name, result)));
        }
        results.sort_by(|a, b| a.0.cmp(&b.0));
        results
    }

    /// Returns the result of the lookup `what` in the previous refresh.
    pub(crate) fn last_result<T: Any + Clone>(&self, what: &str) -> Option<T> {
        self.last.0.lock().get(what)?.downcast_ref().cloned()
    }

    /// Returns the result for an item of [`Lookups::look_up_each`] in the previous refresh.
    pub(crate) fn last_item_result<T: Any + Clone>(&self, kind: ItemKind, name: &str) -> Option<T> {
        self.last_result(&describe_item(kind, name))
    }

    /// Keeps `result` for the next refresh.
    pub(crate) fn record_result(&self, what: &str, result: impl Any + Send + Sync) {
        self.current.lock().insert(what.into(), Arc::new(result));
    }

    /// Has a failure that the refresh survives logged and counted.
    pub(crate) fn record_failure(&self, what: &str, error: ApiError) {
        self.report.lock().failures.push((what.into(), error));
    }

    /// Ends the refresh. Only a complete one shows which items are gone, and drops their results.
    pub(crate) fn finish(self, is_complete: bool) -> Report {
        let mut last = self.last.0.lock();
        if is_complete {
            last.clear();
        }
        last.extend(self.current.into_inner());
        let mut report = self.report.into_inner();
        report.missing.sort();
        report
    }

    fn result_or_last<T: Any + Clone + Send + Sync>(
        &self,
        what: &str,
        outcome: Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let result = match outcome {
            Ok(result) => result,
            Err(error) => {
                let Some(last) = self.last_result::<T>(what) else {
                    return Err(error);
                };
                self.record_failure(what, error);
                last
            }
        };
        self.record_result(what, result.clone());
        Ok(result)
    }

    fn result_or_missing<T: Any + Clone + Send + Sync>(
        &self,
        what: &str,
        (label, value): (&'static str, &str),
        outcome: Result<T, ApiError>,
    ) -> Option<T> {
        match self.result_or_last(what, outcome) {
            Ok(result) => Some(result),
            Err(error) => {
                self.record_failure(what, error);
                let label = Some((label, value.to_owned()));
                self.report.lock().missing.push(MissingPart { label });
                None
            }
        }
    }
}

fn describe_item(kind: ItemKind, name: &str) -> String {
    format!("{} {name:?}", kind.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ITEM: ItemKind = ItemKind {
        name: "item",
        label: "__meta_item",
    };

    /// Looks up the one-letter items `names`, of which `failing` fail and the others yield
    /// `version`.
    async fn refresh(
        last: &LastResults,
        version: u8,
        names: &str,
        failing: &str,
    ) -> (String, Report) {
        let lookups = Lookups::new(last, Duration::ZERO);
        let names = names.chars().map(String::from).collect();
        let fetch = |name: String| async move {
            match failing.contains(&name) {
                true => Err(ApiError::from_message("down")),
                false => Ok(version),
            }
        };
        let results = lookups.look_up_each(ITEM, names, fetch).await;
        let results = results
            .iter()
            .map(|(name, version)| format!("{name}{version}"));
        (results.collect::<Vec<_>>().join(" "), lookups.finish(true))
    }

    #[tokio::test]
    async fn failing_item_keeps_its_last_result_until_it_leaves_the_list() {
        let last = LastResults::default();
        let (results, report) = refresh(&last, 1, "abc", "c").await;
        assert_eq!(results, "a1 b1");
        let label = Some(("__meta_item", "c".into()));
        assert_eq!(report.missing, [MissingPart { label }]);
        assert_eq!(report.failures[0].0, r#"item "c""#);

        for version in [2, 3] {
            let (results, report) = refresh(&last, version, "abc", "a").await;
            assert_eq!(results, format!("a1 b{version} c{version}"));
            assert_eq!((report.failures.len(), report.missing.len()), (1, 0));
            assert!(!report.has_every_item_failed());
        }

        assert_eq!(refresh(&last, 4, "b", "").await.0, "b4");
        let (results, report) = refresh(&last, 5, "ab", "ab").await;
        assert_eq!((&*results, report.missing.len()), ("b4", 1));
        assert!(report.has_every_item_failed());
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_item_delays_the_others_by_one_refresh_interval() {
        let (last, interval) = (LastResults::default(), Duration::from_secs(30));
        let lookups = Lookups::new(&last, interval);
        let fetch = |name: String| async move {
            if name == "a" {
                std::future::pending::<()>().await;
            }
            Ok(())
        };
        let started = tokio::time::Instant::now();
        let names = ["a", "b"].map(String::from).into();
        assert_eq!(
            lookups.look_up_each(ITEM, names, fetch).await,
            [("b".to_owned(), ())]
        );
        assert_eq!(started.elapsed(), interval);
        assert_eq!(lookups.finish(true).failures.len(), 1);
    }

    #[tokio::test]
    async fn failed_refresh_drops_no_results() {
        let last = LastResults::default();
        refresh(&last, 1, "a", "").await;
        Lookups::new(&last, Duration::ZERO).finish(false);
        assert_eq!(refresh(&last, 2, "a", "a").await.0, "a1");
    }

    #[tokio::test]
    async fn shared_lookup_fails_only_without_an_earlier_result() {
        let last = LastResults::default();
        let mut outcomes = Vec::new();
        for response in [None, Some(1), None, None, Some(2)] {
            let lookups = Lookups::new(&last, Duration::ZERO);
            let fetch = async { response.ok_or_else(|| ApiError::from_message("down")) };
            let result = lookups.look_up("names", fetch).await.ok();
            outcomes.push((result, lookups.finish(result.is_some()).failures.len()));
        }
        let kept = (Some(1), 1);
        assert_eq!(
            outcomes,
            [(None, 0), (Some(1), 0), kept, kept, (Some(2), 0)]
        );
    }
}
