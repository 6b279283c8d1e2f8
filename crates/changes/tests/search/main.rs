//! Tests searches on series in memory: simulated incidents and quiet periods, and single cases.

mod blame;
mod cases;
mod cluster;
mod kubernetes;
mod scenarios;
mod world;

use std::sync::Arc;

use changes::{Period, Report, Request};
use model::seam::fake::MemorySource;
use model::seam::{BoxFuture, ReadLevel, SeriesSource, ShardReader, SystemClock};
use model::{Failure, Matcher, ShardId, TenantId, TimeRange};
use prometheus_client::registry::Registry;
use query::{Config, Frontend, Options};

const MINUTE: i64 = 60_000;
const DAY: i64 = 1440 * MINUTE;
/// The start of the period, which lasts 30 minutes.
const START: i64 = 20_000 * DAY;

struct OneShard(Arc<MemorySource>);

impl ShardReader for OneShard {
    fn shards_for_selector(&self, _: &TenantId, _: &[Matcher], _: TimeRange) -> Vec<ShardId> {
        vec![ShardId(0)]
    }

    fn snapshot(
        &self,
        _: ShardId,
        _: ReadLevel,
    ) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>> {
        Box::pin(async { Ok(Arc::clone(&self.0) as _) })
    }
}

fn frontend_over(source: MemorySource, config: Config) -> Frontend {
    let (reader, clock) = (OneShard(Arc::new(source)), Arc::new(SystemClock::new()));
    Frontend::new(Arc::new(reader), config, clock, &mut Registry::default())
}

fn options() -> Options {
    Options::for_tenant(TenantId::anonymous())
}

fn request_for(query: Option<&str>) -> Request {
    let period = Period {
        start: START,
        end: START + 30 * MINUTE,
    };
    Request {
        period,
        baseline: period.baseline(None, None),
        queries: query.into_iter().map(str::to_owned).collect(),
        filter: Vec::new(),
        selectors: Vec::new(),
        by: None,
        recording_rules: Vec::new(),
    }
}

async fn search(frontend: &Frontend, request: &Request) -> Report {
    (changes::find_changes(frontend, request, &options()).await).expect("the search succeeds")
}

/// Returns the first changes of a report, for the message of a failed test.
fn summary(report: &Report) -> String {
    let lines = report.changes.iter().take(5).map(|it| {
        let since = (it.since - START) / MINUTE;
        let (score, before, after) = (it.score, it.before, it.after);
        format!(
            "\n  {score:.2} {} {before:.3?} -> {after:.3?} at {since} {:?}",
            it.expr,
            it.labels.get("version")
        )
    });
    lines.collect()
}
