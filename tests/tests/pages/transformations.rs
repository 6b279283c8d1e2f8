//! Dashboard transformations, applied in the browser to small frames. The `dashboards` module
//! covers the remaining transformations with complete panels.

use anyhow::Result;
use serde_json::{Value, json};
use testkit::node::Node;

use super::browser::{self, Browser};

/// Returns the test cases: the input frames, the transformation, its options, and the name and
/// values of each resulting field.
fn dashboard_transformation_test_cases() -> Vec<(Value, &'static str, Value, Value)> {
    let hosts = json!([
        {"name": "host", "type": "string", "values": ["a", "b", "c"]},
        {"name": "zone", "type": "string", "values": ["x", "y", "x"]},
        {"name": "cpu", "type": "number", "values": [1, 2, 5]},
    ]);
    let disks = json!([
        {"name": "host", "type": "string", "values": ["b", "d"]},
        {"name": "disk", "type": "number", "values": [20, 40]},
    ]);
    let series = json!([
        {"name": "Time", "type": "time", "values": [1, 2]},
        {"name": "eu-web-1", "type": "number", "labels": {"job": "web", "zone": "x"}, "values": [7, null]},
    ]);

    vec![
        (
            json!([hosts, disks]),
            "merge",
            json!({}),
            json!([
                ["host", "a", "b", "c", "d"],
                ["zone", "x", "y", "x", null],
                ["cpu", 1, 2, 5, null],
                ["disk", null, 20, null, 40],
            ]),
        ),
        (
            json!([hosts]),
            "groupBy",
            json!({"fields": {
                "zone": {"operation": "groupby"},
                "cpu": {"operation": "aggregate", "aggregations": ["sum", "mean"]},
            }}),
            json!([
                ["zone", "x", "y"],
                ["cpu (sum)", 6, 2],
                ["cpu (mean)", 3, 2]
            ]),
        ),
        (
            json!([series]),
            "labelsToFields",
            json!({"keepLabels": ["job"]}),
            json!([["Time", 1, 2], ["Value", 7, null], ["job", "web", "web"]]),
        ),
        (
            json!([series]),
            "labelsToFields",
            json!({"valueLabel": "job"}),
            json!([["Time", 1, 2], ["web", 7, null], ["zone", "x", "x"]]),
        ),
        (
            json!([hosts]),
            "filterFieldsByName",
            json!({"include": {"names": ["cpu"], "pattern": ".o.*"}, "exclude": {"names": ["zone"]}}),
            json!([["host", "a", "b", "c"], ["cpu", 1, 2, 5]]),
        ),
        (
            json!([hosts]),
            "filterFieldsByName",
            json!({"exclude": {"pattern": "/o/"}}),
            json!([["cpu", 1, 2, 5]]),
        ),
        (
            json!([series]),
            "renameByRegex",
            json!({"regex": "eu-(.*)", "renamePattern": "$1"}),
            json!([["Time", 1, 2], ["web-1", 7, null]]),
        ),
        (
            json!([series]),
            "renameByRegex",
            json!({"regex": "/-/g", "renamePattern": " "}),
            json!([["Time", 1, 2], ["eu web 1", 7, null]]),
        ),
        (
            json!([disks, series]),
            "reduce",
            json!({"reducers": ["min", "lastNotNull"]}),
            json!([
                ["Field", "host", "disk", "eu-web-1"],
                ["Min", null, 20, 7],
                ["Last *", "d", 40, 7]
            ]),
        ),
        (
            json!([series]),
            "seriesToRows",
            json!({}),
            json!([
                ["Time", 2, 1],
                ["Metric", "eu-web-1", "eu-web-1"],
                ["Value", null, 7]
            ]),
        ),
        (
            json!([disks]),
            "limit",
            json!({"limitField": 1}),
            json!([["host", "b"], ["disk", 20]]),
        ),
        (
            json!([disks]),
            "limit",
            json!({"limitField": "-1"}),
            json!([["host", "d"], ["disk", 40]]),
        ),
    ]
}

#[test]
fn dashboard_transformations_return_the_expected_fields() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }

    let directory = tempfile::tempdir()?;
    let node = Node::start(&directory.path().join("data"), &["--config.file=/dev/null"])?;
    let mut browser = Browser::start()?;
    super::open_and_check_page(
        &mut browser,
        &node,
        "dashboards?uid=isobar-overview",
        &["Refresh"],
    )?;
    let module = browser.wait_for_js(
        "performance.getEntriesByType('resource').find(({ name }) => name.includes('/transform.js'))?.name",
    )?;

    for (frames, id, options, expected) in dashboard_transformation_test_cases() {
        let steps = json!([{"id": id, "options": options}]);
        let result = browser.eval_js(&format!(
            "import({module}).then(({{ transformer }}) => transformer({steps})({frames})
                .map((frame) => frame.map(({{ name, values }}) => [name, ...values])))"
        ))?;
        assert_eq!(result, json!([expected]), "{steps}");
    }
    Ok(())
}
