//! An alert belongs to the tenant that raised it, whatever its labels.

use std::time::Duration;

use model::TenantId;
use model::seam::BoxFuture;

use super::*;
use crate::{
    HttpConfigYaml, NotificationTemplates, Request, ServiceResponse, TenantConfig, Tenants, Transport,
    TransportFailure,
};

const OPERATOR: Option<&str> = Some(TenantId::ANONYMOUS);
const SHOP: Option<&str> = Some("shop");
const LABELS: &str = "alertname=A tenant=shop";

struct NoTransport;

impl Transport for NoTransport {
    fn send<'a>(
        &'a self,
        _: &'a HttpConfigYaml,
        _: &'a Request,
        _: Duration,
    ) -> BoxFuture<'a, Result<ServiceResponse, TransportFailure>> {
        unreachable!("the state sends nothing")
    }
}

fn config(receiver: &str) -> Config {
    let text = format!(
        "route: {{receiver: none, group_by: ['...'], group_wait: 0s, group_interval: 1m, repeat_interval: 1d,
           routes: [{{matchers: [tenant=shop], receiver: {receiver}}}]}}
receivers: [{{name: none}}, {{name: {receiver}, webhook_configs: [{{url: 'http://w/'}}]}}]
inhibit_rules: [{{source_matchers: [alertname=Outage], target_matchers: [alertname=A]}}]"
    );
    Config::parse(&text, Path::new("")).unwrap()
}

/// With multi-tenancy. The tenant `shop` has its own configuration if `has_config`.
fn tenants_bench(has_config: bool) -> Bench {
    let shop = TenantId::new("shop").unwrap();
    let parsed = (config("shop"), NotificationTemplates::default());
    let own = TenantConfig::new(&shop, parsed, Arc::new(NoTransport), http_client::Firewall::default());
    let configs = has_config.then(|| (shop, Arc::new(own))).into_iter().collect();
    let tenants = Tenants { is_enabled: true, configs, ..Tenants::default() };
    Bench { config: Config { tenants, ..config("operator") }, ..bench() }
}

fn owned(text: &str, owner: Option<&str>, minute: i64, ends: i64) -> Alert {
    Alert { owner: owner.map(str::to_owned), updated_at: START + minute * MINUTE, ..alert(text, 0, ends) }
}

impl Bench {
    /// Takes an alert and returns the notifications of that minute, which are delivered.
    fn send(&mut self, text: &str, owner: Option<&str>, minute: i64, ends: i64) -> Vec<String> {
        self.state.take(&self.config, vec![owned(text, owner, minute, ends)], START + minute * MINUTE);
        let sent = self.flush(minute);
        self.outcome(true);
        sent
    }

    /// Continues from the records, as the next lease holder does.
    fn fail_over(&mut self, records: &mut BTreeMap<Vec<u8>, Option<Vec<u8>>>, minute: i64) {
        records.extend(self.state.changes());
        let kept = records.iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?)));
        self.state = State::remembered(kept).0;
        self.state.take_over(&self.config, START + minute * MINUTE);
    }
}

#[test]
fn equal_labels_of_two_owners_are_two_alerts_in_either_order() {
    for [(first, to_first), (second, to_second)] in
        [[(OPERATOR, "operator"), (SHOP, "shop")], [(SHOP, "shop"), (OPERATOR, "operator")]]
    {
        let mut bench = tenants_bench(true);
        assert_eq!(bench.send(LABELS, first, 1, 999), [format!("{to_first} 1+0 first notification")]);
        assert_eq!(bench.send(LABELS, second, 2, 999), [format!("{to_second} 1+0 first notification")]);
        let forged = format!("{LABELS} isobar_owner={}", second.unwrap());
        assert!(bench.send(&forged, first, 3, 3).is_empty(), "it resolves nothing of the other");
        assert_eq!(bench.send(LABELS, first, 4, 4), [format!("{to_first} 0+1 all alerts resolved")]);
        bench.state.clean(START + 99 * MINUTE);
        assert!(bench.send(LABELS, second, 100, 999).is_empty(), "it is still the same alert");
        assert_eq!(bench.send(LABELS, second, 102, 102), [format!("{to_second} 0+1 all alerts resolved")]);
    }
}

#[test]
fn silences_and_inhibition_follow_the_owner() {
    let mut bench = tenants_bench(true);
    for tenant in ["shop", TenantId::ANONYMOUS] {
        let mut silence = Silence { matchers: parse_matchers("alertname=A").unwrap(), ..maintenance() };
        (silence.starts_at, silence.ends_at) = (START, START + 99 * MINUTE);
        silence.confine_to(&TenantId::new(tenant).unwrap()).unwrap();
        bench.state.set_silence(silence, tenant, START).unwrap();
    }
    bench.send("alertname=Outage tenant=shop", OPERATOR, 1, 999);
    // Alert relabelling may have changed the label of a tenant's alert.
    for (text, owner) in
        [(LABELS, OPERATOR), (LABELS, SHOP), ("alertname=A", SHOP), ("alertname=A tenant=bank", SHOP)]
    {
        let by = bench.state.suppressed(&bench.config, &owned(text, owner, 1, 999), START + MINUTE);
        assert_eq!(by.silenced_by, [owner.unwrap()], "{text}");
        assert_eq!(by.inhibited_by.len(), usize::from(owner == OPERATOR), "{text}");
    }
}

#[test]
fn an_upgrade_pages_the_operator_once() {
    for has_config in [false, true] {
        let (mut bench, mut records) = (tenants_bench(has_config), BTreeMap::new());
        let mut sent = bench.send(LABELS, None, 1, 999);
        bench.fail_over(&mut records, 2);
        sent.extend(bench.send(LABELS, OPERATOR, 2, 999));
        // The rule moves to a node of the earlier version.
        sent.extend(bench.send(LABELS, None, 4, 999));
        bench.fail_over(&mut records, 6);
        sent.extend(bench.send(LABELS, OPERATOR, 6, 999));
        sent.extend(bench.send(LABELS, OPERATOR, 8, 8));
        let expected = [
            "shop 1+0 first notification",
            "operator 1+0 first notification",
            "operator 0+1 all alerts resolved",
        ];
        assert_eq!(sent, expected[usize::from(!has_config)..]);
    }
}
