//! Evaluates fragments and lookups from peers over this node's shards.
//!
//! They have their own permits. If they shared those of queries, nodes that wait for each other's fragments could deadlock.

use std::sync::Arc;

use engine::distribute::Fragment;
use model::seam::{BoxFuture, FragmentRunner, QueryBudget, QueryLimits, ReadLevel};
use model::{Code, Epoch, Failure, ShardId, TenantId};
use tokio::time::Instant;

use super::lookup::{LOOKUP, Lookup};
use super::snapshot;
use super::union::Union;
use crate::federation::region_label::RegionLabelledSource;
use crate::frontend::{Frontend, Options, selectors_text};

/// Runs fragments for other nodes. Cloning shares it with the frontend that it came from.
#[derive(Clone)]
pub struct Leaf {
    frontend: Frontend,
}

impl Leaf {
    /// The leaf of the node that `frontend` answers for.
    pub fn new(frontend: Frontend) -> Self {
        Self { frontend }
    }

    async fn answer(&self, bytes: Vec<u8>) -> Result<Vec<u8>, Failure> {
        match bytes.split_first() {
            Some((&LOOKUP, rest)) => self.lookup(Lookup::decode(rest)?).await,
            _ => self.fragment(Fragment::decode(&bytes)?).await,
        }
    }

    async fn fragment(&self, fragment: Fragment) -> Result<Vec<u8>, Failure> {
        self.check_epoch(fragment.epoch)?;
        let frontend = self.frontend.for_part(fragment.is_rule);
        let options = Options { timeout: Some(fragment.deadline), ..Options::of(fragment.tenant.clone()) };
        let limits = frontend.limits(&fragment.tenant).within(fragment.memory_bytes);
        let text = fragment.parts.iter().map(engine::distribute::Part::text).collect::<Vec<_>>().join("; ");
        let mut call = frontend.admit_within("fragment", text, &options, limits).into_part();
        call.active.mirror();
        let (order, fragment) = (fragment.shards.first().map_or(0, |shard| shard.0), Arc::new(fragment));
        loop {
            let run = async {
                let place = frontend.leaves().place(&call.tenant, call.deadline).await?;
                let source = self.source(&fragment.shards, fragment.read_level, call.deadline).await?;
                let source = RegionLabelledSource::new(Box::new(source), fragment.label.clone());
                let context = fragment.context(Arc::clone(&call.budget));
                let (fragment, account) = (Arc::clone(&fragment), Arc::clone(&call.account));
                let work = move || {
                    let partial = source.run(&fragment.parts, &context, order, None)?;
                    account.reserve(context.budget.used_bytes())?;
                    Ok(partial.encode())
                };
                frontend.leaves().run(place, call.deadline, &call.budget, work).await
            };
            let result = call.attempt(run).await;
            if let Some(result) = call.outcome(result).await {
                return Ok(result?);
            }
        }
    }

    async fn lookup(&self, lookup: Lookup) -> Result<Vec<u8>, Failure> {
        self.check_epoch(lookup.epoch)?;
        let frontend = &self.frontend;
        let options = Options { timeout: Some(lookup.deadline), ..Options::of(lookup.tenant.clone()) };
        let (text, limits) = (selectors_text(&lookup.selectors), frontend.limits(&lookup.tenant));
        let mut call = frontend.admit_within("fragment", text, &options, limits).into_part();
        loop {
            let run = async {
                let place = frontend.leaves().place(&call.tenant, call.deadline).await?;
                let source = self.source(&lookup.shards, lookup.read_level, call.deadline).await?;
                let source = RegionLabelledSource::new(Box::new(source), lookup.label.clone());
                let (ask, requests, limit) =
                    (lookup.ask.clone(), lookup.requests(&call.budget), lookup.limit);
                let (budget, account) = (Arc::clone(&call.budget), Arc::clone(&call.account));
                let work = move || {
                    let response = ask.of(&source, &requests, limit)?;
                    account.reserve(budget.used_bytes())?;
                    Ok(response.encode()?)
                };
                frontend.leaves().run(place, call.deadline, &call.budget, work).await
            };
            let result = call.attempt(run).await;
            if let Some(result) = call.outcome(result).await {
                return Ok(result?);
            }
        }
    }

    fn check_epoch(&self, asked: Epoch) -> Result<(), Failure> {
        let own = self.frontend.reader().epoch();
        if own == asked {
            return Ok(());
        }
        Err(Failure::new(
            Code::WrongOwner,
            format!("the query was planned with shard map {asked}, this node has shard map {own}"),
        ))
    }

    /// The series of `shards`, which do not overlap: an asker that cannot rule that out asks for each by itself.
    async fn source(
        &self,
        shards: &[ShardId],
        level: ReadLevel,
        deadline: Instant,
    ) -> Result<Union, Failure> {
        let taken = snapshot::once(self.frontend.reader(), shards, level, deadline).await?;
        Ok(Union::new(taken, false))
    }
}

impl FragmentRunner for Leaf {
    fn run(&self, fragment: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(self.answer(fragment))
    }

    fn read_budget(&self, tenant: &TenantId, limits: QueryLimits) -> Arc<QueryBudget> {
        self.frontend.budget(tenant, limits).0
    }
}
