//! Tests that an alert belongs to the tenant that raised it, whatever its labels, and that no
//! client changes the alert of a rule.

use std::time::Duration;

use model::TenantId;
use model::seam::BoxFuture;

use super::*;
use crate::{
    HttpConfigYaml, NotificationTemplates, Request, ServiceResponse, TenantConfig, Tenants,
    Transport, TransportFailure,
};

const OPERATOR: Option<&str> = Some(TenantId::ANONYMOUS);
const SHOP: Option<&str> = Some("shop");
const LABELS: &str = "alertname=A tenant=shop";

struct NoTransport;

impl Transport for NoTransport {
    fn send_request<'a>(
        &'a self,
        _: &'a HttpConfigYaml,
        _: &'a Request,
        _: Duration,
    ) -> BoxFuture<'a, Result<ServiceResponse, TransportFailure>> {
        unreachable!("the state sends nothing")
    }
}

fn config_with_receiver(receiver: &str) -> Config {
    let text = format!(
        "route: {{receiver: none, group_by: ['...'], group_wait: 0s, group_interval: 1m, repeat_interval: 1d,
           routes: [{{matchers: [tenant=shop], receiver: {receiver}}}]}}
receivers: [{{name: none}}, {{name: {receiver}, webhook_configs: [{{url: 'http://w/'}}]}}]
inhibit_rules: [{{source_matchers: [alertname=Outage], target_matchers: [alertname=A]}}]"
    );
    Config::parse(&text, Path::new("")).unwrap()
}

/// Returns a harness with multi-tenancy. The tenant `shop` has its own configuration if
/// `has_config`.
fn multi_tenant_harness(has_config: bool) -> Harness {
    let shop = TenantId::new("shop").unwrap();
    let parsed = (
        config_with_receiver("shop"),
        NotificationTemplates::default(),
    );
    let shop_config = TenantConfig::new(
        &shop,
        parsed,
        Arc::new(NoTransport),
        http_client::Firewall::default(),
    );
    let configs = has_config
        .then(|| (shop, Arc::new(shop_config)))
        .into_iter()
        .collect();
    let tenants = Tenants {
        is_enabled: true,
        configs,
        ..Tenants::default()
    };
    Harness {
        config: Config {
            tenants,
            ..config_with_receiver("operator")
        },
        ..new_notification_test_harness()
    }
}

fn alert_owned_by_tenant(text: &str, owner: Option<&str>, minute: i64, end_minute: i64) -> Alert {
    Alert {
        owner: owner.map(str::to_owned),
        updated_at: START + minute * MINUTE,
        ..alert_with_labels(text, 0, end_minute)
    }
}

impl Harness {
    /// Inserts an alert, flushes at `minute` and marks the notifications as delivered. Returns
    /// their descriptions.
    fn insert_alert_and_flush(
        &mut self,
        text: &str,
        owner: Option<&str>,
        minute: i64,
        end_minute: i64,
    ) -> Vec<String> {
        self.state.insert_alerts(
            &self.config,
            vec![alert_owned_by_tenant(text, owner, minute, end_minute)],
            START + minute * MINUTE,
        );
        let sent = self.flush_at_minute(minute);
        self.finish_all_notifications(true);
        sent
    }

    /// Simulates a failover: restores the state from the persisted records, as the next lease
    /// holder does.
    fn simulate_failover(&mut self, records: &mut BTreeMap<Vec<u8>, Option<Vec<u8>>>, minute: i64) {
        records.extend(self.state.take_changed_records());
        let kept = records
            .iter()
            .filter_map(|(key, value)| Some((key.clone(), value.clone()?)));
        self.state = State::from_records(kept).0;
        self.state
            .resume_alerting_after_lease_takeover(&self.config, START + minute * MINUTE);
    }
}

#[test]
fn alerts_of_two_tenants_with_equal_labels_stay_separate() {
    for [(first, to_first), (second, to_second)] in [
        [(OPERATOR, "operator"), (SHOP, "shop")],
        [(SHOP, "shop"), (OPERATOR, "operator")],
    ] {
        let mut harness = multi_tenant_harness(true);
        assert_eq!(
            harness.insert_alert_and_flush(LABELS, first, 1, 999),
            [format!("{to_first} 1+0 first notification")]
        );
        assert_eq!(
            harness.insert_alert_and_flush(LABELS, second, 2, 999),
            [format!("{to_second} 1+0 first notification")]
        );

        let forged = format!("{LABELS} isobar_owner={}", second.unwrap());
        assert!(
            harness
                .insert_alert_and_flush(&forged, first, 3, 3)
                .is_empty(),
            "a forged label does not resolve the alert of the other owner"
        );
        assert_eq!(
            harness.insert_alert_and_flush(LABELS, first, 4, 4),
            [format!("{to_first} 0+1 all alerts resolved")]
        );

        harness
            .state
            .remove_expired_alerting_records(START + 99 * MINUTE);
        assert!(
            harness
                .insert_alert_and_flush(LABELS, second, 100, 999)
                .is_empty(),
            "the second alert keeps its identity"
        );
        assert_eq!(
            harness.insert_alert_and_flush(LABELS, second, 102, 102),
            [format!("{to_second} 0+1 all alerts resolved")]
        );
    }
}

#[test]
fn silences_and_inhibition_apply_only_to_the_owning_tenant() {
    let mut harness = multi_tenant_harness(true);
    for tenant in ["shop", TenantId::ANONYMOUS] {
        let mut silence = Silence {
            matchers: parse_matchers("alertname=A").unwrap(),
            ..maintenance_silence()
        };
        (silence.starts_at, silence.ends_at) = (START, START + 99 * MINUTE);
        silence
            .confine_to_tenant(&TenantId::new(tenant).unwrap())
            .unwrap();
        harness
            .state
            .create_or_update_silence(silence, tenant, START)
            .unwrap();
    }

    harness.insert_alert_and_flush("alertname=Outage tenant=shop", OPERATOR, 1, 999);
    // A tenant's alert may have a different `tenant` label or none, because of alert relabelling.
    for (text, owner) in [
        (LABELS, OPERATOR),
        (LABELS, SHOP),
        ("alertname=A", SHOP),
        ("alertname=A tenant=bank", SHOP),
    ] {
        let suppression = harness.state.suppression_for_alert(
            &harness.config,
            &alert_owned_by_tenant(text, owner, 1, 999),
            START + MINUTE,
        );
        assert_eq!(suppression.silenced_by, [owner.unwrap()], "{text}");
        assert_eq!(
            suppression.inhibited_by.len(),
            usize::from(owner == OPERATOR),
            "{text}"
        );
    }
}

#[test]
fn an_alert_that_gains_an_owner_notifies_the_operator_only_once() {
    for has_config in [false, true] {
        let mut harness = multi_tenant_harness(has_config);
        let mut records = BTreeMap::new();
        let mut sent = harness.insert_alert_and_flush(LABELS, None, 1, 999);
        harness.simulate_failover(&mut records, 2);
        sent.extend(harness.insert_alert_and_flush(LABELS, OPERATOR, 2, 999));
        // An update without an owner arrives in between.
        sent.extend(harness.insert_alert_and_flush(LABELS, None, 4, 999));
        harness.simulate_failover(&mut records, 6);
        sent.extend(harness.insert_alert_and_flush(LABELS, OPERATOR, 6, 999));
        sent.extend(harness.insert_alert_and_flush(LABELS, OPERATOR, 8, 8));

        let mut expected = vec![
            "shop 1+0 first notification",
            "operator 1+0 first notification",
            "shop 0+1 all alerts resolved",
            "operator 0+1 all alerts resolved",
        ];
        expected.retain(|it| has_config || it.starts_with("operator"));
        assert_eq!(sent, expected);
    }
}

/// Returns an update of a rule's alert, as the ruler sends it.
fn rule_alert(text: &str, minute: i64, end_minute: i64) -> Alert {
    Alert {
        is_from_rule: true,
        expiry: match end_minute > minute {
            true => Expiry::Held,
            false => Expiry::Unknown,
        },
        ..alert_owned_by_tenant(text, OPERATOR, minute, end_minute)
    }
}

impl Harness {
    /// Inserts `alert` at `minute`. Returns whether it was ignored, and the stored alert.
    fn insert_and_read(&mut self, alert: Alert, minute: i64) -> (bool, Alert) {
        let (fingerprint, now) = (alert.fingerprint(), START + minute * MINUTE);
        let overflow = self.state.insert_alerts(&self.config, vec![alert], now);
        let stored = self.state.alerts[&fingerprint].clone();
        (!overflow.ignored.is_empty(), stored)
    }
}

#[test]
fn posted_alerts_neither_change_nor_end_that_of_a_rule_even_after_a_failover() {
    // A record without `is_from_rule` only says that the alert is held.
    for (text, is_from_rule) in [
        ("alertname=A", true),
        ("alertname=A", false),
        ("alertname=Watchdog", true),
    ] {
        let mut harness = multi_tenant_harness(false);
        let raised = Alert {
            is_from_rule,
            ..rule_alert(text, 1, 9)
        };
        let (_, stored) = harness.insert_and_read(raised, 1);
        for minute in [2, 3] {
            for end_minute in [minute, 999] {
                let posted = alert_owned_by_tenant(text, OPERATOR, minute, end_minute);
                let outcome = harness.insert_and_read(posted, minute);
                assert_eq!(outcome, (true, stored.clone()), "{text} at {minute}");
            }
            if minute == 2 {
                harness.simulate_failover(&mut BTreeMap::new(), minute);
            }
        }

        let (_, ended) = harness.insert_and_read(rule_alert(text, 4, 4), 4);
        assert!(ended.is_resolved(START + 4 * MINUTE));
        let posted = alert_owned_by_tenant(text, OPERATOR, 5, 5);
        assert_eq!(harness.insert_and_read(posted, 5), (true, ended));
    }
}

#[test]
fn a_posted_alert_fires_before_and_after_that_of_a_rule() {
    let mut harness = multi_tenant_harness(false);
    let posted = |minute, end| alert_owned_by_tenant("alertname=A", OPERATOR, minute, end);
    let mut end_after = |alert, minute| {
        let (_, stored) = harness.insert_and_read(alert, minute);
        (stored.ends_at - START) / MINUTE
    };
    assert_eq!(end_after(posted(2, 999), 2), 999);
    // The rule was evaluated before the posted alert arrived.
    assert_eq!(end_after(rule_alert("alertname=A", 1, 5), 2), 5);
    assert_eq!(end_after(rule_alert("alertname=A", 3, 3), 3), 3);
    assert_eq!(end_after(posted(4, 8), 4), 8);
    assert_eq!(end_after(posted(5, 5), 5), 5);
}

#[test]
fn posted_alerts_do_not_take_the_room_of_rules() {
    let mut harness = multi_tenant_harness(false);
    let mut limits = model::LimitTable::default();
    limits.defaults.max_alerts = Some(2);
    harness.config.tenants.limits = Arc::new(limits);

    let posted =
        ["A", "B", "C"].map(|it| alert_owned_by_tenant(&format!("alertname={it}"), OPERATOR, 1, 9));
    let of_rules = ["D", "E", "F"].map(|it| rule_alert(&format!("alertname={it}"), 1, 9));
    let alerts = [posted, of_rules].concat();
    let overflow = (harness.state).insert_alerts(&harness.config, alerts, START + MINUTE);
    let dropped = overflow.over_limit.iter().map(|it| it.get("alertname"));
    assert_eq!(Vec::from_iter(dropped), [Some("C"), Some("F")]);
}
