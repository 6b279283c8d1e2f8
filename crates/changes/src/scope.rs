//! Selects the series that are related to a subject: those of its jobs, namespaces and hosts, and
//! of the services that it calls.

use std::collections::BTreeSet;

use model::{METRIC_NAME, MatchOp, Matcher, TimeRange};
use promql::{ExprKind, ParseOptions};
use query::{QueryError, format_matcher};

use crate::calls::Party;
use crate::entity::{Directory, Field};
use crate::reader::Reader;
use crate::subject::Subject;

/// Of a job with more instances, only those of the signal are searched, if they are fewer.
const MAX_INSTANCES: usize = 200;

pub(crate) type Selector = Vec<Matcher>;

/// Returns a regular expression that matches exactly `values`.
pub(crate) fn alternatives<'v>(values: impl IntoIterator<Item = &'v str>) -> String {
    Vec::from_iter(values.into_iter().map(regex::escape)).join("|")
}

/// Returns a matcher for any of `values`, unless there are none or too many for one.
pub(crate) fn any_of<'v>(name: &str, values: impl IntoIterator<Item = &'v str>) -> Option<Matcher> {
    match Vec::from_iter(values)[..] {
        [] => None,
        [value] => Some(Matcher::equal(name, value)),
        ref values => Matcher::new(name, MatchOp::Regex, alternatives(values.to_vec())).ok(),
    }
}

pub(crate) fn format_selector(matchers: &[Matcher]) -> String {
    // A name may be a keyword, or need quotes.
    let is_selector = |name: &str| {
        let expr = promql::parse(name, &ParseOptions::default());
        expr.is_ok_and(|it| matches!(it.kind, ExprKind::Selector(it) if it.name == name))
    };
    let is_plain_name = |it: &Matcher| {
        it.name() == METRIC_NAME && it.match_op() == MatchOp::Equal && is_selector(it.value())
    };
    let (name, matchers) = match matchers {
        [first, rest @ ..] if is_plain_name(first) => (first.value(), rest),
        all => ("", all),
    };
    match Vec::from_iter(matchers.iter().map(format_matcher)).join(", ") {
        list if list.is_empty() => name.to_owned(),
        list => format!("{name}{{{list}}}"),
    }
}

fn as_strs(values: &BTreeSet<String>) -> impl Iterator<Item = &str> {
    values.iter().map(String::as_str)
}

/// Returns selectors for the metrics `names` of the objects in `namespaces`.
pub(crate) fn in_namespaces(names: &[&str], namespaces: &BTreeSet<String>) -> Vec<Selector> {
    let selector = |label| {
        let names = any_of(METRIC_NAME, names.iter().copied()).into_iter();
        Vec::from_iter(names.chain(any_of(label, as_strs(namespaces))))
    };
    let mut honoured = selector("namespace");
    honoured.push(Matcher::equal("exported_namespace", ""));
    vec![honoured, selector("exported_namespace")]
}

/// Returns an address without its port.
pub(crate) fn host_of(instance: &str) -> &str {
    match instance.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        _ => instance,
    }
}

/// Returns the selectors of the series to search, or none if the subject has no job, namespace or
/// node. `inputs` select its own series, and all selectors of the signal have the matchers
/// `required`. Everything on the `strained` nodes is searched.
pub(crate) async fn selectors_around(
    reader: &Reader<'_>,
    subject: &Subject,
    inputs: &[Selector],
    required: &[Matcher],
    strained: &BTreeSet<String>,
    directory: &Directory,
    range: TimeRange,
) -> Result<Vec<Selector>, QueryError> {
    let origins = subject.origins.iter().map(|it| &it.0);
    let (targets, others): (Vec<_>, Vec<_>) = (origins.clone())
        .partition(|it| it.get("job").is_some() && directory.object_of(it).is_none());
    let values = |name: &str| BTreeSet::from_iter(targets.iter().filter_map(|it| it.get(name)));
    let (jobs, instances) = (values("job"), values("instance"));

    let mut selectors = Vec::new();
    if let Some(job) = any_of("job", jobs.iter().copied()) {
        let namespace = any_of("namespace", values("namespace").into_iter().chain([""]));
        let mut of_jobs = vec![job];
        of_jobs.extend(namespace.filter(|it| it.match_op() == MatchOp::Regex));
        // A rule that selects targets by a label such as `stage` is about no others.
        let of_targets = [Vec::from_iter(
            (any_of(METRIC_NAME, ["up", "target_info"]).into_iter()).chain(of_jobs.clone()),
        )];
        for matcher in required {
            let values = reader
                .label_values(matcher.name(), &of_targets, range)
                .await?;
            if as_strs(&values).any(|it| !matcher.matches(it)) {
                let selected = as_strs(&values).filter(|it| matcher.matches(it));
                of_jobs.extend(any_of(matcher.name(), selected.chain([""])));
            }
        }
        let all = (reader.label_values("instance", std::slice::from_ref(&of_jobs), range)).await?;
        let is_fleet = all.len() > MAX_INSTANCES && instances.len() <= MAX_INSTANCES;
        of_jobs.extend(any_of("instance", instances.iter().copied()).filter(|_| is_fleet));
        selectors.push(of_jobs);
    }

    let spellings = Field::Namespace.label_names().iter().copied();
    let is_used =
        |name: &&str| *name == "namespace" || origins.clone().any(|it| it.get(name).is_some());
    let spellings = spellings.chain(["exported_namespace"]).filter(is_used);
    let namespaces = spellings.filter_map(|name| any_of(name, as_strs(&subject.namespaces)));
    let hosts = BTreeSet::from_iter(instances.into_iter().map(host_of));
    let other_jobs = Matcher::new("job", MatchOp::NotRegex, alternatives(jobs.iter().copied()));
    let other_jobs = other_jobs.ok().filter(|_| !jobs.is_empty());
    let around = (namespaces.chain(any_of("node", as_strs(strained))))
        .map(|matcher| vec![matcher])
        .chain(on_hosts(&hosts).map(|it| vec![it]))
        .chain(selectors_of_nodes(&subject.hosts, directory));
    selectors.extend(around.map(|it| it.into_iter().chain(other_jobs.clone()).collect()));
    if !selectors.is_empty() && !others.is_empty() {
        selectors.extend_from_slice(inputs);
    }
    let surroundings = subject.matchers();
    Ok(Vec::from_iter(
        selectors.iter().map(|it| [&it[..], &surroundings].concat()),
    ))
}

/// Returns a matcher for the exporters on `hosts`.
fn on_hosts(hosts: &BTreeSet<&str>) -> Option<Matcher> {
    let pattern = format!("({})(:[0-9]+)?", alternatives(hosts.iter().copied()));
    let matcher = Matcher::new("instance", MatchOp::Regex, pattern).ok();
    matcher.filter(|_| (1..=MAX_INSTANCES).contains(&hosts.len()))
}

/// Returns selectors for the node exporters of the Kubernetes `nodes`. Their kubelets are left out,
/// because those report the pods of every team.
fn selectors_of_nodes(nodes: &BTreeSet<String>, directory: &Directory) -> Vec<Selector> {
    // Rules record the use of each pod under names such as `node_namespace_pod:…`.
    let name = Matcher::new(METRIC_NAME, MatchOp::Regex, "node_[^:]+").ok();
    let hosts = directory.hosts_of(nodes);
    let by_label = any_of("node", as_strs(nodes)).filter(|_| nodes.len() <= MAX_INSTANCES);
    let places = on_hosts(&as_strs(&hosts).collect())
        .into_iter()
        .chain(by_label);
    places
        .map(|it| name.iter().cloned().chain([it]).collect())
        .collect()
}

/// Returns a selector for those of `jobs` that belong to `parties`.
pub(crate) fn selector_of_parties(
    parties: &BTreeSet<Party>,
    jobs: &BTreeSet<String>,
    subject: &Subject,
) -> Option<Selector> {
    let names = BTreeSet::from_iter(parties.iter().map(|it| it.name.as_str()));
    let is_named = |job: &&str| names.contains(job.rsplit('/').next().unwrap_or(job));
    let mut selector = vec![any_of("job", as_strs(jobs).filter(is_named))?];
    if parties.iter().all(|it| !it.namespace.is_empty()) {
        let namespaces = BTreeSet::from_iter(parties.iter().map(|it| it.namespace.as_str()));
        selector.extend(any_of("namespace", namespaces.into_iter().chain([""])));
    }
    Some([selector, subject.matchers()].concat())
}
