//! Tests of the check against a directory, and against mock buckets that lack one permission each.

use std::future::pending;

use http_client::{HttpConfig, Secret};
use testkit::bucket::{Conditions, MockBucket, Permission};
use testkit::mock_http::{MockServer, http_response};

use super::*;
use crate::{CloudConfig, CloudCredentials, CloudProvider, S3Config};

fn s3(address: &str) -> Destination {
    let mut config = S3Config {
        bucket: "mock".into(),
        prefix: "a&b".into(),
        endpoint: Some(address.to_owned()),
        region: Some("local".into()),
        insecure: true,
        max_retries: Some(0),
        ..S3Config::default()
    };
    config.account.keys = Some((Secret::new("key"), Secret::new("secret")));
    Destination::S3(Box::new(config))
}

fn gcs(address: &str) -> Destination {
    Destination::Cloud(Box::new(CloudConfig {
        provider: CloudProvider::Gcs,
        bucket: "mock".into(),
        prefix: "a&b".into(),
        account: String::new(),
        endpoint: Some(format!("http://{address}")),
        credentials: CloudCredentials::Anonymous,
        environment: Default::default(),
        max_retries: Some(0),
        http: HttpConfig::default(),
    }))
}

/// Returns the advice for each request that has failed, and the objects that are left.
async fn check(destination: &Destination) -> (BTreeMap<&'static str, String>, Vec<String>) {
    let (mut failures, mut requests) = (BTreeMap::new(), 0);
    let mut report = |name, outcome| {
        requests += 1;
        if let CheckOutcome::Failed { error, advice } = outcome {
            failures.insert(name, format!("{error}: {advice}"));
        }
    };
    let (left, stop) = BucketCheck::new(destination, "check", &mut report)
        .unwrap()
        .run(pending())
        .await;
    assert_eq!(stop, None);
    assert_eq!(requests, 16, "every kind of request is reported");
    (failures, Vec::from_iter(left))
}

#[tokio::test]
async fn a_working_bucket_passes_and_keeps_only_its_other_objects() {
    let mock = MockBucket::start().unwrap();
    mock.insert("a&b/check-other/small", vec![1]).unwrap();
    for destination in [s3(&mock.address), gcs(&mock.address)] {
        assert_eq!(check(&destination).await, Default::default());
        assert_eq!(
            Vec::from_iter(mock.object_sizes().into_keys()),
            ["a&b/check-other/small"]
        );
    }

    let dir = tempfile::tempdir().unwrap();
    assert_eq!(
        check(&Destination::Directory(dir.path().into())).await,
        Default::default()
    );
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn each_missing_permission_is_named_and_so_are_the_objects_that_are_left() {
    for (denied, permissions, failed) in [
        (
            Permission::List,
            ["s3:ListBucket", "storage.objects.list"],
            [3, 2],
        ),
        (
            Permission::Read,
            ["s3:GetObject", "storage.objects.get"],
            [8, 8],
        ),
        (
            Permission::Write,
            ["s3:PutObject", "storage.objects.create"],
            [3, 3],
        ),
        (
            Permission::Delete,
            ["s3:DeleteObject", "storage.objects.delete"],
            [2, 3],
        ),
    ] {
        for (provider, open) in [s3, gcs].into_iter().enumerate() {
            let mock = MockBucket::start().unwrap();
            mock.set_conditions(Conditions {
                denied: Some(denied),
                ..Conditions::default()
            });
            let (failures, left) = check(&open(&mock.address)).await;

            assert_eq!(failures.len(), failed[provider], "{failures:#?}");
            let is_named = |advice: &String| advice.contains(permissions[provider]);
            assert!(failures.values().all(is_named), "{failures:#?}");
            let left = Vec::from_iter(left.iter().map(|key| format!("a&b/{key}")));
            assert_eq!(left, Vec::from_iter(mock.object_sizes().into_keys()));
            assert_eq!(left.is_empty(), denied != Permission::Delete);
        }
    }
}

#[tokio::test]
async fn a_server_that_accepts_everything_and_stores_nothing_fails() {
    let page = "<ListBucketResult><IsTruncated>false</IsTruncated></ListBucketResult>";
    let server = MockServer::start(move |_| http_response(200, &[], page)).await;
    let (failures, _) = check(&s3(&server.host_and_port())).await;
    for request in [
        "read a missing object",
        "read an object",
        "list the objects",
    ] {
        assert!(
            failures[request].contains("no cache or proxy"),
            "{failures:#?}"
        );
    }
}

#[tokio::test]
async fn an_upload_with_an_unknown_result_counts_as_left() {
    let mock = MockBucket::start().unwrap();
    mock.set_unreachable(true);
    let (failures, left) = check(&s3(&mock.address)).await;
    assert!(failures.contains_key("write 16 MiB"), "{failures:#?}");
    assert_eq!(left, ["check/empty", "check/part", "check/small"]);
}

#[tokio::test(start_paused = true)]
async fn a_server_that_never_responds_stops_the_check_after_one_request() {
    // The kernel accepts connections, and nothing reads them.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    for destination in [s3(&address), gcs(&address)] {
        let mut requests = Vec::new();
        let mut report = |name, _| requests.push(name);
        let check = BucketCheck::new(&destination, "check", &mut report).unwrap();
        let end = check.run(pending()).await;
        assert_eq!(end, (BTreeSet::new(), Some(CheckStop::NoResponse)));
        assert_eq!(requests, ["read a missing object"]);
    }
}

#[tokio::test]
async fn an_interrupted_check_removes_its_objects_or_names_them() {
    for (denied, expected) in [
        (None, &["check/part"][..]),
        (
            Some(Permission::Delete),
            &["check/empty", "check/part", "check/small"],
        ),
    ] {
        let mock = MockBucket::start().unwrap();
        mock.set_conditions(Conditions {
            denied,
            ..Conditions::default()
        });
        let interrupt = tokio::sync::Notify::new();
        let mut report = |name, _| {
            // The next request is the large upload, whose result then stays unknown.
            if name == "read an overwritten object" {
                assert_eq!(mock.object_sizes().len(), 2);
                interrupt.notify_one();
            }
        };
        let check = BucketCheck::new(&s3(&mock.address), "check", &mut report).unwrap();
        let (left, stop) = check.run(interrupt.notified()).await;
        assert_eq!(stop, Some(CheckStop::Interrupted));
        assert_eq!(Vec::from_iter(&left), expected);
        for key in mock.object_sizes().keys() {
            assert!(left.contains(key.trim_start_matches("a&b/")), "{key}");
        }
    }
}

#[tokio::test]
async fn a_request_that_is_not_implemented_points_to_the_settings_that_add_headers() {
    let error = "<Error><Code>NotImplemented</Code></Error>";
    let server = MockServer::start(move |_| http_response(501, &[], error)).await;
    let (failures, _) = check(&s3(&server.host_and_port())).await;
    assert!(
        failures["write an object"].contains("add headers"),
        "{failures:#?}"
    );
}

#[test]
fn a_missing_directory_is_an_error_and_is_not_created() {
    let dir = tempfile::tempdir().unwrap();
    let mistyped = Destination::Directory(dir.path().join("mistyped"));
    let error = BucketCheck::new(&mistyped, "check", &mut |_, _| {})
        .map(drop)
        .unwrap_err();
    assert!(error.contains("mistyped does not exist"), "{error}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}
