//! Reads Sloth's `prometheus/v1` documents and `PrometheusServiceLevel` objects, which differ in the spelling of keys.

use std::collections::{BTreeMap, BTreeSet};

use golang::Decoder;
use golang::yaml::{self, Kind, Node, Version};
use promql::ParseOptions;

use super::alerts::NO_DATA_ALERT;
use super::indicator::{Indicator, parse_query};
use super::rules::{GROUP_TIMEOUT, NO_DATA_WINDOW};
use super::{AlertSettings, MINUTE, NoDataAlert, Slo, SloPeriod, Texts};
use crate::Text;

/// The default `for` of the no-data alert, ms. It outlasts the first scrapes after an outage of the cluster itself.
const NO_DATA_HOLD: i64 = 2 * MINUTE;

/// Keys of the object, and their names in files.
const CAMEL_CASE: [(&str, &str); 8] = [
    ("errorQuery", "error_query"),
    ("totalQuery", "total_query"),
    ("errorRatioQuery", "error_ratio_query"),
    ("pageAlert", "page_alert"),
    ("ticketAlert", "ticket_alert"),
    ("noDataAlert", "no_data_alert"),
    ("groupTimeout", "group_timeout"),
    ("sloPlugins", "slo_plugins"),
];

/// The SLOs of all documents in `text`. Fails with every problem and its position.
pub fn parse_slos(
    text: &str,
    default_period: SloPeriod,
    options: &ParseOptions,
) -> Result<Vec<Slo>, Vec<String>> {
    let mut reader = Reader { decoder: Decoder::new(false), default_period, options, ids: BTreeSet::new() };
    let (mut slos, mut lines_before) = (Vec::new(), 0);
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    for document in lines.chunk_by(|_, next| !next.starts_with("---")) {
        let mut root = yaml::parse_as(&document.concat(), Version::V3).map_err(|mut error| {
            error.line += lines_before;
            vec![error.to_string()]
        })?;
        shift(&mut root, lines_before);
        slos.extend(reader.document(&root));
        lines_before += document.len() as u64;
    }
    let errors = reader.decoder.finish();
    if errors.is_empty() { Ok(slos) } else { Err(errors) }
}

/// Turns the lines of a document into those of its file.
fn shift(node: &mut Node, lines: u64) {
    node.line += lines;
    match &mut node.kind {
        Kind::List(items) => items.iter_mut().for_each(|item| shift(item, lines)),
        Kind::Map(pairs) => {
            pairs.iter_mut().flat_map(|(key, value)| [key, value]).for_each(|item| shift(item, lines))
        }
        _ => {}
    }
}

/// The values of a mapping. An absent one is a null at the position of the mapping.
struct Fields<'n> {
    values: BTreeMap<&'n str, &'n Node>,
    absent: Node,
}

impl std::ops::Index<&str> for Fields<'_> {
    type Output = Node;

    fn index(&self, key: &str) -> &Node {
        self.values.get(key).copied().unwrap_or(&self.absent)
    }
}

struct Reader<'o> {
    decoder: Decoder,
    default_period: SloPeriod,
    options: &'o ParseOptions,
    ids: BTreeSet<String>,
}

impl Reader<'_> {
    fn fields<'n>(&mut self, node: &'n Node, what: &str, known: &[&str]) -> Fields<'n> {
        let mut values = BTreeMap::new();
        for (key, value) in self.decoder.pairs(node, what) {
            let written = key.text().unwrap_or_default();
            match CAMEL_CASE.iter().find(|(camel, _)| *camel == written).map_or(written, |(_, name)| name) {
                "plugin" | "plugins" | "slo_plugins" => self.decoder.error(key, "Sloth's plugins are not supported; generate these rules with Sloth and list them in rule_files"),
                name if known.contains(&name) => drop(values.insert(name, value)),
                _ => self.decoder.error(key, format!("unknown field {written:?} in {what}; expected {}", known.join(", "))),
            }
        }
        Fields { values, absent: Node { kind: Kind::Null, line: node.line, column: node.column } }
    }

    fn document(&mut self, root: &Node) -> Vec<Slo> {
        let has = |key, value| root.get(key).and_then(Node::text) == Some(value);
        let spec = match root.get("spec") {
            Some(spec) if has("kind", "PrometheusServiceLevel") => spec,
            _ if has("version", "prometheus/v1") => root,
            _ if root.kind == Kind::Null => return Vec::new(),
            _ => {
                self.decoder.error(root, "expected `version: prometheus/v1` or a PrometheusServiceLevel");
                return Vec::new();
            }
        };
        let spec = self.fields(spec, "the document", &["version", "service", "labels", "slos"]);
        let (service, labels) = (self.name(&spec, "service"), self.labels(&spec["labels"]));
        let slos = self.decoder.items(&spec["slos"], "a list of SLOs");
        if slos.is_empty() {
            self.decoder.error(&spec["slos"], "at least one SLO is required");
        }
        slos.iter().filter_map(|slo| self.slo(slo, &service, labels.clone())).collect()
    }

    fn slo(&mut self, node: &Node, service: &str, mut labels: Texts) -> Option<Slo> {
        let slo = self.fields(
            node,
            "an SLO",
            &["name", "objective", "period", "description", "labels", "sli", "alerting"],
        );
        let name = self.name(&slo, "name");
        let objective = slo["objective"].float().filter(|percent| *percent > 0.0 && *percent < 100.0);
        if objective.is_none() {
            self.decoder
                .error(&slo["objective"], "objective must be an unquoted percentage above 0 and below 100");
        }
        labels.extend(self.labels(&slo["labels"]));
        let indicator = self.indicator(&slo["sli"]);
        let alerting = self.fields(
            &slo["alerting"],
            "alerting",
            &["name", "labels", "annotations", "page_alert", "ticket_alert", "no_data_alert"],
        );
        let alerts = ["page_alert", "ticket_alert"].map(|key| self.alert(&alerting, key));
        let no_data = self.no_data_alert(&alerting["no_data_alert"], alerts.iter().any(Option::is_some));
        let slo = Slo {
            service: service.to_owned(),
            name,
            description: self.decoder.text(&slo["description"]).trim().to_owned(),
            period: self.period(&slo["period"]),
            objective: objective?,
            labels,
            indicator: indicator?,
            alerts,
            no_data,
        };
        if !self.ids.insert(slo.id()) {
            self.decoder.error(node, format!("the SLO {} is defined twice", slo.id()));
        }
        Some(slo)
    }

    fn name(&mut self, fields: &Fields<'_>, key: &str) -> String {
        let name = self.decoder.text(&fields[key]);
        if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c)) {
            self.decoder.error(
                &fields[key],
                format!("{key} is required, and may contain only ASCII letters, digits, '.', '_' and '-'"),
            );
        }
        name
    }

    fn period(&mut self, node: &Node) -> SloPeriod {
        if node.kind == Kind::Null {
            return self.default_period;
        }
        SloPeriod::from_ms(self.decoder.duration(node)).unwrap_or_else(|error| {
            self.decoder.error(node, error);
            self.default_period
        })
    }

    fn labels(&mut self, node: &Node) -> Texts {
        let labels = self.decoder.texts(node);
        for name in labels.keys().filter(|name| name.is_empty() || name.starts_with("__")) {
            self.decoder.error(node, format!("invalid label name {name:?}"));
        }
        labels
    }

    fn indicator(&mut self, node: &Node) -> Option<Indicator<String>> {
        let sli = self.fields(node, "sli", &["events", "raw"]);
        match ["events", "raw"].map(|key| sli[key].kind != Kind::Null) {
            [true, false] => {
                let events = self.fields(&sli["events"], "events", &["error_query", "total_query"]);
                let [errors, total] = ["error_query", "total_query"].map(|key| self.query(&events, key));
                if errors == total {
                    self.decoder.error(&sli["events"], "error_query and total_query must differ");
                }
                Some(Indicator::Events { errors, total })
            }
            [false, true] => {
                let raw = self.fields(&sli["raw"], "raw", &["error_ratio_query"]);
                Some(Indicator::Ratio(self.query(&raw, "error_ratio_query")))
            }
            _ => {
                self.decoder.error(node, "sli requires either events or raw");
                None
            }
        }
    }

    fn query(&mut self, fields: &Fields<'_>, key: &str) -> String {
        let template = self.decoder.text(&fields[key]);
        if let Err(error) = parse_query(&template, "5m", self.options) {
            self.decoder.error(&fields[key], format!("{key}: {error}"));
        }
        template
    }

    fn alert(&mut self, alerting: &Fields<'_>, key: &str) -> Option<AlertSettings> {
        let own = self.fields(&alerting[key], key, &["disable", "labels", "annotations"]);
        if self.decoder.bool(&own["disable"]) {
            return None;
        }
        let name = self.decoder.text(&alerting["name"]);
        if name.is_empty() {
            self.decoder
                .error(&alerting["name"], format!("alerting requires a name unless {key} is disabled"));
        }
        Some(self.alert_settings(name, &[alerting, &own]))
    }

    /// An SLO whose other alerts are disabled gets this one only by naming it.
    fn no_data_alert(&mut self, node: &Node, has_other_alerts: bool) -> Option<NoDataAlert> {
        let known = ["disable", "window", "for", "group_timeout", "labels", "annotations"];
        let own = self.fields(node, "no_data_alert", &known);
        if self.decoder.bool(&own["disable"]) || (node.kind == Kind::Null && !has_other_alerts) {
            return None;
        }

        let mut duration = |key: &str, default: i64| {
            if own[key].kind == Kind::Null { default } else { self.decoder.duration(&own[key]) }
        };
        let window = duration("window", NO_DATA_WINDOW);
        let hold = duration("for", NO_DATA_HOLD);
        let group_timeout = duration("group_timeout", GROUP_TIMEOUT);
        if window <= 0 {
            self.decoder.error(&own["window"], "window must be a positive duration");
        }
        let settings = self.alert_settings(NO_DATA_ALERT.to_owned(), &[&own]);
        Some(NoDataAlert { settings, window, hold, group_timeout })
    }

    /// The labels and annotations of later `levels` override those of earlier ones.
    fn alert_settings(&mut self, name: String, levels: &[&Fields<'_>]) -> AlertSettings {
        let [labels, annotations] = ["labels", "annotations"].map(|kind| {
            let mut all = Texts::new();
            for node in levels.iter().map(|level| &level[kind]) {
                let texts = if kind == "labels" { self.labels(node) } else { self.decoder.texts(node) };
                for error in texts.values().filter_map(|text| Text::new(&name, text).err()) {
                    self.decoder.error(node, error);
                }
                all.extend(texts);
            }
            all
        });
        AlertSettings { name, labels, annotations }
    }
}
