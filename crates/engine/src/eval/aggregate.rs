//! Aggregations that give one series a group: columns are added to their group's accumulators (`groups.rs`) as they
//! come.

use model::Labels;
use promql::ast::{AggregateOp, Span};
use promql::functions::Action;

use super::merge::is_name;
use super::{Evaluator, SelectOptions, Sink};
use crate::EvalError;
use crate::distribute::splits::is_split;
use crate::groups::{AggregationSite, Groups};
use crate::label_set::raw_pairs;
use crate::plan::{Group, Kind, Node};

/// Which labels make a group.
pub(super) struct Grouping<'g> {
    pub(super) labels: &'g [String],
    pub(super) without: bool,
}

impl<'g> Grouping<'g> {
    pub(super) fn of(group: &'g Group) -> Self {
        Self { labels: &group.labels, without: group.without }
    }

    fn keeps(&self, name: &[u8], named: bool) -> bool {
        let listed = self.labels.iter().any(|l| l.as_bytes() == name);
        if self.without { !listed && !is_name(name) } else { listed && (named || !is_name(name)) }
    }

    /// The key of a series' group: the canonical bytes of its labels. `named`: the series still has its name.
    pub(super) fn key(&self, labels: &Labels, named: bool, bytes: &mut Vec<u8>) {
        bytes.clear();
        if !self.without && self.labels.is_empty() {
            return;
        }
        for (name, _, pair) in raw_pairs(labels) {
            if self.keeps(name, named) {
                bytes.extend_from_slice(pair);
            }
        }
    }
}

impl Evaluator<'_> {
    /// The columns of an aggregation.
    pub(super) fn aggregate(&self, group: &Group, span: Span, sink: &mut Sink<'_>) -> Result<(), EvalError> {
        match group.op {
            AggregateOp::Topk | AggregateOp::Bottomk | AggregateOp::Limitk | AggregateOp::LimitRatio => {
                self.pick(group, span, sink)
            }
            AggregateOp::CountValues => {
                let groups = self.count_values(group)?;
                self.finish(group, groups, sink)
            }
            _ => {
                let groups = self.blend(group)?;
                self.finish(group, groups, sink)
            }
        }
    }

    /// The accumulators of an aggregation that has any: what a part of the data gives of it.
    pub(crate) fn groups(&self, group: &Group) -> Result<Groups, EvalError> {
        if group.op == AggregateOp::CountValues { self.count_values(group) } else { self.blend(group) }
    }

    fn blend(&self, group: &Group) -> Result<Groups, EvalError> {
        let splits = is_split(&group.inner);
        let labels = (splits && !group.without && self.passes_labels_on(&group.inner)).then(|| {
            let of_name = [model::METRIC_NAME, model::TYPE_LABEL, model::UNIT_LABEL].map(str::to_owned);
            group.labels.iter().cloned().chain(of_name).collect()
        });
        let steps = self.steps();
        self.by_shard(
            // A quantile keeps every value: joining would have them in memory twice.
            || splits && group.op != AggregateOp::Quantile,
            |ctx| Groups::new(group.op, steps, &ctx.budget),
            |eval, groups| {
                let reading = SelectOptions { labels: labels.as_ref(), ..eval.reading };
                Evaluator { reading, ..*eval }.add_to(group, groups)
            },
            Groups::absorb,
        )
    }

    /// Whether `node` makes a column of each series and looks at no label but those of the name.
    fn passes_labels_on(&self, node: &Node) -> bool {
        let is_plain_range = |arg: &Node| matches!(arg.kind, Kind::Matrix(..)) && !self.may_collide(arg);
        match &node.kind {
            Kind::Select(_) => true,
            Kind::Call(call) => {
                matches!(call.function.action, Action::Range(_)) && call.args.iter().any(is_plain_range)
            }
            _ => false,
        }
    }

    fn add_to(&self, group: &Group, groups: &mut Groups) -> Result<(), EvalError> {
        let grouping = Grouping::of(group);
        let site = AggregationSite { span: group.inner.span };
        let mut key = Vec::new();
        self.stream(&group.inner, &mut |column| {
            let named = self.delayed() || !column.drop_name;
            grouping.key(&column.labels, named, &mut key);
            // Only annotations about histograms name the metric.
            let name = if named && !column.histograms.is_empty() { column.labels.metric_name() } else { "" };
            groups.add(&key, column, name, site, &mut self.notes.borrow_mut())
        })
    }

    /// The columns of an aggregation whose accumulators are complete.
    pub(crate) fn finish(&self, group: &Group, groups: Groups, sink: &mut Sink<'_>) -> Result<(), EvalError> {
        let quantiles = match (&group.param, group.op) {
            (Some(param), AggregateOp::Quantile) => {
                let values = self.scalar(param)?;
                self.note_quantiles(&values, param.span);
                values
            }
            _ => Vec::new(),
        };
        let site = AggregationSite { span: group.inner.span };
        for mut column in groups.finish(&quantiles, site, self.notes) {
            if !column.is_empty() {
                sink(&mut column)?;
            }
        }
        Ok(())
    }

    fn note_quantiles(&self, values: &[f64], span: Span) {
        let (low, high) = values.iter().fold((f64::MAX, f64::MIN), |(l, h), v| (l.min(*v), h.max(*v)));
        self.note(|notes| {
            if values.iter().any(|v| v.is_nan()) {
                notes.invalid_quantile(f64::NAN, span);
            }
            if high > 1.0 {
                notes.invalid_quantile(high, span);
            }
            if low < 0.0 {
                notes.invalid_quantile(low, span);
            }
        });
    }
}
