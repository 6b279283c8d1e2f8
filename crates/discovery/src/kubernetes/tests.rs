//! Tests of discovery against a mock API server that lists, watches, expires versions and fails.

use http_client::{HttpConfig, Secret};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::mock::MockApiServer;
use super::*;
use crate::config::Discovery;
use crate::meta_labels::format_target_groups;
use crate::{Source, Update};

const PODS: &str = "/api/v1/pods";

fn kubernetes_config(mock: &MockApiServer, role: Role) -> Kubernetes {
    let url = Secret::new(mock.server.url(""));
    Kubernetes {
        access: Access::Server {
            url,
            http: Box::new(HttpConfig::default()),
        },
        role,
        namespaces: Vec::new(),
        own_namespace: false,
        selectors: Vec::new(),
        attach: Attach::default(),
        filter: ObjectFilter::default(),
    }
}

/// A Kubernetes service discovery under test, which runs until it is dropped.
struct RunningSource {
    updates: mpsc::Receiver<Update>,
    stop: CancellationToken,
    context: Context,
}

impl Drop for RunningSource {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl RunningSource {
    fn start(config: Kubernetes, context: &Context) -> Self {
        let source = Source::new(&Discovery::Kubernetes(Box::new(config)), context);
        let (sender, updates) = mpsc::channel(16);
        let stop = CancellationToken::new();
        tokio::spawn(source.run_service_discovery(0, sender, stop.clone()));
        Self {
            updates,
            stop,
            context: context.clone(),
        }
    }

    /// Waits for an update with exactly these space-separated addresses, in order, and returns its
    /// groups.
    async fn wait_for_targets(&mut self, addresses: &str) -> Vec<TargetGroup> {
        let mut last = String::new();
        let wait = async {
            while let Some(update) = self.updates.recv().await {
                last = update
                    .groups
                    .iter()
                    .map(|group| group.targets.join(" "))
                    .collect::<Vec<_>>()
                    .join(" ");
                if last == addresses {
                    return update.groups;
                }
            }
            Vec::new()
        };
        let outcome = tokio::time::timeout(testkit::HANG_TIMEOUT, wait).await;
        outcome.unwrap_or_else(|_| panic!("wanted {addresses:?}, got {last:?}"))
    }
}

fn pod_json(namespace: &str, name: &str, ip: &str) -> Value {
    json!({
        "metadata": {"namespace": namespace, "name": name, "labels": {"app": name}},
        "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "i", "ports": [{"containerPort": 80}]}]},
        "status": {"podIP": ip, "phase": "Running"}
    })
}

#[tokio::test]
async fn added_changed_and_deleted_pods_update_the_targets() {
    let mock = MockApiServer::start().await;
    mock.put_object(PODS, pod_json("a", "one", "10.0.0.1"));
    let mut running =
        RunningSource::start(kubernetes_config(&mock, Role::Pod), &Context::for_tests());
    running.wait_for_targets("10.0.0.1:80").await;

    mock.put_object(PODS, pod_json("a", "two", "10.0.0.2"));
    running.wait_for_targets("10.0.0.1:80 10.0.0.2:80").await;
    mock.put_object(PODS, pod_json("a", "one", "10.0.0.3"));
    running.wait_for_targets("10.0.0.3:80 10.0.0.2:80").await;
    mock.delete_object(PODS, "a/one");
    running.wait_for_targets("10.0.0.2:80").await;
    mock.delete_object(PODS, "a/two");
    running.wait_for_targets("").await;

    let lists = mock
        .server
        .take_requests()
        .iter()
        .filter(|request| !request.uri.contains("watch=true"))
        .count();
    assert_eq!(lists, 1, "changes arrive through the watch");
}

#[tokio::test]
async fn many_pods_are_listed_page_by_page() {
    let mock = MockApiServer::start().await;
    for i in 100..125 {
        mock.put_object(
            PODS,
            pod_json("a", &format!("p{i}"), &format!("10.0.0.{i}")),
        );
    }
    mock.set_page_size(10);

    let mut running =
        RunningSource::start(kubernetes_config(&mock, Role::Pod), &Context::for_tests());
    let addresses: Vec<String> = (100..125).map(|i| format!("10.0.0.{i}:80")).collect();
    running.wait_for_targets(&addresses.join(" ")).await;
    let pages = mock
        .server
        .take_requests()
        .iter()
        .filter(|request| request.uri.contains("limit=500"))
        .count();
    assert_eq!(pages, 3);
}

#[tokio::test]
async fn an_expired_kubernetes_resource_version_causes_a_relist() {
    let mock = MockApiServer::start().await;
    mock.put_object(PODS, pod_json("a", "one", "10.0.0.1"));
    mock.put_object(PODS, pod_json("a", "two", "10.0.0.2"));
    let mut running =
        RunningSource::start(kubernetes_config(&mock, Role::Pod), &Context::for_tests());
    running.wait_for_targets("10.0.0.1:80 10.0.0.2:80").await;

    mock.delete_object(PODS, "a/one");
    mock.put_object(PODS, pod_json("a", "three", "10.0.0.3"));
    mock.expire_all_resource_versions();
    running.wait_for_targets("10.0.0.3:80 10.0.0.2:80").await;
}

#[tokio::test]
async fn targets_are_kept_during_kubernetes_api_failures_and_the_watch_resumes() {
    let mock = MockApiServer::start().await;
    mock.put_object(PODS, pod_json("a", "one", "10.0.0.1"));
    let mut running =
        RunningSource::start(kubernetes_config(&mock, Role::Pod), &Context::for_tests());
    running.wait_for_targets("10.0.0.1:80").await;

    // Deliver an event first, because a watch that ends before its first event causes a new list.
    mock.put_object(PODS, pod_json("a", "one", "10.0.0.9"));
    running.wait_for_targets("10.0.0.9:80").await;

    mock.server.take_requests();
    mock.reject_all_requests_with_status(Some(429));
    mock.close_watches();
    let failures = running.context.metrics.kubernetes_failures.clone();
    while failures.get() == 0 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(running.updates.try_recv().is_err(), "no update is sent");

    mock.reject_all_requests_with_status(None);
    mock.put_object(PODS, pod_json("a", "two", "10.0.0.2"));
    running.wait_for_targets("10.0.0.9:80 10.0.0.2:80").await;
    assert!(
        mock.server
            .take_requests()
            .iter()
            .all(|request| request.uri.contains("watch=true")),
        "the watch resumes without a new list"
    );
}

#[tokio::test]
async fn namespaces_and_selectors_restrict_the_watched_objects() {
    let mock = MockApiServer::start().await;
    for (namespace, name, ip) in [
        ("a", "x", "10.0.0.1"),
        ("b", "x", "10.0.0.2"),
        ("c", "x", "10.0.0.3"),
        ("a", "y", "10.0.0.4"),
    ] {
        mock.put_object(PODS, pod_json(namespace, name, ip));
    }

    let mut config = kubernetes_config(&mock, Role::Pod);
    config.namespaces = vec!["a".into(), "b".into()];
    config.selectors = vec![Selector {
        role: Role::Pod,
        label: "app=x".into(),
        field: String::new(),
    }];
    let mut running = RunningSource::start(config, &Context::for_tests());
    running.wait_for_targets("10.0.0.1:80 10.0.0.2:80").await;

    let requests = mock.server.take_requests();
    let first = requests
        .iter()
        .find(|request| request.uri.contains("/namespaces/a/"))
        .unwrap();
    assert!(
        first
            .uri
            .starts_with("/api/v1/namespaces/a/pods?labelSelector=app%3Dx&"),
        "{}",
        first.uri
    );
}

#[tokio::test]
async fn scrape_jobs_share_watches_of_the_same_kubernetes_resource() {
    let mock = MockApiServer::start().await;
    let endpoints = json!({
        "metadata": {"namespace": "a", "name": "web"},
        "subsets": [{
            "addresses": [{"ip": "10.0.0.1", "targetRef": {"kind": "Pod", "namespace": "a", "name": "one"}}],
            "ports": [{"port": 80}]
        }]
    });
    mock.put_object("/api/v1/endpoints", endpoints);
    mock.put_object(PODS, pod_json("a", "one", "10.0.0.1"));

    let context = Context::for_tests();
    let mut pods = RunningSource::start(kubernetes_config(&mock, Role::Pod), &context);
    let mut endpoints = RunningSource::start(kubernetes_config(&mock, Role::Endpoints), &context);
    pods.wait_for_targets("10.0.0.1:80").await;
    let found = endpoints.wait_for_targets("10.0.0.1:80").await;

    assert_eq!(&found[0].labels["__meta_kubernetes_pod_name"], "one");
    let lists = mock
        .server
        .take_requests()
        .iter()
        .filter(|request| request.uri.contains("/pods?limit"))
        .count();
    assert_eq!(lists, 1);
}

#[tokio::test]
async fn attached_node_and_namespace_labels_are_kept_current() {
    let mock = MockApiServer::start().await;
    let named =
        |name: &str, zone: &str| json!({"metadata": {"name": name, "labels": {"zone": zone}}});
    mock.put_object("/api/v1/nodes", named("n1", "north"));
    mock.put_object("/api/v1/namespaces", named("a", "x"));
    mock.put_object(PODS, pod_json("a", "one", "10.0.0.1"));

    let mut config = kubernetes_config(&mock, Role::Pod);
    config.attach = Attach {
        node: true,
        namespace: true,
        ..Attach::default()
    };
    let mut running = RunningSource::start(config, &Context::for_tests());
    let found = running.wait_for_targets("10.0.0.1:80").await;
    assert!(
        format_target_groups(&found).contains("kubernetes_namespace_label_zone=x"),
        "{}",
        format_target_groups(&found)
    );

    mock.put_object("/api/v1/nodes", named("n1", "south"));
    loop {
        let found = running.wait_for_targets("10.0.0.1:80").await;
        if &found[0].labels["__meta_kubernetes_node_label_zone"] == "south" {
            break;
        }
    }
}

#[tokio::test]
async fn a_failed_kubernetes_watch_causes_a_relist() {
    let case = async |body: Option<&'static str>| {
        let mock = MockApiServer::start().await;
        mock.put_object(PODS, pod_json("a", "one", "10.0.0.1"));
        match body {
            Some(body) => mock.set_fixed_watch_response(body),
            None => mock.reject_requests_matching_uri(Some(("watch=true", 500))),
        }
        let mut running =
            RunningSource::start(kubernetes_config(&mock, Role::Pod), &Context::for_tests());
        running.wait_for_targets("10.0.0.1:80").await;
        mock.put_object(PODS, pod_json("a", "one", "10.0.0.2"));
        running.wait_for_targets("10.0.0.2:80").await;
    };

    let error = "{\"type\": \"ERROR\", \"object\": {\"code\": 500, \"message\": \"m\"}}\n";
    futures::future::join_all([Some(error), Some("not JSON\n"), Some(""), None].map(case)).await;
}

#[tokio::test]
async fn a_forbidden_kubernetes_namespace_does_not_hide_targets_of_other_namespaces() {
    let mock = MockApiServer::start().await;
    for (namespace, ip) in [("closed", "10.0.0.1"), ("open", "10.0.0.2")] {
        let subsets = json!([{"addresses": [{"ip": ip}], "ports": [{"port": 80}]}]);
        mock.put_object(
            "/api/v1/endpoints",
            json!({"metadata": {"namespace": namespace, "name": "web"}, "subsets": subsets}),
        );
    }

    // Forbid listing the services of one namespace. Its endpoints must then yield no targets,
    // because they would lack the service labels that relabelling selects by.
    mock.reject_requests_matching_uri(Some(("/namespaces/closed/services", 403)));
    let config = Kubernetes {
        namespaces: vec!["open".into(), "closed".into()],
        ..kubernetes_config(&mock, Role::Endpoints)
    };
    let mut running = RunningSource::start(config, &Context::for_tests());
    running.wait_for_targets("10.0.0.2:80").await;
    assert!(running.context.metrics.kubernetes_failures.get() > 0);

    mock.reject_requests_matching_uri(None);
    running.wait_for_targets("10.0.0.1:80 10.0.0.2:80").await;
}

#[tokio::test]
async fn a_watch_that_cannot_start_is_a_notice_until_it_runs_or_its_job_is_removed() {
    let mock = MockApiServer::start().await;
    mock.put_object(PODS, pod_json("a", "one", "10.0.0.1"));
    let context = Context::for_tests();
    let wait_for_notice = async |is_shown: bool| {
        let wait = async {
            while context.watch_failures().notice().is_some() != is_shown {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let outcome = tokio::time::timeout(testkit::HANG_TIMEOUT, wait).await;
        outcome.expect("the notice follows the watch");
    };
    let start_with_forbidden_watch = async || {
        mock.reject_requests_matching_uri(Some(("watch=true", 403)));
        let config = Kubernetes {
            namespaces: vec!["a".into()],
            ..kubernetes_config(&mock, Role::Pod)
        };
        let mut running = RunningSource::start(config, &context);
        running.wait_for_targets("10.0.0.1:80").await;
        wait_for_notice(true).await;
        running
    };

    let running = start_with_forbidden_watch().await;
    let notice = context.watch_failures().notice().unwrap();
    assert!(
        notice.contains("pods in namespace a (HTTP 403)"),
        "{notice}"
    );
    drop(running);
    wait_for_notice(false).await;

    let _running = start_with_forbidden_watch().await;
    mock.reject_requests_matching_uri(None);
    wait_for_notice(false).await;
}

#[tokio::test]
async fn no_empty_target_list_is_sent_while_kubernetes_list_requests_fail() {
    let mock = MockApiServer::start().await;
    mock.put_object(PODS, pod_json("a", "one", "10.0.0.1"));
    mock.reject_requests_matching_uri(Some(("/pods", 403)));
    let config = Kubernetes {
        namespaces: vec!["a".into()],
        ..kubernetes_config(&mock, Role::Pod)
    };
    let mut running = RunningSource::start(config, &Context::for_tests());

    while running.context.metrics.kubernetes_failures.get() < 2 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    mock.reject_requests_matching_uri(None);
    assert_eq!(running.updates.recv().await.unwrap().groups.len(), 1);
}

#[tokio::test]
async fn an_empty_namespace_name_means_all_namespaces() {
    let mock = MockApiServer::start().await;
    mock.put_object(PODS, pod_json("a", "one", "10.0.0.1"));
    mock.put_object(PODS, pod_json("b", "two", "10.0.0.2"));
    let config = Kubernetes {
        namespaces: vec!["a".into(), String::new()],
        ..kubernetes_config(&mock, Role::Pod)
    };
    RunningSource::start(config, &Context::for_tests())
        .wait_for_targets("10.0.0.1:80 10.0.0.2:80")
        .await;
}

#[tokio::test]
async fn custom_object_watches_skip_forbidden_namespaces_and_treat_an_empty_name_as_all() {
    let mock = MockApiServer::start().await;
    for namespace in ["closed", "open"] {
        mock.put_object(
            "/apis/example.com/v1/things",
            json!({"metadata": {"namespace": namespace, "name": "x"}}),
        );
    }
    mock.reject_requests_matching_uri(Some(("/namespaces/closed/", 403)));

    let context = Context::for_tests();
    let access = kubernetes_config(&mock, Role::Pod).access;
    for (names, expected) in [
        (["open", "closed", "open"], "Denied open"),
        (["open", "", "open"], "closed open"),
    ] {
        let selection = Selection {
            kind: ("example.com/v1", "things"),
            namespaces: names.map(String::from).into(),
            ..Selection::default()
        };
        let watch = Watch::start(&context, &access, &[selection]).await.unwrap();
        let found = watch
            .listings(0)
            .into_iter()
            .flat_map(|(_, listing)| match listing {
                Listing::Objects(objects) => objects.into_iter().map(|it| it.namespace).collect(),
                other => vec![format!("{other:?}")],
            });
        let found = Vec::from_iter(found);
        assert_eq!(found.join(" "), expected);
    }
}
