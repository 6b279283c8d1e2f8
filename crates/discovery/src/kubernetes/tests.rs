//! Tests of discovery against a mock API server that lists, watches, expires versions and fails.

use http_client::{HttpConfig, Secret};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::mock::Mock;
use super::*;
use crate::config::Discovery;
use crate::meta_labels::shown;
use crate::{Source, Update};

const PODS: &str = "/api/v1/pods";

fn config(mock: &Mock, role: Role) -> Kubernetes {
    let url = Secret::new(mock.server.url(""));
    Kubernetes {
        access: Access::Server { url, http: Box::new(HttpConfig::default()) },
        role,
        namespaces: Vec::new(),
        own_namespace: false,
        selectors: Vec::new(),
        attach: Attach::default(),
    }
}

/// A source that runs until it is dropped.
struct Running {
    updates: mpsc::Receiver<Update>,
    stop: CancellationToken,
    context: Context,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl Running {
    fn start(config: Kubernetes, context: &Context) -> Self {
        let source = Source::new(&Discovery::Kubernetes(Box::new(config)), context);
        let ((sender, updates), stop) = (mpsc::channel(16), CancellationToken::new());
        tokio::spawn(source.run(0, sender, stop.clone()));
        Self { updates, stop, context: context.clone() }
    }

    /// Waits until the addresses are these, in order.
    async fn has(&mut self, addresses: &str) -> Vec<TargetGroup> {
        let mut last = String::new();
        let wait = async {
            while let Some(update) = self.updates.recv().await {
                last =
                    update.groups.iter().map(|group| group.targets.join(" ")).collect::<Vec<_>>().join(" ");
                if last == addresses {
                    return update.groups;
                }
            }
            Vec::new()
        };
        let outcome = tokio::time::timeout(Duration::from_secs(60), wait).await;
        outcome.unwrap_or_else(|_| panic!("wanted {addresses:?}, got {last:?}"))
    }
}

fn pod(namespace: &str, name: &str, ip: &str) -> Value {
    json!({
        "metadata": {"namespace": namespace, "name": name, "labels": {"app": name}},
        "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "i", "ports": [{"containerPort": 80}]}]},
        "status": {"podIP": ip, "phase": "Running"}
    })
}

#[tokio::test]
async fn pods_come_change_and_go() {
    let mock = Mock::start().await;
    mock.put(PODS, pod("a", "one", "10.0.0.1"));
    let mut running = Running::start(config(&mock, Role::Pod), &Context::for_tests());
    running.has("10.0.0.1:80").await;
    mock.put(PODS, pod("a", "two", "10.0.0.2"));
    running.has("10.0.0.1:80 10.0.0.2:80").await;
    mock.put(PODS, pod("a", "one", "10.0.0.3"));
    running.has("10.0.0.3:80 10.0.0.2:80").await;
    mock.delete(PODS, "a/one");
    running.has("10.0.0.2:80").await;
    mock.delete(PODS, "a/two");
    running.has("").await;
    let lists = mock.server.take().iter().filter(|asked| !asked.uri.contains("watch=true")).count();
    assert_eq!(lists, 1, "changes come by watching");
}

#[tokio::test]
async fn many_pods_are_listed_page_by_page() {
    let mock = Mock::start().await;
    for i in 100..125 {
        mock.put(PODS, pod("a", &format!("p{i}"), &format!("10.0.0.{i}")));
    }
    mock.page(10);
    let mut running = Running::start(config(&mock, Role::Pod), &Context::for_tests());
    let all: Vec<String> = (100..125).map(|i| format!("10.0.0.{i}:80")).collect();
    running.has(&all.join(" ")).await;
    let pages = mock.server.take().iter().filter(|asked| asked.uri.contains("limit=500")).count();
    assert_eq!(pages, 3);
}

#[tokio::test]
async fn what_the_server_has_forgotten_is_listed_anew() {
    let mock = Mock::start().await;
    mock.put(PODS, pod("a", "one", "10.0.0.1"));
    mock.put(PODS, pod("a", "two", "10.0.0.2"));
    let mut running = Running::start(config(&mock, Role::Pod), &Context::for_tests());
    running.has("10.0.0.1:80 10.0.0.2:80").await;
    mock.delete(PODS, "a/one");
    mock.put(PODS, pod("a", "three", "10.0.0.3"));
    mock.forget();
    running.has("10.0.0.3:80 10.0.0.2:80").await;
}

#[tokio::test]
async fn targets_stay_while_the_server_fails_and_the_watch_goes_on_where_it_was() {
    let mock = Mock::start().await;
    mock.put(PODS, pod("a", "one", "10.0.0.1"));
    let mut running = Running::start(config(&mock, Role::Pod), &Context::for_tests());
    running.has("10.0.0.1:80").await;
    // A watch that ends before its first event is followed by a list.
    mock.put(PODS, pod("a", "one", "10.0.0.9"));
    running.has("10.0.0.9:80").await;
    mock.server.take();
    mock.refuse(Some(429));
    mock.close();
    let failures = running.context.metrics.kubernetes_failures.clone();
    while failures.get() == 0 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(running.updates.try_recv().is_err(), "nothing is sent");
    mock.refuse(None);
    mock.put(PODS, pod("a", "two", "10.0.0.2"));
    running.has("10.0.0.9:80 10.0.0.2:80").await;
    assert!(
        mock.server.take().iter().all(|asked| asked.uri.contains("watch=true")),
        "nothing is listed anew"
    );
}

#[tokio::test]
async fn namespaces_and_selectors_say_what_is_looked_at() {
    let mock = Mock::start().await;
    for (namespace, name, ip) in
        [("a", "x", "10.0.0.1"), ("b", "x", "10.0.0.2"), ("c", "x", "10.0.0.3"), ("a", "y", "10.0.0.4")]
    {
        mock.put(PODS, pod(namespace, name, ip));
    }
    let mut config = config(&mock, Role::Pod);
    config.namespaces = vec!["a".into(), "b".into()];
    config.selectors = vec![Selector { role: Role::Pod, label: "app=x".into(), field: String::new() }];
    let mut running = Running::start(config, &Context::for_tests());
    running.has("10.0.0.1:80 10.0.0.2:80").await;
    let asked = mock.server.take();
    let first = asked.iter().find(|asked| asked.uri.contains("/namespaces/a/")).unwrap();
    assert!(first.uri.starts_with("/api/v1/namespaces/a/pods?labelSelector=app%3Dx&"), "{}", first.uri);
}

#[tokio::test]
async fn jobs_share_what_they_ask_for() {
    let mock = Mock::start().await;
    let endpoints = json!({
        "metadata": {"namespace": "a", "name": "web"},
        "subsets": [{
            "addresses": [{"ip": "10.0.0.1", "targetRef": {"kind": "Pod", "namespace": "a", "name": "one"}}],
            "ports": [{"port": 80}]
        }]
    });
    mock.put("/api/v1/endpoints", endpoints);
    mock.put(PODS, pod("a", "one", "10.0.0.1"));
    let context = Context::for_tests();
    let mut pods = Running::start(config(&mock, Role::Pod), &context);
    let mut endpoints = Running::start(config(&mock, Role::Endpoints), &context);
    pods.has("10.0.0.1:80").await;
    let found = endpoints.has("10.0.0.1:80").await;
    assert_eq!(&found[0].labels["__meta_kubernetes_pod_name"], "one");
    let lists = mock.server.take().iter().filter(|asked| asked.uri.contains("/pods?limit")).count();
    assert_eq!(lists, 1);
}

#[tokio::test]
async fn labels_of_nodes_and_namespaces_follow_them() {
    let mock = Mock::start().await;
    let named = |name: &str, zone: &str| json!({"metadata": {"name": name, "labels": {"zone": zone}}});
    mock.put("/api/v1/nodes", named("n1", "north"));
    mock.put("/api/v1/namespaces", named("a", "x"));
    mock.put(PODS, pod("a", "one", "10.0.0.1"));
    let mut config = config(&mock, Role::Pod);
    config.attach = Attach { node: true, namespace: true, ..Attach::default() };
    let mut running = Running::start(config, &Context::for_tests());
    let found = running.has("10.0.0.1:80").await;
    assert!(shown(&found).contains("kubernetes_namespace_label_zone=x"), "{}", shown(&found));
    mock.put("/api/v1/nodes", named("n1", "south"));
    loop {
        let found = running.has("10.0.0.1:80").await;
        if &found[0].labels["__meta_kubernetes_node_label_zone"] == "south" {
            break;
        }
    }
}

#[tokio::test]
async fn a_failed_watch_is_followed_by_a_list() {
    let case = async |body: Option<&'static str>| {
        let mock = Mock::start().await;
        mock.put(PODS, pod("a", "one", "10.0.0.1"));
        match body {
            Some(body) => mock.block_version(body),
            None => mock.reject(Some(("watch=true", 500))),
        }
        let mut running = Running::start(config(&mock, Role::Pod), &Context::for_tests());
        running.has("10.0.0.1:80").await;
        mock.put(PODS, pod("a", "one", "10.0.0.2"));
        running.has("10.0.0.2:80").await;
    };
    let error = "{\"type\": \"ERROR\", \"object\": {\"code\": 500, \"message\": \"m\"}}\n";
    futures::future::join_all([Some(error), Some("not JSON\n"), Some(""), None].map(case)).await;
}

#[tokio::test]
async fn a_forbidden_namespace_does_not_hide_the_others() {
    let mock = Mock::start().await;
    for (namespace, ip) in [("closed", "10.0.0.1"), ("open", "10.0.0.2")] {
        let subsets = json!([{"addresses": [{"ip": ip}], "ports": [{"port": 80}]}]);
        mock.put(
            "/api/v1/endpoints",
            json!({"metadata": {"namespace": namespace, "name": "web"}, "subsets": subsets}),
        );
    }
    // Without their services, the endpoints would lack the labels that relabelling selects by.
    mock.reject(Some(("/namespaces/closed/services", 403)));
    let config =
        Kubernetes { namespaces: vec!["open".into(), "closed".into()], ..config(&mock, Role::Endpoints) };
    let mut running = Running::start(config, &Context::for_tests());
    running.has("10.0.0.2:80").await;
    assert!(running.context.metrics.kubernetes_failures.get() > 0);
    mock.reject(None);
    running.has("10.0.0.1:80 10.0.0.2:80").await;
}

#[tokio::test]
async fn no_empty_list_is_sent_while_nothing_can_be_listed() {
    let mock = Mock::start().await;
    mock.put(PODS, pod("a", "one", "10.0.0.1"));
    mock.reject(Some(("/pods", 403)));
    let config = Kubernetes { namespaces: vec!["a".into()], ..config(&mock, Role::Pod) };
    let mut running = Running::start(config, &Context::for_tests());
    while running.context.metrics.kubernetes_failures.get() < 2 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    mock.reject(None);
    assert_eq!(running.updates.recv().await.unwrap().groups.len(), 1);
}

#[tokio::test]
async fn an_empty_name_means_all_namespaces() {
    let mock = Mock::start().await;
    mock.put(PODS, pod("a", "one", "10.0.0.1"));
    mock.put(PODS, pod("b", "two", "10.0.0.2"));
    let config = Kubernetes { namespaces: vec!["a".into(), String::new()], ..config(&mock, Role::Pod) };
    Running::start(config, &Context::for_tests()).has("10.0.0.1:80 10.0.0.2:80").await;
}

#[tokio::test]
async fn custom_objects_follow_the_same_namespace_rules() {
    let mock = Mock::start().await;
    for namespace in ["closed", "open"] {
        mock.put("/apis/example.com/v1/things", json!({"metadata": {"namespace": namespace, "name": "x"}}));
    }
    mock.reject(Some(("/namespaces/closed/", 403)));
    let (context, access) = (Context::for_tests(), config(&mock, Role::Pod).access);
    for (names, expected) in [(["open", "closed", "open"], "open"), (["open", "", "open"], "closed open")] {
        let kinds = [("example.com/v1", "things")];
        let watch = Watch::begin(&context, &access, &kinds, &names.map(String::from), "").await.unwrap();
        let found: Vec<String> = watch.objects().into_iter().map(|(_, object)| object.namespace).collect();
        assert_eq!(found.join(" "), expected);
    }
}
