//! Finds the subject of a signal, and reads the series and the objects around it.

use std::collections::{BTreeMap, BTreeSet};

use model::{Labels, METRIC_NAME, MatchOp, Matcher, TimeRange};
use query::QueryError;

use crate::Request;
use crate::calls::{Calls, Names, Party};
use crate::entity::{Directory, Entity, Field, Needs};
use crate::facts::Objects;
use crate::grid::Grid;
use crate::reader::{Reader, or_warn};
use crate::report::Relation;
use crate::scope::{Selector, selector_of_parties, selectors_around};
use crate::signal::Inputs;
use crate::subject::Subject;
use crate::table::Table;

/// How many calls away from the subject a service is still searched.
const MAX_HOPS: usize = 3;
/// How the names of metrics end that only add labels to others.
const JOINED: [&str; 4] = ["_info", "_owner", "_labels", "_annotations"];
const OBJECTS: &str = "read the state of Kubernetes objects";

/// Everything that a search reads besides its signal.
pub(crate) struct Context {
    pub(crate) subject: Subject,
    pub(crate) directory: Directory,
    pub(crate) calls: Calls,
    pub(crate) objects: Objects,
    /// The subject's nodes, and those of its pods that were short of a resource.
    pub(crate) strained: BTreeSet<String>,
    /// The selectors of the searched series.
    pub(crate) selectors: Vec<Selector>,
    range: TimeRange,
}

impl Context {
    /// Returns the context, and the series to search.
    pub(crate) async fn read(
        reader: &mut Reader<'_>,
        request: &Request,
        inputs: &Inputs,
        grid: Grid,
        warnings: &mut Vec<String>,
    ) -> Result<(Self, Table), QueryError> {
        let mut context = Self {
            subject: Subject::default(),
            directory: Directory::default(),
            calls: Calls::default(),
            objects: Objects::default(),
            strained: BTreeSet::new(),
            selectors: request.selectors.clone(),
            range: grid.whole_range(),
        };
        let own = Box::pin(context.find_subject(reader, request, inputs)).await?;
        let (within, recent) = (context.subject.matchers(), grid.objects_range());
        let read = Box::pin(context.objects.read_clusters(reader, &within, recent)).await;
        or_warn(read, OBJECTS, warnings)?;

        let is_near = |it: &Entity| context.subject.relation_of(it) != Relation::Foreign;
        let workloads = context.objects.workloads(is_near);
        context.subject.adopt_workloads(&workloads);
        let strained = context.objects.nodes_under_pressure(grid.period_start());
        context.strained = &(&strained & &context.subject.hosts) | &context.subject.nodes;

        let mut types = reader.metric_types().await?;
        types.declare_counters(&inputs.counters);
        let table = reader.new_table(grid, types, inputs.base_names());
        let table =
            Box::pin(context.read_series(reader, table, own, &inputs.required(), &workloads))
                .await?;

        let (namespaces, workloads) =
            context.objects_to_read(&table, !request.selectors.is_empty());
        let mut needs = Needs::default();
        needs
            .namespaces
            .extend(workloads.iter().map(|it| it.namespace.clone()));
        needs.namespaces.extend(namespaces.iter().cloned());
        Box::pin(
            context
                .directory
                .load(reader, needs, &within, context.range),
        )
        .await?;
        let read = (context.objects).read_pods(reader, &namespaces, &workloads, &within, recent);
        or_warn(Box::pin(read).await, OBJECTS, warnings)?;
        Ok((context, table))
    }

    /// Returns the selectors of the subject's own series.
    async fn find_subject<'i>(
        &mut self,
        reader: &Reader<'_>,
        request: &Request,
        inputs: &'i Inputs,
    ) -> Result<&'i [Selector], QueryError> {
        // The signal's labels select no inputs if it has rewritten them.
        for selectors in [&inputs.of_changed_series, &inputs.selectors] {
            let mut series = reader.series(selectors.clone(), self.range, 0).await?;
            // What a rule has recorded has fewer labels than its inputs, and the other side of a join
            // has all services. Both would make the subject seem wider than it is.
            let is_raw = |it: &Labels| !it.metric_name().contains(':');
            let is_measured =
                |it: &Labels| !JOINED.iter().any(|end| it.metric_name().ends_with(end));
            for is_better in [&is_measured as &(dyn Fn(&Labels) -> bool + Sync), &is_raw] {
                if series.iter().any(is_better) {
                    series.retain(is_better);
                }
            }
            keep_exact(&mut series, &inputs.labels);
            self.set_subject(reader, &series, selectors, request)
                .await?;
            if !self.subject.is_empty() {
                return Ok(selectors);
            }
        }
        // The labels of an alert also say what it is about.
        let equal = (request.filter.iter()).filter(|it| it.match_op() == MatchOp::Equal);
        let labels = equal.fold(Labels::empty(), |all, it| {
            all.with_label(it.name(), it.value())
        });
        let entity = Entity::from_labels(&labels, &[Field::Job, Field::Namespace, Field::Node]);
        if entity != Entity::default() {
            self.set_subject(reader, &[labels], &[], request).await?;
        }
        Ok(&[])
    }

    async fn set_subject(
        &mut self,
        reader: &Reader<'_>,
        series: &[Labels],
        inputs: &[Selector],
        request: &Request,
    ) -> Result<(), QueryError> {
        let series = BTreeSet::from_iter(series.iter().map(Directory::identifying_labels));
        let within = Subject::new(&series, inputs, &request.filter, &self.directory).matchers();
        let needs = Directory::needs_of(series.iter());
        Box::pin(self.directory.load(reader, needs, &within, self.range)).await?;
        self.subject = Subject::new(&series, inputs, &request.filter, &self.directory);
        (self.directory).learn_surroundings(self.subject.origins.iter().map(|it| &it.0));
        Ok(())
    }

    /// Reads the series that the request selects, or else those around the subject, or else all.
    async fn read_series(
        &mut self,
        reader: &mut Reader<'_>,
        mut table: Table,
        own: &[Selector],
        required: &[Matcher],
        workloads: &BTreeSet<Party>,
    ) -> Result<Table, QueryError> {
        let (subject, range) = (&self.subject, self.range);
        let mut may_widen = self.selectors.is_empty();
        if may_widen {
            let (strained, directory) = (&self.strained, &self.directory);
            let around =
                selectors_around(reader, subject, own, required, strained, directory, range);
            self.selectors = Box::pin(around).await?;
        }
        if self.selectors.is_empty() {
            self.selectors.push(vec![has_label(METRIC_NAME)?]);
            may_widen = false;
        }
        table = Box::pin(reader.read_into(table, &self.selectors)).await?;

        let within = subject.matchers();
        let with_job = [[&[has_label("job")?], &within[..]].concat()];
        let jobs = reader.label_values("job", &with_job, range).await?;
        let names = Names::new(&jobs, workloads);
        for hop in 0.. {
            let series = || table.rows().map(|it| &it.labels);
            let needs = Directory::needs_of(series());
            Box::pin(self.directory.load(reader, needs, &within, range)).await?;
            let (subject, directory) = (&self.subject, &self.directory);
            let is_near = |it: &Entity| subject.relation_of(it) != Relation::Foreign;
            self.calls = Calls::find(series(), &names, directory, is_near);

            let callees = self.calls.callees_of(subject.callers());
            let new = &callees - &subject.dependencies;
            let mut unread = jobs.clone();
            if new.iter().all(|it| it.namespace.is_empty()) {
                series().for_each(|it| _ = unread.remove(it.get("job").unwrap_or("")));
            }
            let selector = selector_of_parties(&new, &unread, subject);
            self.subject.dependencies = callees;
            let Some(selector) = selector.filter(|_| may_widen && hop < MAX_HOPS) else {
                break;
            };
            table = Box::pin(reader.read_into(table, std::slice::from_ref(&selector))).await?;
            self.selectors.push(selector);
        }
        Ok(table)
    }

    /// Returns the namespaces that matter as a whole, and the workloads of others that do: those
    /// that were searched, the dependencies, and those with an outage.
    fn objects_to_read(
        &self,
        table: &Table,
        is_selected: bool,
    ) -> (BTreeSet<String>, BTreeSet<Party>) {
        let series = || table.rows().map(|it| &it.labels);
        let mut namespaces = self.subject.namespaces.clone();
        if is_selected || self.subject.is_empty() {
            namespaces.extend(Directory::needs_of(series()).namespaces);
        }
        let mut pods = BTreeMap::new();
        for labels in series() {
            let namespace = labels
                .get("exported_namespace")
                .or(Field::Namespace.value_in(labels));
            if !namespace.is_some_and(|it| namespaces.contains(it)) {
                let pod = labels.get("exported_pod").or(Field::Pod.value_in(labels));
                pods.entry((namespace, pod, labels.get("instance")))
                    .or_insert(labels);
            }
        }
        let entities = pods.into_values().map(|it| self.directory.entity_of(it));
        let searched = entities.filter(|it| it.has(Field::Workload));
        let mut workloads = BTreeSet::from_iter(searched.filter_map(|it| Party::of(&it)));
        workloads.extend(self.subject.dependencies.iter().cloned());
        workloads.extend(
            self.objects
                .workloads_with_outage(table.grid.period_start()),
        );
        workloads.retain(|it| !it.namespace.is_empty() && !namespaces.contains(&it.namespace));
        (namespaces, workloads)
    }
}

/// An alert may have labels that its series lack. But where some series of a metric agree with it,
/// the others are those of another cluster.
fn keep_exact(series: &mut Vec<Labels>, labels: &[(String, String)]) {
    for (name, value) in labels {
        let agrees = |it: &Labels| it.get(name).unwrap_or("") == value;
        let agreeing = series.iter().filter(|it| agrees(it));
        let metrics = BTreeSet::from_iter(agreeing.map(|it| it.metric_name().to_owned()));
        series.retain(|it| agrees(it) || !metrics.contains(it.metric_name()));
    }
}

fn has_label(name: &str) -> Result<Matcher, QueryError> {
    Matcher::new(name, MatchOp::NotEqual, "").map_err(|it| QueryError::Internal(it.to_string()))
}
