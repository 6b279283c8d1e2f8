//! Evaluates a query over series spread across shards and nodes as a cluster does, with the same
//! wire encoding but in one process. The result can be compared with a local evaluation over all
//! series.

use engine::distribute::{
    Fragment, Partial, Plan, Pushdown, evaluate_pushed_down_subexpressions, plan_distributed_query,
};
use engine::{Annotation, EvalContext, EvalResult, SampleValue, Value, evaluate_promql_query};
use model::seam::fake::MemorySource;
use model::seam::{
    Division, Projection, QueryBudget, ReadLevel, SelectRequest, SeriesData, SeriesExemplars,
    SeriesIter, SeriesSource, ShardWork,
};
use model::{
    Epoch, Failure, Histogram, Labels, MetricMetadata, ShardId, StepGrid, TenantId, TimeRange,
};
use promql::ast::Expr;

/// Series distributed over the shards and nodes of a simulated cluster.
#[derive(Debug)]
pub struct SimulatedCluster {
    /// The shards of each simulated node, each as an in-memory series source.
    nodes: Vec<Vec<MemorySource>>,
    uses_threads: bool,
}

/// The result of a query, or its error message.
pub type Outcome = Result<EvalResult, String>;

impl SimulatedCluster {
    /// Distributes the series of `source` over `shards` shards by placement key, and the shards
    /// round-robin over `nodes` nodes.
    pub fn from_source(source: &MemorySource, shards: usize, nodes: usize) -> Self {
        let mut shard_sources = vec![MemorySource::new(); shards];
        let request = SelectRequest {
            tenant: TenantId::anonymous(),
            matchers: Vec::new(),
            range: TimeRange::ALL,
            budget: QueryBudget::unlimited(),
        };

        let mut iter = source.select(&request).expect("memory can be read");
        let mut data = SeriesData::default();
        while iter.next_series(&mut data).expect("memory can be read") {
            let key = topology::placement_key(&request.tenant, &data.labels);
            let shard = ((u128::from(key) * shards as u128) >> 64) as usize;
            for (i, timestamp) in data.timestamps.iter().enumerate() {
                let histogram = data
                    .histograms
                    .iter()
                    .find(|(position, _)| *position as usize == i);
                let histogram = histogram.map(|(_, h)| h.clone());
                let start = data.starts.get(i).copied().unwrap_or(0);
                shard_sources[shard].push_with_start(
                    &data.labels,
                    *timestamp,
                    data.values[i],
                    histogram,
                    start,
                );
            }
        }

        let mut shards_by_node = vec![Vec::new(); nodes];
        for (i, shard) in shard_sources.into_iter().enumerate() {
            shards_by_node[i % nodes].push(shard);
        }
        Self {
            nodes: shards_by_node,
            uses_threads: true,
        }
    }

    /// Evaluates the shards one after another. Starting their threads costs more than a small query.
    #[must_use]
    pub fn without_threads(self) -> Self {
        Self {
            uses_threads: false,
            ..self
        }
    }

    fn node_source(&self, node: usize) -> MultiShardSource<'_> {
        MultiShardSource {
            shards: &self.nodes[node],
            uses_threads: self.uses_threads,
        }
    }

    /// Returns text such as `4 shards in 2 nodes`, for failure messages.
    pub fn format_shard_and_node_counts(&self) -> String {
        let shards: usize = self.nodes.iter().map(Vec::len).sum();
        format!("{shards} shards in {} nodes", self.nodes.len())
    }

    /// Returns the series of the first simulated node as one source. Their order differs from that
    /// in the source that the cluster was built from.
    pub fn first_node_series_source(&self) -> impl SeriesSource + '_ {
        self.node_source(0)
    }

    /// Evaluates `expr` distributed over the nodes, with as much pushdown as possible.
    ///
    /// # Errors
    /// Returns the message of the evaluation error.
    pub fn evaluate(
        &self,
        expr: &Expr,
        grid: StepGrid,
        ctx: &EvalContext,
    ) -> Result<EvalResult, String> {
        // A cluster of exactly three nodes simulates regions, which also push down joins. Any other
        // number of nodes simulates a single cluster.
        let pushdowns = [Pushdown::Joins, Pushdown::Everything, Pushdown::Nothing];
        for pushdown in pushdowns
            .into_iter()
            .skip(usize::from(self.nodes.len() != 3))
        {
            if let Some(result) = self.evaluate_with_pushdown(expr, grid, ctx, pushdown)? {
                return Ok(result);
            }
        }
        Err("raw series cannot fail to be evaluated".into())
    }

    /// Returns the total encoded sizes in bytes of the query fragments sent to the nodes for
    /// `expr`, and of the partial results that they return.
    ///
    /// # Errors
    /// As for [`SimulatedCluster::evaluate`].
    pub fn measure_query_transfer_bytes(
        &self,
        expr: &Expr,
        grid: StepGrid,
        ctx: &EvalContext,
        pushdown: Pushdown,
    ) -> Result<(usize, usize), String> {
        let plan = plan_distributed_query(expr, grid, ctx, pushdown).map_err(|e| e.to_string())?;
        let mut bytes = (0, 0);
        for node in 0..self.nodes.len() {
            let fragment = self.encode_query_fragment(node, plan.pushed_down_subexpressions(), ctx);
            bytes.0 += fragment.len();
            bytes.1 += self.evaluate_query_fragment_on_node(node, &fragment)?.len();
        }
        Ok(bytes)
    }

    fn encode_query_fragment(
        &self,
        node: usize,
        parts: &[engine::distribute::Part],
        ctx: &EvalContext,
    ) -> Vec<u8> {
        Fragment {
            tenant: ctx.tenant.clone(),
            shards: vec![ShardId(node as u32)],
            epoch: Epoch(1),
            read_level: ReadLevel::Linearizable,
            deadline: std::time::Duration::from_secs(10),
            memory_bytes: 0,
            is_rule: false,
            counts_series: false,
            reports_versions: false,
            lookback_ms: ctx.lookback_ms,
            features: ctx.features,
            step_count_grid: None,
            parts: parts.to_vec(),
            extra_label: None,
        }
        .encode()
    }

    fn evaluate_query_fragment_on_node(
        &self,
        node: usize,
        fragment: &[u8],
    ) -> Result<Vec<u8>, String> {
        let fragment = Fragment::decode(fragment).map_err(|e| e.to_string())?;
        let ctx = fragment.eval_context(QueryBudget::unlimited());
        let partial = evaluate_pushed_down_subexpressions(
            &fragment.parts,
            &self.node_source(node),
            &ctx,
            node as u32,
        );
        Ok(partial.map_err(|e| e.to_string())?.encode())
    }

    /// Evaluates `expr` with the given pushdown. Returns `None` if the query must be retried with
    /// less pushdown.
    ///
    /// # Errors
    /// As for [`SimulatedCluster::evaluate`].
    pub fn evaluate_with_pushdown(
        &self,
        expr: &Expr,
        grid: StepGrid,
        ctx: &EvalContext,
        pushdown: Pushdown,
    ) -> Result<Option<EvalResult>, String> {
        let mut plan =
            plan_distributed_query(expr, grid, ctx, pushdown).map_err(|e| e.to_string())?;
        let sides: Vec<_> = plan
            .broadcast_join_operand_plans()
            .map(|side| self.gather_partial_query_results(expr, side, ctx))
            .collect();
        for side in sides {
            if !plan
                .evaluate_broadcast_join_operand(side?, ctx)
                .map_err(|e| e.to_string())?
            {
                return Ok(None);
            }
        }

        let merged = self.gather_partial_query_results(expr, &plan, ctx)?;
        if merged.error().is_some() && pushdown != Pushdown::Nothing {
            return Ok(None);
        }
        plan.evaluate_query_from_merged_partials(merged, ctx)
            .map(Some)
            .map_err(|e| e.to_string())
    }

    /// Runs the pushed-down parts of `plan` on all nodes and merges their partial results.
    fn gather_partial_query_results(
        &self,
        expr: &Expr,
        plan: &Plan,
        ctx: &EvalContext,
    ) -> Result<Partial, String> {
        let mut partials = Vec::new();
        for node in 0..self.nodes.len() {
            let bytes = self.evaluate_query_fragment_on_node(
                node,
                &self.encode_query_fragment(node, plan.pushed_down_subexpressions(), ctx),
            )?;
            let partial = Partial::decode(&bytes, plan.pushed_down_subexpressions(), &ctx.budget)
                .map_err(|e| e.to_string())?;
            if partial.encode() != bytes {
                return Err(format!(
                    "a partial of {expr} changes in an encoding round trip"
                ));
            }
            partials.push(partial);
        }

        let decode = |bytes: &[u8]| {
            Partial::decode(bytes, plan.pushed_down_subexpressions(), &ctx.budget)
                .map_err(|e| e.to_string())
        };
        let bytes: Vec<Vec<u8>> = partials.iter().map(Partial::encode).collect();

        // Merging the partial results one by one in order, and in pairs in reverse order, must
        // produce the same bytes.
        let mut forwards = plan.empty_partial_result(&ctx.budget);
        for partial in partials {
            forwards.merge(partial).map_err(|e| e.to_string())?;
        }

        let mut backwards = plan.empty_partial_result(&ctx.budget);
        for pair in bytes.rchunks(2) {
            let mut merged = decode(&pair[pair.len() - 1])?;
            for encoded in &pair[..pair.len() - 1] {
                merged.merge(decode(encoded)?).map_err(|e| e.to_string())?;
            }
            backwards.merge(merged).map_err(|e| e.to_string())?;
        }

        if forwards.encode() != backwards.encode() {
            return Err(format!(
                "the partials of {expr} depend on the order in which they are merged"
            ));
        }
        Ok(backwards)
    }
}

/// Checks that two query outcomes are bit-identical, including their annotations. All NaNs are
/// considered equal.
///
/// # Errors
/// Returns a description of the difference.
pub fn check_query_results_and_annotations_match(
    local: &Outcome,
    distributed: &Outcome,
    query: &str,
) -> Result<(), String> {
    match (local, distributed) {
        (Err(a), Err(b)) if a == b => Ok(()),
        (Ok(a), Ok(b)) => {
            check_promql_values_are_identical(&a.value, &b.value)?;
            let render_annotations = |result: &EvalResult| {
                result
                    .annotations
                    .iter()
                    .map(|n: &Annotation| (n.kind, n.format_with_position(query)))
                    .collect::<Vec<_>>()
            };
            let a = render_annotations(a);
            let b = render_annotations(b);
            if a == b {
                Ok(())
            } else {
                Err(format!("annotations differ:\n  {a:?}\n  {b:?}"))
            }
        }
        (a, b) => {
            let show = |o: &Outcome| {
                o.as_ref()
                    .map_or_else(Clone::clone, |a| format!("{:?}", a.value))
            };
            Err(format!("outcomes differ:\n  {}\n  {}", show(a), show(b)))
        }
    }
}

/// Checks that two query outcomes have bit-identical values or are both errors. Ignores annotations
/// and error messages.
///
/// # Errors
/// Returns a description of the difference.
pub fn check_query_values_match_or_both_fail(a: &Outcome, b: &Outcome) -> Result<(), String> {
    match (a, b) {
        (Err(_), Err(_)) => Ok(()),
        (Ok(a), Ok(b)) => check_promql_values_are_identical(&a.value, &b.value),
        (a, b) => Err(format!(
            "only one query fails: {:?}, {:?}",
            a.as_ref().err(),
            b.as_ref().err()
        )),
    }
}

/// Evaluates `expr` over all series of `source`, without distribution.
pub fn evaluate_query_without_distribution(
    expr: &Expr,
    grid: StepGrid,
    source: &dyn SeriesSource,
    ctx: &EvalContext,
) -> Outcome {
    evaluate_promql_query(expr, grid, source, ctx).map_err(|e| e.to_string())
}

fn floats_are_identical(a: f64, b: f64) -> bool {
    a.to_bits() == b.to_bits() || (a.is_nan() && b.is_nan())
}

fn histograms_are_identical(a: &Histogram, b: &Histogram) -> bool {
    let normalize_nans = |h: &Histogram| {
        let mut h = h.clone();
        for value in [&mut h.sum, &mut h.count, &mut h.zero_count]
            .into_iter()
            .chain(&mut h.positive_buckets)
            .chain(&mut h.negative_buckets)
            .filter(|v| v.is_nan())
        {
            *value = f64::NAN;
        }
        h
    };
    normalize_nans(a).is_bitwise_equal(&normalize_nans(b))
}

fn check_promql_values_are_identical(a: &Value, b: &Value) -> Result<(), String> {
    let equal = match (a, b) {
        (Value::Scalar(a), Value::Scalar(b)) => {
            a.timestamp == b.timestamp && floats_are_identical(a.value, b.value)
        }
        (Value::String(a, at), Value::String(b, bt)) => a == b && at == bt,
        (Value::Vector(a), Value::Vector(b)) => {
            a.len() == b.len()
                && a.iter().zip(b).all(|(a, b)| {
                    a.labels == b.labels
                        && a.timestamp == b.timestamp
                        && match (&a.value, &b.value) {
                            (SampleValue::Float(a), SampleValue::Float(b)) => {
                                floats_are_identical(*a, *b)
                            }
                            (SampleValue::Histogram(a), SampleValue::Histogram(b)) => {
                                histograms_are_identical(a, b)
                            }
                            _ => false,
                        }
                })
        }
        (Value::Matrix(a), Value::Matrix(b)) => {
            a.len() == b.len()
                && a.iter().zip(b).all(|(a, b)| {
                    a.labels == b.labels
                        && a.floats.len() == b.floats.len()
                        && a.histograms.len() == b.histograms.len()
                        && a.floats.iter().zip(&b.floats).all(|(a, b)| {
                            a.timestamp == b.timestamp && floats_are_identical(a.value, b.value)
                        })
                        && a.histograms.iter().zip(&b.histograms).all(|(a, b)| {
                            a.timestamp == b.timestamp
                                && histograms_are_identical(&a.histogram, &b.histogram)
                        })
                })
        }
        _ => false,
    };

    if equal {
        Ok(())
    } else {
        Err(format!("values differ:\n  {a:?}\n  {b:?}"))
    }
}

/// A series source that combines several shards and reads them in reverse order. It returns only
/// the data that a projection requests, and can run per-shard work on one thread per shard.
struct MultiShardSource<'s> {
    shards: &'s [MemorySource],
    uses_threads: bool,
}

struct MultiShardIter<'s> {
    remaining_shards: std::iter::Rev<std::slice::Iter<'s, MemorySource>>,
    current: Option<Box<dyn SeriesIter + 's>>,
    request: SelectRequest,
    projection: Projection,
}

impl SeriesIter for MultiShardIter<'_> {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        loop {
            if let Some(current) = &mut self.current
                && current.next_series(out)?
            {
                if let Some(names) = &self.projection.labels {
                    out.labels = out
                        .labels
                        .filter_labels_by_name(|name| names.iter().any(|wanted| wanted == name));
                }
                if self.projection.newest && out.histograms.is_empty() && out.starts.is_empty() {
                    let older = out.timestamps.len().saturating_sub(1);
                    out.timestamps.drain(..older);
                    out.values.drain(..older);
                }
                return Ok(true);
            }

            match self.remaining_shards.next() {
                None => return Ok(false),
                Some(shard) => self.current = Some(shard.select(&self.request)?),
            }
        }
    }
}

impl SeriesSource for MultiShardSource<'_> {
    fn try_for_each_shard(&self, _: Division, work: &ShardWork<'_>) -> bool {
        std::thread::scope(|scope| {
            for shards in self.shards.chunks(1).rev() {
                let run = move || work(&MultiShardSource { shards, ..*self }, &|| ());
                if self.uses_threads {
                    scope.spawn(run);
                } else {
                    run();
                }
            }
        });
        true
    }

    fn select_with_projection<'a>(
        &'a self,
        request: &SelectRequest,
        projection: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        let remaining_shards = self.shards.iter().rev();
        Ok(Box::new(MultiShardIter {
            remaining_shards,
            current: None,
            request: request.clone(),
            projection: projection.clone(),
        }))
    }

    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure> {
        self.shards
            .iter()
            .map(|shard| shard.series(request, limit))
            .collect::<Result<Vec<_>, _>>()
            .map(|all| all.concat())
    }

    fn label_names(&self, _: &SelectRequest, _: usize) -> Result<Vec<String>, Failure> {
        Err(Failure::internal("evaluation never requests label names"))
    }

    fn label_values(&self, _: &SelectRequest, _: &str, _: usize) -> Result<Vec<String>, Failure> {
        Err(Failure::internal("evaluation never requests label values"))
    }

    fn exemplars(&self, _: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        Err(Failure::internal("evaluation never requests exemplars"))
    }

    fn metadata(&self, _: &TenantId, _: Option<&str>) -> Result<Vec<MetricMetadata>, Failure> {
        Err(Failure::internal("evaluation never requests metadata"))
    }
}
