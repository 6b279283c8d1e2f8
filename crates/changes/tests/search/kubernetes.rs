//! The facts of a search are what the simulation has done to the alert's cluster, and nothing else.

use changes::{Field, Relation, Report, Request};
use model::Matcher;
use model::seam::fake::MemorySource;
use query::Config;
use testkit::Random;

use crate::cluster::{Cluster, Exporter, Incident};
use crate::{MINUTE, START, frontend_over, request_for, search};

const INCIDENTS: [(Incident, &[&str]); 10] = [
    (Incident::None, &[]),
    (
        Incident::OutOfMemory,
        &[
            "checkout: 1.7.3 → 1.8.0",
            "checkout: 2 of 3 new pods were OOMKilled at their limit of 256 MiB (6 restarts)",
        ],
    ),
    (
        Incident::MissingImage,
        &[
            "checkout: 1.7.3 → 1.8.0",
            "checkout: its new pod cannot pull the image registry:5000/checkout:1.8.0",
        ],
    ),
    (Incident::LowerCpuLimit, &["checkout: CPU limit 1 → 0.25"]),
    (
        Incident::HugeRequest,
        &[
            "checkout: CPU request 1 → 64",
            "checkout: its new pod cannot be scheduled (no node has 64 CPU)",
        ],
    ),
    (Incident::ScaledToZero, &["checkout: scaled from 3 to 0"]),
    (
        Incident::LostNode,
        &[
            "node-a: not responding",
            "checkout: 1 of 3 pods was on the lost node node-a",
        ],
    ),
    (
        Incident::Eviction,
        &["checkout: 1 of 3 pods was evicted from node-a"],
    ),
    (
        Incident::BadSetting,
        &[
            "checkout: rolled out with the same image",
            "checkout: its new pod crashed with exit code 2 (3 restarts)",
        ],
    ),
    (Incident::LostDatabase, &["db: scaled from 1 to 0"]),
];
const EXPORTERS: [Exporter; 5] = [
    Exporter::Plain,
    Exporter::WithTargetLabels,
    Exporter::WithoutHonorLabels,
    Exporter::Twice,
    Exporter::Minimal,
];
/// The labels of the alert's cluster, those of its twin, and what selects the former.
const PLACES: [(&str, &str, &str); 6] = [
    ("cluster=eu", "cluster=us", r#"cluster="eu""#),
    ("cluster=eu", "", r#"cluster="eu""#),
    ("", "cluster=us", r#"cluster="""#),
    ("region=eu", "region=us", r#"region="eu""#),
    ("env=prod", "env=staging", r#"env="prod""#),
    (
        "k8s_cluster_name=a,deployment_environment_name=prod",
        "k8s_cluster_name=a,deployment_environment_name=staging",
        r#"deployment_environment_name="prod""#,
    ),
];

fn facts(report: &Report) -> Vec<String> {
    let facts = report.facts.iter();
    facts
        .map(|it| format!("{}: {}", it.name, it.text))
        .collect()
}

async fn search_in(clusters: &[Cluster], request: &Request) -> Report {
    let mut source = MemorySource::new();
    clusters.iter().for_each(|it| it.store(&mut source));
    search(&frontend_over(source, Config::default()), request).await
}

#[tokio::test]
async fn the_facts_are_those_of_the_alerts_own_cluster_however_it_is_scraped() {
    for seed in 0..50 {
        let mut random = Random::new(seed);
        let (incident, expected) = INCIDENTS[seed as usize % 10];
        let exporter = EXPORTERS[seed as usize / 10];
        let (place, other_place, selector) = PLACES[random.below(PLACES.len())];
        let onset = random.in_range(2..20);
        let own = Cluster {
            place,
            exporter,
            incident,
            onset,
        };
        let twin = Cluster {
            place: other_place,
            incident: INCIDENTS[1 + random.below(9)].0,
            ..own
        };
        let query = match random.chance_one_in(2) {
            true => format!(r#"max(error_ratio{{job="checkout",{selector}}}) > 0.5"#),
            false => format!(
                r#"kube_deployment_status_replicas_available{{deployment="checkout",{selector}}} < 3"#
            ),
        };
        let case = format!(
            "seed {seed}, {exporter:?}, beside {:?}: {query}",
            twin.incident
        );
        let report = search_in(&[own, twin], &request_for(Some(&query))).await;

        assert_eq!(facts(&report), expected, "{case}");
        let began = report.facts.iter().map(|it| it.time).min();
        assert!(
            began.is_none_or(|it| it == Some(START + onset * MINUTE)),
            "{case}: {began:?}"
        );
        assert_eq!(report.subject.get(Field::Workload), "checkout", "{case}");
        assert_eq!(report.missing_sources, [], "{case}");
        for change in &report.changes {
            let fields = [Field::Cluster, Field::Environment];
            let is_own =
                fields.map(|it| change.entity.get(it)) == fields.map(|it| report.subject.get(it));
            assert!(
                is_own || change.relation == Relation::Elsewhere,
                "{case}: {change:?}"
            );
        }
        let of_exporter = report
            .events
            .iter()
            .find(|it| it.labels.get("job") == Some("ksm"));
        assert_eq!(of_exporter, None, "{case}");
    }
}

fn plain(incident: Incident) -> [Cluster; 1] {
    [Cluster {
        place: "",
        exporter: Exporter::Plain,
        incident,
        onset: 10,
    }]
}

#[tokio::test]
async fn the_labels_of_an_alert_stand_in_for_its_expression() {
    let labels = [
        ("job", "ksm"),
        ("namespace", "shop"),
        ("deployment", "checkout"),
    ];
    let request = Request {
        filter: labels
            .map(|(name, value)| Matcher::equal(name, value))
            .into(),
        ..request_for(None)
    };
    let report = search_in(&plain(Incident::LowerCpuLimit), &request).await;
    assert_eq!(facts(&report), ["checkout: CPU limit 1 → 0.25"]);
    assert_eq!(report.facts[0].relation, Relation::Own);
}

#[tokio::test]
async fn a_harmless_change_in_another_namespace_is_a_fact_only_without_a_signal() {
    let clusters = plain(Incident::LowerCpuLimit);
    let of_database = request_for(Some(r#"error_ratio{job="db"}"#));
    assert_eq!(facts(&search_in(&clusters, &of_database).await), [""; 0]);
    assert_eq!(
        search_in(&clusters, &request_for(None)).await.facts.len(),
        1
    );
}

#[tokio::test]
async fn an_alert_belongs_to_the_cluster_that_has_exactly_its_labels() {
    for (place, other_place) in [("cluster=eu", ""), ("", "cluster=us")] {
        let [own] = plain(Incident::LowerCpuLimit);
        let twin = Cluster {
            place: other_place,
            incident: Incident::OutOfMemory,
            ..own
        };
        let labels = [("job", "checkout")]
            .into_iter()
            .chain(place.split_once('='));
        let request = Request {
            filter: labels
                .map(|(name, value)| Matcher::equal(name, value))
                .collect(),
            ..request_for(Some("max by (cluster, job) (error_ratio) > 0.5"))
        };
        let report = search_in(&[Cluster { place, ..own }, twin], &request).await;
        assert_eq!(facts(&report), ["checkout: CPU limit 1 → 0.25"], "{place}");
    }
}

#[tokio::test]
async fn a_shard_that_is_down_is_a_missing_source_and_deletes_nothing() {
    let [cluster] = plain(Incident::None);
    let clusters = [Cluster {
        exporter: Exporter::WithLostShard,
        ..cluster
    }];
    let report = search_in(
        &clusters,
        &request_for(Some(r#"error_ratio{job="checkout"}"#)),
    )
    .await;
    assert_eq!(facts(&report), [""; 0]);
    assert_ne!(report.missing_sources, []);
}
