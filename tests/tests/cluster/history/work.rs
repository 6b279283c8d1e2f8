//! Ten times as many series that cannot affect a result must not double the work of a query, summed
//! over the nodes of two regions behind a frontend. The tests of `storage` cover a single shard.

use anyhow::{Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use testkit::http::percent_encode;
use testkit::node::Node;
use tests::remote_write::Series;

use crate::history::cold::deployment::Deployment;
use crate::history::support::*;

const FEW: i64 = 2000;
const WANTED: i64 = 50;
const COUNTERS: [&str; 3] = ["queried_series", "loaded_index_bytes", "queried_samples"];

/// The reasons why the added series cannot affect the result. Each has a day to itself, so that no
/// cache is shared.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Difference {
    JoinInHead,
    Join,
    Lifetime,
    BeyondLimit,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    difference: Difference,
    count: i64,
    time: i64,
}

impl Case {
    fn write(self, node: &Node, region: &str) -> Result<()> {
        let pod = |name: &str, namespace: &str, pod: String, time: i64| {
            let name = format!("{name}_{}", self.count);
            let labels = [
                ("instance", region),
                ("namespace", namespace),
                ("pod", &pod),
            ];
            Series::from_labels(&[&[("__name__", &name[..])], &labels[..]].concat())
                .with_float(time, 1.0)
        };
        let (namespace, time) = match self.difference {
            Difference::Join | Difference::JoinInHead => ("batch", self.time),
            Difference::Lifetime => ("shop", self.time - 3_600_000),
            Difference::BeyondLimit => ("shop", self.time),
        };
        let mut series = Vec::new();
        for name in ["cpu", "info"] {
            let name_of = |it| format!("api-{region}-{it}");
            series.extend((0..WANTED).map(|it| pod(name, "shop", name_of(it), self.time)));
        }
        let name_of =
            |it: i64| format!("job-{region}-{:x}", it.wrapping_mul(0x2545_f491_4f6c_dd1d));
        series.extend((0..self.count).map(|it| pod("info", namespace, name_of(it), time)));
        (series.chunks(5000)).try_for_each(|part| remote_write_series_to_node(node, part))
    }

    fn query(self, frontend: &Node) -> Result<Value> {
        let (count, time) = (self.count, self.time / 1000 + 1);
        if self.difference == Difference::BeyondLimit {
            let range = format!("start={}&end={time}", time - 60);
            let path = format!("/api/v1/label/pod/values?limit=20&match[]=info_{count}&{range}");
            return frontend.get_api_data(&path);
        }
        let query = percent_encode(&format!(
            "count(cpu_{count}{{namespace='shop'}} * on (namespace, pod) group_left \
             topk by (namespace, pod) (1, max by (namespace, pod) (info_{count})))"
        ));
        let path = format!("/api/v1/query?nocache=1&time={time}&query={query}");
        let count = frontend.get_api_data(&path)?["result"][0]["value"][1].take();
        let expected = (2 * WANTED).to_string();
        ensure!(count.as_str() == Some(&expected), "{count} in {self:?}");
        Ok(count)
    }
}

fn total_work(regions: &[Deployment]) -> Result<[f64; 3]> {
    let mut total = [0.0; 3];
    for node in regions.iter().flat_map(|region| region.nodes.values()) {
        for (sum, name) in total.iter_mut().zip(COUNTERS) {
            *sum += scrape_node_metric_value(node, &format!("isobar_storage_{name}_total"))?;
        }
    }
    Ok(total)
}

#[test]
fn irrelevant_series_add_little_work_across_nodes_and_regions() -> Result<()> {
    use Difference::*;
    let (dir, now) = (tempfile::tempdir()?, SystemClock::new().now_ms());
    let mut noons = (2..).map(|age| (now / DAY_MS - age) * DAY_MS + DAY_MS / 2);
    let pairs = [JoinInHead, Join, Lifetime, BeyondLimit].map(|difference| {
        [FEW, 10 * FEW].map(|count| Case {
            difference,
            count,
            time: (noons.next().filter(|_| difference != JoinInHead)).unwrap_or(now),
        })
    });

    let mut regions = [
        Deployment::cluster(&dir.path().join("eu"), &Value::Null)?,
        Deployment::single_node(&dir.path().join("us"), &Value::Null)?,
    ];
    let mut listed = Vec::new();
    for (region, (name, nodes)) in
        (regions.iter_mut()).zip([("eu", &["a", "b", "c"][..]), ("us", &["a"])])
    {
        region.start(nodes)?;
        (pairs.as_flattened().iter()).try_for_each(|case| case.write(region.node(), name))?;
        listed.push(
            json!({"name": name, "endpoints": [format!("http://{}", region.node().address)]}),
        );
    }
    for region in &mut regions {
        region.wait_on_all_nodes("the past days are sealed", |node| {
            Ok(
                scrape_node_metric_value(node, "isobar_storage_day_files_written_total")? >= 6.0
                    && scrape_node_metric_value(node, "isobar_storage_days_in_pages")? <= 1.0,
            )
        })?;
    }

    let config = dir.path().join("frontend.yml");
    std::fs::write(
        &config,
        json!({"isobar": {"federation": {"regions": listed}}}).to_string(),
    )?;
    let flags = [
        &format!("--config.file={}", config.display()),
        "--role=query",
    ];
    let frontend = Node::start(&dir.path().join("frontend"), &flags)?;
    for pair in pairs {
        let [few, many] = pair.map(|case| {
            let before = total_work(&regions)?;
            let result = case.query(&frontend)?;
            let after = total_work(&regions)?;
            anyhow::Ok((result, [0, 1, 2].map(|it| after[it] - before[it])))
        });
        let ((expected, few), (result, many)) = (few?, many?);
        ensure!(result == expected && few[0] > 0.0, "{result} in {pair:?}");
        let has_doubled = few.iter().zip(many).any(|(few, many)| many > 2.0 * few);
        ensure!(!has_doubled, "{few:?} became {many:?} in {pair:?}");
    }
    Ok(())
}
