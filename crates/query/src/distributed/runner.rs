//! Evaluates fragments and lookups from peers over this node's shards.
//!
//! These requests have separate permits. If they shared those of queries, nodes that wait for each
//! other's fragments could deadlock.

use std::sync::Arc;

use engine::distribute::Fragment;
use model::seam::{BoxFuture, FragmentRunner, QueryBudget, QueryLimits, ReadLevel};
use model::{Code, Epoch, Failure, ShardId, TenantId};
use tokio::time::Instant;

use super::fragment_batch::BATCH_TAG;
use super::lookup::{LOOKUP_TAG, Lookup};
use super::snapshot;
use super::union::ShardUnion;
use crate::federation::region_label::RegionLabelledSource;
use crate::frontend::{Frontend, Options, format_selectors};

/// Evaluates query fragments and lookups that other nodes send to this node. Clones share the
/// underlying frontend.
#[derive(Clone)]
pub struct Leaf {
    pub(super) frontend: Frontend,
}

impl Leaf {
    /// Creates a fragment runner that evaluates fragments with the local `frontend`.
    pub fn new(frontend: Frontend) -> Self {
        Self { frontend }
    }

    async fn run_fragment_or_label_lookup(&self, bytes: Vec<u8>) -> Result<Vec<u8>, Failure> {
        match bytes.split_first() {
            Some((&LOOKUP_TAG, rest)) => self.run_label_lookup(Lookup::decode(rest)?).await,
            Some((&BATCH_TAG, rest)) => self.evaluate_fragment_batch(rest).await,
            _ => {
                self.evaluate_query_fragment(Fragment::decode(&bytes)?)
                    .await
            }
        }
    }

    async fn evaluate_query_fragment(&self, fragment: Fragment) -> Result<Vec<u8>, Failure> {
        self.check_shard_map_epoch(fragment.epoch)?;
        let frontend = self.frontend.frontend_for_peer_query(fragment.is_rule);
        let options = Options {
            timeout: Some(fragment.deadline),
            ..Options::for_tenant(fragment.tenant.clone())
        };
        let limits = frontend
            .expression_limits(&fragment.tenant)
            .cap_memory_limit(fragment.memory_bytes);
        let text = fragment
            .parts
            .iter()
            .map(engine::distribute::Part::promql_text)
            .collect::<Vec<_>>()
            .join("; ");
        let mut call = frontend
            .begin_query_tracking_with_limits("fragment", text, &options, limits)
            .mark_as_remote_query_fragment();
        call.active.record_in_active_query_file();

        let order = fragment.shards.first().map_or(0, |shard| shard.0);
        let fragment = Arc::new(fragment);
        loop {
            let run = async {
                let permit = frontend
                    .query_fragment_permit_pool()
                    .acquire_permit(&call.tenant, call.deadline)
                    .await?;
                let source = self
                    .take_union_of_shard_snapshots(
                        &fragment.tenant,
                        &fragment.shards,
                        fragment.read_level,
                        call.deadline,
                    )
                    .await?;
                if fragment.reports_versions {
                    call.budget.start_recording_versions();
                }
                let source = Box::new(source.record_versions_in(&call.budget));
                let source = RegionLabelledSource::new(source, fragment.extra_label.clone());
                let context = fragment.eval_context(Arc::clone(&call.budget));
                let fragment = Arc::clone(&fragment);
                let account = Arc::clone(&call.account);
                let work = move || {
                    let partial = source.evaluate_pushed_down_subexpressions(
                        &fragment.parts,
                        &context,
                        order,
                        None,
                    )?;
                    account.reserve_memory_for_result_encoding(context.budget.used_bytes())?;
                    Ok(fragment.encode_response_for_member(&partial, &context.budget))
                };
                frontend
                    .query_fragment_permit_pool()
                    .run_on_compute_thread(permit, call.deadline, &call.budget, work)
                    .await
            };
            let result = call.run_cancellable_query_attempt(run).await;
            if let Some(result) = call.finish_query_or_await_restart(result).await {
                return Ok(result?);
            }
        }
    }

    async fn run_label_lookup(&self, lookup: Lookup) -> Result<Vec<u8>, Failure> {
        self.check_shard_map_epoch(lookup.epoch)?;
        let frontend = &self.frontend;
        let options = Options {
            timeout: Some(lookup.deadline),
            ..Options::for_tenant(lookup.tenant.clone())
        };
        let text = format_selectors(&lookup.selectors);
        let limits = frontend.tenant_limits(&lookup.tenant);
        let mut call = frontend
            .begin_query_tracking_with_limits("fragment", text, &options, limits)
            .mark_as_remote_query_fragment();

        loop {
            let run = async {
                let permit = frontend
                    .query_fragment_permit_pool()
                    .acquire_permit(&call.tenant, call.deadline)
                    .await?;
                let source = self
                    .take_union_of_shard_snapshots(
                        &lookup.tenant,
                        &lookup.shards,
                        lookup.read_level,
                        call.deadline,
                    )
                    .await?;
                let source = RegionLabelledSource::new(Box::new(source), lookup.label.clone());
                let lookup_request = lookup.request.clone();
                let requests = lookup.build_select_requests(&call.budget);
                let limit = lookup.limit;
                let budget = Arc::clone(&call.budget);
                let account = Arc::clone(&call.account);
                let work = move || {
                    let response =
                        lookup_request.look_up_labels_or_metadata(&source, &requests, limit)?;
                    account.reserve_memory_for_result_encoding(budget.used_bytes())?;
                    Ok(response.encode()?)
                };
                frontend
                    .query_fragment_permit_pool()
                    .run_on_compute_thread(permit, call.deadline, &call.budget, work)
                    .await
            };
            let result = call.run_cancellable_query_attempt(run).await;
            if let Some(result) = call.finish_query_or_await_restart(result).await {
                return Ok(result?);
            }
        }
    }

    /// Fails if only one of the two nodes has learned the cluster's shard map. Other differences
    /// do not matter, because a shard id always means the same series.
    pub(super) fn check_shard_map_epoch(&self, requested: Epoch) -> Result<(), Failure> {
        let local = self.frontend.shard_reader().shard_map_epoch();
        if (local == Epoch(0)) == (requested == Epoch(0)) {
            return Ok(());
        }
        Err(Failure::new(
            Code::WrongOwner,
            format!(
                "the query was planned with shard map {requested}, this node has shard map {local}"
            ),
        ))
    }

    /// Takes snapshots of `shards` and returns their union. The shards must not have series in
    /// common; if they might, the querying node sends a separate request for each shard.
    async fn take_union_of_shard_snapshots(
        &self,
        tenant: &TenantId,
        shards: &[ShardId],
        level: ReadLevel,
        deadline: Instant,
    ) -> Result<ShardUnion, Failure> {
        let snapshots = snapshot::take_shard_read_snapshots_without_retry(
            self.frontend.shard_reader(),
            shards,
            level,
            deadline,
        )
        .await?;
        Ok(ShardUnion::new(snapshots, false, tenant))
    }
}

impl FragmentRunner for Leaf {
    fn run_encoded_fragment(&self, fragment: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(self.run_fragment_or_label_lookup(fragment))
    }

    fn budget_for_peer_read(&self, tenant: &TenantId, limits: QueryLimits) -> Arc<QueryBudget> {
        self.frontend.new_query_budget(tenant, limits).0
    }
}
