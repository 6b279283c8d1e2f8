//! Counts the series of a cluster: one up-to-date replica of each shard scans its own, and the `tally` of each is added up.

mod tally;

use std::sync::{Arc, Weak};

use futures::StreamExt as _;
use model::seam::{BoxFuture, CardinalityReport, CardinalityRequest, QueryBudget, SelectRequest};
use model::{Failure, FairSemaphore, MatchOp, Matcher, ShardId, TenantId, TimeRange};
use replication::Replication;
use replication::coordination::Responder;
use serde::{Deserialize, Serialize};

use self::tally::{Tally, TallyOptions, TallySum};
use crate::{RETRY, blocking, decode, encode, running};

const TOPIC: &str = "cardinality";
/// Requests that a node serves at a time, shards that each of them waits for, and shards that a node scans. A scan holds the
/// labels of a shard in memory.
const CONCURRENCY: usize = 2;

#[derive(Clone, Serialize, Deserialize)]
struct ShardRequest {
    shard: u32,
    tenant: String,
    /// Name, operator and value.
    matchers: Vec<[String; 3]>,
    range: (i64, i64),
    options: TallyOptions,
}

impl ShardRequest {
    fn selection(&self) -> Option<SelectRequest> {
        let matcher = |[name, op, value]: &[String; 3]| {
            let ops = [MatchOp::Equal, MatchOp::NotEqual, MatchOp::Regex, MatchOp::NotRegex];
            Matcher::new(name, ops.into_iter().find(|known| known.as_str() == op)?, value).ok()
        };
        Some(SelectRequest {
            tenant: TenantId::new(&self.tenant).ok()?,
            matchers: self.matchers.iter().map(matcher).collect::<Option<_>>()?,
            range: TimeRange { after: self.range.0, until: self.range.1 },
            budget: QueryBudget::unlimited(),
        })
    }
}

/// A node's part in counting series.
pub struct Explorer {
    replication: Weak<Replication>,
    requests: FairSemaphore,
    scans: FairSemaphore,
}

impl Explorer {
    /// Also scans for other nodes.
    pub fn start(replication: &Arc<Replication>) -> Arc<Self> {
        let (requests, scans) = (FairSemaphore::new(CONCURRENCY), FairSemaphore::new(CONCURRENCY));
        let explorer = Arc::new(Self { replication: Arc::downgrade(replication), requests, scans });
        replication.duties().answer(TOPIC, Arc::clone(&explorer) as _);
        explorer
    }

    /// Fails if a shard is unavailable.
    pub async fn count(&self, request: CardinalityRequest) -> Result<CardinalityReport, Failure> {
        let CardinalityRequest { tenant, matchers, range, count_by, with_labels, with_bytes, focus } =
            request;
        let _permit = self.requests.request(&tenant).granted().await;
        let shards = running(&self.replication)?.shard_map().load().candidates(&tenant, &matchers, range);
        let request = ShardRequest {
            shard: 0,
            tenant: tenant.to_string(),
            matchers: matchers
                .iter()
                .map(|m| [m.name(), m.op().as_str(), m.value()].map(str::to_owned))
                .collect(),
            range: (range.after, range.until),
            options: TallyOptions { count_by, with_labels, with_bytes, focus },
        };
        let of_shard = |shard: ShardId| self.of_shard(ShardRequest { shard: shard.0, ..request.clone() });
        let mut tallies = futures::stream::iter(shards).map(of_shard).buffered(CONCURRENCY);
        let mut sum = TallySum::default();
        while let Some(tally) = tallies.next().await.transpose()? {
            sum = blocking(move || sum.with(tally)).await?;
        }
        blocking(|| sum.finish()).await
    }

    async fn of_shard(&self, request: ShardRequest) -> Result<Tally, Failure> {
        let replication = running(&self.replication)?;
        let mut reason = "it has no replica that is ready".to_owned();
        for node in replication.replica_nodes(ShardId(request.shard)) {
            let remote = async {
                let response = replication.duties().ask_node(node, TOPIC, encode(&request)?).await?;
                blocking(move || decode(&response)).await?
            };
            match if node == replication.node() { self.scan(request.clone()).await } else { remote.await } {
                Ok(tally) => return Ok(tally),
                Err(failure) => reason = failure.message,
            }
        }
        Err(Failure::unavailable(
            format!("failed to count the series of shard {}: {reason}", request.shard),
            RETRY,
        ))
    }

    async fn scan(&self, request: ShardRequest) -> Result<Tally, Failure> {
        let selection = request.selection().ok_or_else(|| Failure::invalid("invalid tenant or selector"))?;
        let shard = running(&self.replication)?.current_replica(ShardId(request.shard)).await?;
        let permit = self.scans.request(&selection.tenant).granted().await;
        blocking(move || {
            let _permit = permit;
            Tally::of(&shard, &selection, &request.options)
        })
        .await?
    }
}

impl Responder for Explorer {
    fn answer(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let tally = self.scan(decode(&request)?).await?;
            blocking(move || encode(&tally)).await?
        })
    }
}
