//! A workload with a past rollout, and an incident on one route of one instance. A search must find
//! both after all actions.

use anyhow::{Result, ensure};
use serde_json::json;
use testkit::http::percent_encode;

use super::Workload;
use crate::cluster::Cluster;
use crate::production::client::Api;
use crate::production::wait::now_ms;
use crate::remote_write::Series;

const MINUTE: i64 = 60_000;
const METRIC: &str = "checkout_errors_total";

#[derive(Default)]
pub(super) struct Changes {
    end_ms: i64,
}

impl Workload for Changes {
    fn start_sending_workload(&mut self, cluster: &Cluster) -> Result<()> {
        self.end_ms = now_ms() / 1000 * 1000;
        let places = [("a", "/x"), ("a", "/y"), ("b", "/x"), ("b", "/y")];
        let series = places.map(|(instance, route)| {
            let series = Series::from_labels(&[
                ("__name__", METRIC),
                ("instance", instance),
                ("job", "checkout"),
                ("namespace", "payments"),
                ("route", route),
            ]);
            let is_failing = (instance, route) == ("b", "/y");
            (0..=50).fold(series, |series, minute| {
                let extra = i64::from(is_failing) * 600 * (minute - 45).max(0);
                let time = self.end_ms - (50 - minute) * MINUTE;
                series.with_float(time, (6 * minute + extra) as f64)
            })
        });
        let api = Api::for_node(cluster, 0);
        api.write_series(&series)?;
        let pods = [
            ("checkout-6d4f7b9c8-x7k2p", "checkout:1.7.3", 0..=44),
            ("checkout-85c9b7d64-m3n4q", "checkout:1.8.0", 44..=50),
        ];
        api.write_series(&pods.map(|(pod, image, minutes)| {
            let series = Series::from_labels(&[
                ("__name__", "kube_pod_container_info"),
                ("container", "checkout"),
                ("image", image),
                ("job", "kube-state-metrics"),
                ("namespace", "payments"),
                ("pod", pod),
            ]);
            minutes.fold(series, |series, minute| {
                series.with_float(self.end_ms - (50 - minute) * MINUTE, 1.0)
            })
        }))
    }

    fn verify_acked_data_is_stored(&self, api: &Api, _as_of_ms: i64) -> Result<()> {
        let total = api.query_value(&format!("sum({METRIC})"), self.end_ms)?;
        ensure!(total == Some(4200.0), "changes: the total is {total:?}");
        Ok(())
    }

    fn finish_and_summarize(&mut self, api: &Api) -> Result<String> {
        let query = percent_encode(&format!("sum(rate({METRIC}[2m])) > 1"));
        let (start, end) = ((self.end_ms - 10 * MINUTE) / 1000, self.end_ms / 1000);
        let path = format!("/api/v1/changes?start={start}&end={end}&query={query}");
        let report = api.post_without_body(&path)?;
        let place = json!({"__name__": METRIC, "instance": "b", "job": "checkout", "route": "/y"});
        let labels = &report["changes"][0]["labels"];
        let mut expected = place.as_object().into_iter().flatten();
        ensure!(
            expected.all(|(name, value)| labels[name] == *value),
            "changes: {report}"
        );
        let fact = report["facts"][0]["text"].as_str().unwrap_or_default();
        ensure!(fact.contains("1.7.3 → 1.8.0"), "changes: {report}");
        Ok("changes: the rollout is the first fact, and the route and instance are the first change".to_owned())
    }
}
