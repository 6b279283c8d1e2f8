//! A part of a service is named if, and only if, the rest was spared.

use changes::Change;
use model::Labels;
use model::seam::fake::MemorySource;
use query::Config;
use testkit::Random;

use crate::world::poisson;
use crate::{MINUTE, START, frontend_over, request_for, search};

const ERRORS: &str =
    r#"sum(rate(requests_total{code="500"}[5m])) / sum(rate(requests_total[5m])) > 0.001"#;

/// Returns the first change of a random service in which the pods and routes of `fails` begin to fail.
async fn first_change(seed: u64, fails: impl Fn(usize, usize) -> bool) -> Change {
    let random = &mut Random::new(seed);
    let (pods, routes) = (2 + random.below(5), 2 + random.below(4));
    let (share, skew) = (
        [0.08, 0.2, 0.5, 1.0][random.below(4)],
        1.0 + 3.0 * random.fraction(),
    );
    let (onset, is_lazy) = (random.in_range(5..24), random.chance_one_in(2));
    let (traffic, ramp) = (
        300.0 + 3000.0 * random.fraction(),
        [1.0, 5.0][random.below(2)],
    );
    let level = [0.0, 1e-5, 1e-4, 1e-3][random.below(4)];
    let usual = Vec::from_iter((0..routes).map(|_| level * [0.0, 1.0, 5.0][random.below(3)]));
    let weights = Vec::from_iter((0..pods).map(|_| [1.0, 1.0, 3.0, 10.0][random.below(4)]));
    // The first pod may be new, or be removed just before the outage.
    let life = [-125..31, -125..31, -10..31, -125..onset - 2]
        [random.below(3 + usize::from(pods > 2))]
    .clone();

    let mut source = MemorySource::new();
    for (pod, route) in (0..pods).flat_map(|pod| (0..routes).map(move |route| (pod, route))) {
        let mut totals = [0.0, 0.0];
        let labels = ["200", "500"].map(|code| {
            let (pod, route) = (format!("p{pod}"), format!("/{route}"));
            let names = ["__name__", "job", "instance", "route", "code"];
            let values = ["requests_total", "shop", &pod, &route, code];
            Labels::from_pairs(std::iter::zip(names, values)).expect("valid labels")
        });
        for minute in (-125..31).filter(|it| pod > 0 || life.contains(it)) {
            let share = match minute >= onset && fails(pod, route) {
                true => share * f64::min(1.0, (minute - onset + 1) as f64 / ramp),
                false => usual[route],
            };
            let requests = traffic * weights[pod] / skew.powi(route as i32);
            totals[0] += poisson(random, requests * (1.0 - share));
            totals[1] += poisson(random, requests * share);
            for (labels, total) in std::iter::zip(&labels, totals) {
                if total > 0.0 || !is_lazy {
                    source.push(labels, START + minute * MINUTE, total);
                }
            }
        }
    }
    let frontend = frontend_over(source, Config::default());
    let mut report = search(&frontend, &request_for(Some(ERRORS))).await;
    assert!(!report.changes.is_empty(), "seed {seed} has no change");
    report.changes.swap_remove(0)
}

fn place(change: &Change) -> [Option<&str>; 2] {
    ["instance", "route"].map(|name| change.labels.get(name))
}

#[tokio::test]
async fn an_outage_of_the_whole_service_is_not_blamed_on_a_part() {
    let mut blamed = Vec::new();
    for seed in 0..300 {
        let change = first_change(seed, |_, _| true).await;
        if place(&change) != [None, None] {
            blamed.push(format!("seed {seed}: {}", change.expr));
        }
    }
    assert_eq!(blamed, [""; 0]);
}

#[tokio::test]
async fn a_pod_or_a_route_that_fails_alone_is_named() {
    let mut missed = Vec::new();
    for seed in 0..100 {
        let (pod, route) = [(Some(1), None), (None, Some(1))][seed as usize % 2];
        let change = first_change(seed, |p, r| pod == Some(p) || route == Some(r)).await;
        if place(&change) != [pod.and(Some("p1")), route.and(Some("/1"))] {
            missed.push(format!("seed {seed}: {}", change.expr));
        }
    }
    assert_eq!(missed, [""; 0]);
}
