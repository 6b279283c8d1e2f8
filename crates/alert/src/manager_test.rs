//! Tests of [`Alerting`] with a mock receiver that returns fixed responses, in paused time.

#[path = "manager_test/incidents.rs"]
mod incidents;
#[path = "manager_test/legacy.rs"]
mod legacy;
#[path = "manager_test/mail.rs"]
mod mail;
#[path = "manager_test/world.rs"]
mod world;

use std::path::Path;
use std::time::Duration;

use model::seam::BoxFuture;
use tokio::sync::mpsc;

use super::*;
use crate::config::HttpConfigYaml;
use crate::deliver::TransportFailure;
use crate::notify::{Request, ServiceResponse};
use crate::state::RecordChange;
use crate::state_store::WriteError;

/// A store whose writes always fail for lack of a quorum.
struct NoQuorumStore;

impl AlertStateStore for NoQuorumStore {
    fn acquire_lease(&self) -> BoxFuture<'_, Vec<(Vec<u8>, Vec<u8>)>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    fn write_alert_state_changes(
        &self,
        _changes: Vec<RecordChange>,
    ) -> BoxFuture<'_, Result<(), WriteError>> {
        Box::pin(std::future::ready(Err(WriteError::Failed(
            "no quorum".into(),
        ))))
    }

    fn wait_for_lease_loss(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    fn release_lease(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// Returns the same response to every request after a delay, and sends the request bodies to a
/// channel.
struct MockTransport(mpsc::UnboundedSender<String>, ServiceResponse, Duration);

impl Transport for MockTransport {
    fn send_request<'a>(
        &'a self,
        _http: &'a HttpConfigYaml,
        request: &'a Request,
        _timeout: Duration,
    ) -> BoxFuture<'a, Result<ServiceResponse, TransportFailure>> {
        self.0.send(request.body.clone()).unwrap();
        Box::pin(async {
            tokio::time::sleep(self.2).await;
            Ok(self.1.clone())
        })
    }
}

/// A clock that follows the paused time of the tokio runtime.
struct RuntimeClock(tokio::time::Instant);

impl Clock for RuntimeClock {
    fn now_ms(&self) -> i64 {
        1_766_080_500_000 + self.monotonic_time().as_millis() as i64
    }

    fn monotonic_time(&self) -> Duration {
        self.0.elapsed()
    }
}

const UNWRITABLE: &str = "/dev/null/state.json";
const WEBHOOK: &str = "webhook_configs: [{url: 'http://a/hooks/T0KEN'}]";

fn json_response(status: u16, body: &str) -> ServiceResponse {
    ServiceResponse {
        status,
        content_type: "application/json".into(),
        body: body.into(),
        ..ServiceResponse::default()
    }
}

/// Starts alerting with one receiver, which returns `response` after `delay_secs`. Also returns the
/// channel of request bodies.
async fn start_with_receiver(
    store: impl AlertStateStore + 'static,
    receiver: &str,
    response: ServiceResponse,
    delay_secs: u64,
) -> (Alerting, mpsc::UnboundedReceiver<String>) {
    let route = "route: {receiver: a, group_wait: 0s, group_interval: 1m}";
    start_with_config(
        store,
        &format!("{route}\nreceivers: [{{name: a, {receiver}}}]"),
        response,
        delay_secs,
    )
    .await
}

/// Like [`start_with_receiver`], but takes the text of a whole configuration.
async fn start_with_config(
    store: impl AlertStateStore + 'static,
    text: &str,
    response: ServiceResponse,
    delay_secs: u64,
) -> (Alerting, mpsc::UnboundedReceiver<String>) {
    start_with_file(store, UNWRITABLE.as_ref(), text, response, delay_secs).await
}

async fn start_with_file(
    store: impl AlertStateStore + 'static,
    built_in_state_file: &Path,
    text: &str,
    response: ServiceResponse,
    delay_secs: u64,
) -> (Alerting, mpsc::UnboundedReceiver<String>) {
    let (sender, bodies) = mpsc::unbounded_channel();
    let dependencies = AlertingDependencies {
        transport: Arc::new(MockTransport(
            sender,
            response,
            Duration::from_secs(delay_secs),
        )),
        store: Arc::new(store),
        built_in_state_file: built_in_state_file.into(),
        clock: Arc::new(RuntimeClock(tokio::time::Instant::now())),
        external_url: "http://node".into(),
        region: Arc::new(None),
        #[cfg(feature = "seeded_bugs")]
        unlogged: false,
    };

    let alerting = Alerting::new(&dependencies, &mut Registry::default());
    alerting.apply_config(
        Config::parse(text, Path::new("")).unwrap(),
        NotificationTemplates::new([]).unwrap(),
    );
    alerting.wait_for_lease().await;
    (alerting, bodies)
}

fn test_alert() -> Alert {
    Alert {
        labels: Labels::from_pairs([("alertname", "A")]).unwrap(),
        annotations: Labels::empty(),
        starts_at: 0,
        ends_at: 0,
        updated_at: 0,
        timeout: false,
        generator_url: String::new(),
        expiry: crate::Expiry::Unknown,
        owner: None,
        evidence: None,
        is_from_rule: false,
    }
}

/// Fires one alert. Returns the number of requests sent within `seconds`, and the error of each
/// recorded delivery.
async fn fire_alert_and_collect_delivery_outcomes(
    receiver: &str,
    response: ServiceResponse,
    delay_secs: u64,
    seconds: u64,
) -> (usize, Vec<String>) {
    let (alerting, bodies) = start_with_receiver(
        FileStateStore::new(UNWRITABLE.into()),
        receiver,
        response,
        delay_secs,
    )
    .await;
    alerting.put_alerts(vec![test_alert()]).await.unwrap();
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let outcome = (
        bodies.len(),
        alerting
            .recent_deliveries()
            .await
            .iter()
            .map(|delivery| delivery.error.clone())
            .collect(),
    );
    alerting.shutdown().await;
    outcome
}

#[tokio::test(start_paused = true)]
async fn notifications_and_shutdown_work_although_state_store_writes_fail() {
    let (alerting, mut bodies) =
        start_with_receiver(NoQuorumStore, WEBHOOK, json_response(200, ""), 0).await;
    // Posting the alert fails, so its sender must retry, but the notification is sent anyway.
    assert!(alerting.put_alerts(vec![test_alert()]).await.is_err());
    bodies.recv().await.unwrap();
    tokio::time::timeout(Duration::from_secs(60), alerting.shutdown())
        .await
        .expect("shutdown completes");
}

/// A store whose writes hang while the value is `true`.
struct HangingStore(tokio::sync::watch::Receiver<bool>);

impl AlertStateStore for HangingStore {
    fn acquire_lease(&self) -> BoxFuture<'_, Vec<(Vec<u8>, Vec<u8>)>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    fn write_alert_state_changes(
        &self,
        _: Vec<RecordChange>,
    ) -> BoxFuture<'_, Result<(), WriteError>> {
        Box::pin(async {
            self.0.clone().wait_for(|hangs| !hangs).await.unwrap();
            Ok(())
        })
    }

    fn wait_for_lease_loss(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    fn release_lease(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_cannot_confirm_its_lease_pages_but_resolves_only_the_watchdog() {
    let (hangs, store) = tokio::sync::watch::channel(false);
    let route = "route: {receiver: a, group_by: [alertname], group_wait: 0s, group_interval: 1m}";
    let text = format!("{route}\nreceivers: [{{name: a, {WEBHOOK}}}]");
    let (alerting, mut bodies) =
        start_with_config(HangingStore(store), &text, json_response(200, ""), 0).await;
    let now = alerting.shared.clock.now_ms();
    let alert = |name, pod, minutes: i64| Alert {
        labels: Labels::from_pairs([("alertname", name), ("pod", pod)]).unwrap(),
        starts_at: now,
        ends_at: now + minutes * 60_000,
        ..test_alert()
    };
    let mut next_ten_minutes = async || {
        tokio::time::sleep(Duration::from_secs(600)).await;
        let mut notified = std::collections::BTreeSet::new();
        while let Ok(body) = bodies.try_recv() {
            let body: serde_json::Value = serde_json::from_str(&body).unwrap();
            for alert in body["alerts"].as_array().unwrap() {
                let [pod, status] =
                    [&alert["labels"]["pod"], &alert["status"]].map(|it| it.as_str().unwrap());
                notified.insert(format!("{pod} {status}"));
            }
        }
        Vec::from_iter(notified)
    };

    let alerts = vec![
        alert("Alone", "a", 12),
        alert("Shared", "b", 12),
        alert("Watchdog", "w", 12),
    ];
    alerting.put_alerts(alerts).await.unwrap();
    assert_eq!(
        next_ten_minutes().await,
        ["a firing", "b firing", "w firing"]
    );

    hangs.send_replace(true);
    alerting
        .put_alerts(vec![alert("Shared", "c", 600)])
        .await
        .unwrap_err();
    let notified = next_ten_minutes().await;
    let is_new = |it: &&String| *it != "b firing";
    assert_eq!(
        Vec::from_iter(notified.iter().filter(is_new)),
        ["c firing", "w resolved"]
    );

    hangs.send_replace(false);
    assert_eq!(
        next_ten_minutes().await,
        ["a resolved", "b resolved", "c firing"]
    );
}

#[tokio::test(start_paused = true)]
async fn a_restarted_node_resolves_its_built_in_alert_without_repeating_it() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("state.json");
    let text = format!("route: {{receiver: a}}\nreceivers: [{{name: a, {WEBHOOK}}}]");
    let start = || start_with_file(NoQuorumStore, &file, &text, json_response(200, ""), 0);

    let (alerting, mut bodies) = start().await;
    alerting.put_built_in_alert(test_alert()).await;
    assert!(
        bodies
            .recv()
            .await
            .unwrap()
            .contains(r#""status":"firing""#)
    );
    alerting.shutdown().await;

    let (alerting, mut bodies) = start().await;
    let [mut alert] = alerting.firing_built_in_alerts().await.try_into().unwrap();
    tokio::time::sleep(Duration::from_secs(60)).await;
    let now = alerting.shared.clock.now_ms();
    (alert.ends_at, alert.updated_at, alert.timeout) = (now, now, false);
    alerting.put_built_in_alert(alert).await;
    assert!(
        bodies
            .recv()
            .await
            .unwrap()
            .contains(r#""status":"resolved""#)
    );
}

#[tokio::test(start_paused = true)]
async fn built_in_alerts_need_no_storage_and_obey_silences() {
    let (alerting, mut bodies) =
        start_with_receiver(NoQuorumStore, WEBHOOK, json_response(200, ""), 0).await;
    let now = alerting.shared.clock.now_ms();
    let matchers = crate::parse_matchers("alertname=Muted").unwrap();
    let silence = Silence {
        matchers,
        starts_at: now,
        ends_at: i64::MAX / 2,
        ..crate::state::tests::maintenance_silence()
    };
    assert!(
        alerting.set_silence(silence).await.is_err(),
        "the silence is in memory but not persisted"
    );

    alerting.put_built_in_alert(test_alert()).await;
    assert!(
        bodies
            .recv()
            .await
            .unwrap()
            .contains(r#""status":"firing""#)
    );

    alerting
        .put_built_in_alert(Alert {
            labels: Labels::empty().with_label("alertname", "Muted"),
            ..test_alert()
        })
        .await;
    tokio::time::sleep(Duration::from_secs(200)).await;
    assert_eq!(
        (
            bodies.len(),
            alerting
                .snapshot_firing_alerts()
                .await
                .list_alerts(|_| true)
                .len()
        ),
        (0, 2)
    );
}

#[tokio::test(start_paused = true)]
async fn notification_attempt_may_last_the_whole_group_interval() {
    assert_eq!(
        fire_alert_and_collect_delivery_outcomes(WEBHOOK, json_response(200, ""), 55, 200).await,
        (1, vec![String::new()])
    );
}

#[tokio::test(start_paused = true)]
async fn retry_after_header_only_lengthens_the_notification_backoff() {
    for (header, count) in [("", 6), ("0", 6), ("-1", 6), ("4", 3)] {
        let busy = ServiceResponse {
            retry_after: header.into(),
            ..json_response(503, "")
        };
        assert_eq!(
            fire_alert_and_collect_delivery_outcomes(WEBHOOK, busy, 0, 10)
                .await
                .0,
            count,
            "{header:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn notification_with_http_200_is_not_retried_whatever_the_response_body() {
    let long_body = format!(
        r#"{{"ok":true,"success":true,"text":"{}"}}"#,
        r"\u0436\ud83d\ude00".repeat(20_000)
    );
    for receiver in [
        WEBHOOK,
        "slack_configs: [{api_url: 'http://a'}]",
        "rocketchat_configs: [{api_url: 'http://a', token: t, token_id: u}]",
        "telegram_configs: [{api_url: 'http://a', bot_token: t, chat_id: 1}]",
    ] {
        for body in [
            "",
            "ok\n",
            "<html>",
            r#"{"result":"success"}"#,
            r#"{"ok":1}"#,
            &long_body[..999],
        ] {
            assert_eq!(
                fire_alert_and_collect_delivery_outcomes(
                    receiver,
                    json_response(200, body),
                    0,
                    200
                )
                .await
                .0,
                1,
                "{receiver} {body}"
            );
        }
        assert_eq!(
            fire_alert_and_collect_delivery_outcomes(
                receiver,
                json_response(200, &long_body),
                0,
                200
            )
            .await,
            (1, vec![String::new()]),
            "{receiver}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn secrets_in_receiver_error_responses_are_redacted() {
    let page = r#"{"message":"no %2FT0KEN","description":"no /T0KEN?"}"#;
    for (receiver, credentials) in [
        (WEBHOOK, ""),
        ("webhook_configs: [{url: 'http://a'}]", "Bearer T0KEN"),
        ("slack_configs: [{api_url: 'http://u:T0KEN@a'}]", ""),
        ("slack_configs: [{app_token: T0KEN}]", ""),
        (
            "discord_configs: [{webhook_url: 'http://a/?key=T0KEN'}]",
            "",
        ),
        ("pagerduty_configs: [{routing_key: T0KEN}]", ""),
        ("pushover_configs: [{user_key: u, token: T0KEN}]", ""),
        ("telegram_configs: [{bot_token: T0KEN, chat_id: 1}]", ""),
        ("opsgenie_configs: [{api_key: T0KEN}]", ""),
    ] {
        let response = ServiceResponse {
            credentials: vec![http_client::Secret::new(credentials)],
            ..json_response(400, page)
        };
        let errors = fire_alert_and_collect_delivery_outcomes(receiver, response, 0, 5)
            .await
            .1
            .concat();
        assert!(
            errors.contains("no /<secret>") && !errors.contains("T0KEN"),
            "{receiver}: {errors}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn repeat_interval_counts_from_notification_delivery() {
    let route = "route: {receiver: a, group_wait: 0s, group_interval: 10s, repeat_interval: 19s}";
    let text = format!("{route}\nreceivers: [{{name: a, {WEBHOOK}}}]");
    let (alerting, bodies) = start_with_config(
        FileStateStore::new(UNWRITABLE.into()),
        &text,
        json_response(200, ""),
        5,
    )
    .await;
    alerting.put_alerts(vec![test_alert()]).await.unwrap();
    for (seconds, expected) in [(27, 1), (10, 2)] {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        assert_eq!(bodies.len(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn route_labels_are_rendered_and_failing_ones_omitted() {
    let text = format!(
        r#"
route:
  receiver: z
  group_wait: 0s
  labels:
    name: '{{{{ .CommonLabels.alertname }}}}'
    invalid: '{{{{ nope }}}}'
    cycle: 'x{{{{ routeLabels "cycle" }}}}'
  routes: [{{receiver: z, continue: true}}, {{receiver: a}}]
receivers: [{{name: z, {WEBHOOK}}}, {{name: a}}]"#
    );

    let (alerting, mut bodies) = start_with_config(
        FileStateStore::new(UNWRITABLE.into()),
        &text,
        json_response(200, ""),
        0,
    )
    .await;
    let annotations =
        crate::build_annotations(&BTreeMap::from([("empty".into(), String::new())])).unwrap();
    alerting
        .put_alerts(vec![Alert {
            annotations,
            ..test_alert()
        }])
        .await
        .unwrap();

    let body = bodies.recv().await.unwrap();
    assert!(
        body.contains(r#""commonAnnotations":{"empty":""},"routeLabels":{"name":"A"}"#),
        "{body}"
    );

    let snapshot = alerting.snapshot_firing_alerts().await;
    let groups = snapshot.list_groups(|_| true, |_| true);
    assert_eq!(
        groups[0].route_labels,
        BTreeMap::from([("name".into(), "A".into())])
    );
    assert_eq!(groups[0].alerts[0].receivers, ["a", "z"]);
    assert_eq!(
        snapshot.list_groups(|_| true, |name| name == "z")[0].alerts[0].receivers,
        ["z"]
    );

    let stored = &groups[0].alerts[0].alert;
    assert_eq!(
        &serde_json::from_str::<Alert>(&serde_json::to_string(stored).unwrap()).unwrap(),
        stored
    );
}
