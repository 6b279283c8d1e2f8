//! Parses alertmanager.yml as Alertmanager does: strictly, and with its error messages.

mod email;
mod mask;
mod other_receivers;
mod payload;
mod receiver;
mod receiver_extensions;
mod references;
mod services;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use golang::yaml::{Kind, Node};
use model::Matcher;

pub(crate) use email::Smarthost;
pub(crate) use mask::MASK;
pub(crate) use receiver::{
    Discord, Email, EmailThreading, IncidentIo, Jira, LegacyTeams, Mattermost,
    MattermostAttachment, Opsgenie, PagerDuty, Pushover, RocketChat, Slack, Sns, Teams, Telegram,
    TemplateFields, VictorOps, Webex, Webhook, Wechat,
};
pub use receiver::{HttpConfigYaml, Integration, Receiver, Service};
pub use receiver_extensions::Extras;
pub(crate) use receiver_extensions::FALLBACK_TIMEOUT_MS;
use references::References;

use crate::interval::Interval;
use crate::matcher::{parse_matchers, sort_matchers};
use crate::route::{GroupTimers, Route};
use crate::yaml_reader::{MappingReader, Reader};

/// A parsed Alertmanager configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The time in milliseconds after which an alert that was not resent counts as resolved.
    pub resolve_timeout: i64,
    /// The root of the routing tree.
    pub route: Route,
    /// The rules by which alerts inhibit other alerts.
    pub inhibit_rules: Vec<InhibitRule>,
    /// The receivers, by name.
    pub receivers: BTreeMap<String, Receiver>,
    /// The names of the receivers, in the order of the file.
    pub receiver_names: Vec<String>,
    /// The paths of template files; the last component may contain `*`.
    pub templates: Vec<String>,
    /// Time intervals by name.
    pub intervals: BTreeMap<String, Vec<Interval>>,
    /// The settings in alertmanager.yml that are accepted but have no effect yet.
    pub inactive_settings: Vec<String>,
    /// Problems that do not stop the file from loading, with line and column.
    pub warnings: Vec<String>,
    /// The templates and files that notifications need.
    pub references: References,
    /// The configuration as YAML, with secrets masked.
    pub masked_yaml: String,
    /// The receiver settings that Isobar's own configuration adds to alertmanager.yml, such as
    /// fallback receivers.
    pub extras: Extras,
    /// The multi-tenancy settings: the per-tenant limits, and the tenants' own Alertmanager
    /// configurations.
    pub(crate) tenants: crate::Tenants,
}

/// Inhibits alerts that match `target` while an alert that matches `source` fires and has the same
/// `equal` labels.
#[derive(Clone, Debug, PartialEq)]
pub struct InhibitRule {
    /// The name of the inhibition rule; empty if it has none.
    pub name: String,
    /// The matchers for the inhibiting alerts.
    pub source: Vec<Matcher>,
    /// The matchers for the inhibited alerts.
    pub target: Vec<Matcher>,
    /// The labels that must be equal in both alerts. A label that both lack counts as equal.
    pub equal: Vec<String>,
}

/// The reasons why a configuration was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.join("; "))]
pub struct ConfigError(
    /// The messages of all configuration errors, each with its line and column.
    pub Vec<String>,
);

impl Config {
    /// Returns a configuration under which alerts are stored and listed, but no notification is
    /// sent.
    pub fn without_receivers() -> Self {
        Self {
            resolve_timeout: 300_000,
            route: Route::new_inheriting_from_parent(None, Vec::new()),
            inhibit_rules: Vec::new(),
            receivers: BTreeMap::new(),
            receiver_names: Vec::new(),
            templates: Vec::new(),
            intervals: BTreeMap::new(),
            inactive_settings: Vec::new(),
            warnings: Vec::new(),
            references: References::default(),
            masked_yaml: EMPTY_CONFIG_YAML.into(),
            extras: Extras::default(),
            tenants: crate::Tenants::default(),
        }
    }

    /// Parses a configuration; paths in it are relative to `dir`.
    pub fn parse(text: &str, dir: &Path) -> Result<Self, ConfigError> {
        Self::from_yaml(&parse_yaml(text)?, dir, &BTreeSet::new())
    }

    /// `untrusted` names the receivers that must not send the credentials in `global` anywhere else.
    fn from_yaml(
        root: &Node,
        dir: &Path,
        untrusted: &BTreeSet<String>,
    ) -> Result<Self, ConfigError> {
        let reader = Reader::new(dir);
        let config = read_config(&reader, root, untrusted);
        let mut inactive_settings = reader.take_settings_without_effect();
        let mut seen = BTreeSet::new();
        inactive_settings.retain(|setting| seen.insert(setting.clone()));
        let errors = reader.into_errors();
        match config {
            Some(config) if errors.is_empty() => Ok(Self {
                inactive_settings,
                masked_yaml: mask::to_masked_yaml(root),
                ..config
            }),
            _ => Err(ConfigError(errors)),
        }
    }

    /// Loads the configuration from the file at `path`.
    pub fn load_file(path: &Path) -> Result<Self, ConfigError> {
        Self::load_with_fragments(Some(path), &[], Self::read_config_text)
    }

    /// Reads a file in UTF-8 or UTF-16, as go-yaml does.
    pub fn read_config_text(path: &Path) -> Result<String, String> {
        let bytes = std::fs::read(path).map_err(|error| error.to_string())?;
        model::text::decode_utf8_or_utf16_text(&bytes)
            .map(String::from)
            .map_err(|error| error.to_string())
    }

    /// Loads the file at `path`, if any, and merges the YAML `fragments` into it. Each fragment may
    /// add receivers, time intervals, inhibition rules and one `route`, which precedes the routes of
    /// the file. A fragment's `root_route` replaces the file's whole routing tree.
    ///
    /// Unless a fragment has the key `trusted`, its integrations that choose their destination
    /// inherit no credentials from the file's `global`.
    pub fn load_with_fragments(
        path: Option<&Path>,
        fragments: &[String],
        read: impl FnOnce(&Path) -> Result<String, String>,
    ) -> Result<Self, ConfigError> {
        let dir = path.and_then(Path::parent).unwrap_or(Path::new(""));
        let text = match path {
            // Parse the file before merging the fragments, so that its own errors are reported with
            // its path.
            Some(path) => {
                let with_path = |errors: Vec<String>| {
                    ConfigError(
                        errors
                            .iter()
                            .map(|e| format!("{}: {e}", path.display()))
                            .collect(),
                    )
                };
                let text = read(path).map_err(|error| with_path(vec![error]))?;
                let file_config = Self::parse(&text, dir).map_err(|error| with_path(error.0))?;
                if fragments.is_empty() {
                    return Ok(file_config);
                }
                text
            }
            None if fragments.is_empty() => return Ok(Self::without_receivers()),
            None => EMPTY_CONFIG_YAML.to_owned(),
        };

        let mut root = parse_yaml(&text)?;
        let mut routes = Vec::new();
        let mut untrusted = BTreeSet::new();
        for part in fragments {
            let part = parse_yaml(part)?;
            if let (None, Some(Kind::List(receivers))) = (
                part.get("trusted"),
                part.get("receivers").map(|it| &it.kind),
            ) {
                untrusted.extend(
                    receivers
                        .iter()
                        .filter_map(receiver_name)
                        .map(str::to_owned),
                );
            }
            let Kind::Map(part) = part.kind else {
                continue;
            };
            for (key, value) in part {
                if key.scalar_text() == Some("route") {
                    routes.push(value);
                } else if key.scalar_text() == Some("root_route") {
                    if let Some(route) = mapping_value_mut(&mut root, "route") {
                        *route = value;
                    }
                } else if let (Some(key), Kind::List(items)) = (key.scalar_text(), value.kind) {
                    get_or_insert_list(&mut root, key).extend(items);
                }
            }
        }

        if let Some(route) = mapping_value_mut(&mut root, "route") {
            get_or_insert_list(route, "routes").splice(..0, routes);
        }
        Self::from_yaml(&root, dir, &untrusted)
    }
}

/// The base configuration of a node without a file, into which fragments are merged.
const EMPTY_CONFIG_YAML: &str = "route: {receiver: nobody}\nreceivers: [{name: nobody}]\n";

fn parse_yaml(text: &str) -> Result<Node, ConfigError> {
    golang::yaml::parse_yaml_document(text).map_err(|error| ConfigError(vec![error.to_string()]))
}

/// Returns the value of `key` in a mapping.
fn mapping_value_mut<'n>(node: &'n mut Node, key: &str) -> Option<&'n mut Node> {
    let Kind::Map(pairs) = &mut node.kind else {
        return None;
    };
    pairs
        .iter_mut()
        .find(|(name, _)| name.scalar_text() == Some(key))
        .map(|(_, value)| value)
}

/// Returns the list at `key` in a mapping, creating it if necessary.
fn get_or_insert_list<'n>(node: &'n mut Node, key: &str) -> &'n mut Vec<Node> {
    let new_node = |kind| Node {
        kind,
        line: 0,
        column: 0,
    };
    if !matches!(node.kind, Kind::Map(_)) {
        node.kind = Kind::Map(Vec::new());
    }

    let Kind::Map(pairs) = &mut node.kind else {
        unreachable!("the node was just made a mapping")
    };
    let index = pairs
        .iter()
        .position(|(name, _)| name.scalar_text() == Some(key))
        .unwrap_or_else(|| {
            pairs.push((new_node(Kind::Text(key.to_owned())), new_node(Kind::Null)));
            pairs.len() - 1
        });

    let value = &mut pairs[index].1;
    if !matches!(value.kind, Kind::List(_)) {
        value.kind = Kind::List(Vec::new());
    }
    let Kind::List(items) = &mut value.kind else {
        unreachable!("the value was just made a list")
    };
    items
}

fn receiver_name(receiver: &Node) -> Option<&str> {
    receiver.get("name")?.scalar_text()
}

fn read_config(reader: &Reader, root: &Node, untrusted: &BTreeSet<String>) -> Option<Config> {
    let mut top = reader.mapping_reader(root, "config.plain");
    // The `global` section has defaults even if it is absent.
    let null_node = Node {
        kind: Kind::Null,
        line: root.line,
        column: root.column,
    };
    let global = top.take_non_null_value("global").unwrap_or(&null_node);
    let global =
        services::GlobalDefaults::read_from_yaml(reader.mapping_reader(global, "config.plain"));

    let without_credentials = global.without_credentials();

    let mut receivers = BTreeMap::new();
    let mut receiver_names = Vec::new();
    for item in read_non_null_list_items(&mut top, "receivers") {
        let for_own_destination = match receiver_name(item) {
            Some(name) if untrusted.contains(name) => &without_credentials,
            _ => &global,
        };
        let fields = top.nested_reader(item, "config.plain");
        let receiver = Receiver::read_from_yaml(fields, &global, for_own_destination);
        if receivers.contains_key(&receiver.name) {
            top.report_error_at(
                item,
                format!(
                    "notification config name {} is not unique",
                    golang::quote_go_string(&receiver.name)
                ),
            );
        }
        receiver_names.push(receiver.name.clone());
        receivers.insert(receiver.name.clone(), receiver);
    }

    let intervals = read_time_intervals(&mut top);
    let route = match top.take_non_null_value("route") {
        Some(node) => Some(read_root_route(reader, node, &receivers, &intervals)),
        None => {
            top.report_error("route", "no route provided in config");
            None
        }
    };

    let rules = top.read_list("inhibit_rules").unwrap_or_default();
    let inhibit_rules = rules
        .iter()
        .map(|rule| read_inhibit_rule(top.nested_reader(rule, "common.plain")))
        .collect();
    let templates = top.read_string_list("templates").unwrap_or_default();
    let templates = templates
        .iter()
        .filter(|path| !path.is_empty())
        .map(|path| reader.dir.join(path).to_string_lossy().into_owned())
        .collect();

    for key in ["tracing", "event_recorder"] {
        if top.take_non_null_value(key).is_some() {
            reader.record_setting_without_effect(key);
        }
    }
    top.report_unknown_keys();

    Some(Config {
        resolve_timeout: global.resolve_timeout,
        route: route?,
        inhibit_rules,
        receivers,
        receiver_names,
        templates,
        intervals,
        inactive_settings: Vec::new(),
        warnings: reader.take_warnings(),
        references: References::from_yaml(root, &reader.dir),
        masked_yaml: String::new(),
        extras: Extras::default(),
        tenants: crate::Tenants::default(),
    })
}

/// Returns the items of the list of named entries (receivers, time intervals) at `key`. Skips null
/// items, since nothing can refer to them.
fn read_non_null_list_items<'n>(top: &mut MappingReader<'n>, key: &str) -> Vec<&'n Node> {
    top.read_list(key)
        .unwrap_or_default()
        .iter()
        .filter(|item| item.kind != Kind::Null)
        .collect()
}

fn read_time_intervals(top: &mut MappingReader<'_>) -> BTreeMap<String, Vec<Interval>> {
    let mut intervals = BTreeMap::new();
    for (key, description) in [
        ("mute_time_intervals", "mute time interval"),
        ("time_intervals", "time interval"),
    ] {
        for item in read_non_null_list_items(top, key) {
            let mut named = top.nested_reader(item, "config.plain");
            let name = named.read_string("name").unwrap_or_default();
            let times = named.read_list("time_intervals").unwrap_or_default();
            let times = times
                .iter()
                .map(|node| {
                    Interval::from_yaml(named.nested_reader(node, "timeinterval.TimeInterval"))
                })
                .collect();

            if name.is_empty() {
                named.report_error("name", format!("missing name in {description}"));
            }
            named.report_unknown_keys();
            if intervals.insert(name.clone(), times).is_some() {
                top.report_error_at(
                    item,
                    format!(
                        "{description} {} is not unique",
                        golang::quote_go_string(&name)
                    ),
                );
            }
        }
    }
    intervals
}

/// Reads label matchers from the deprecated mappings at `equal_key` and `regex_key`, and from the
/// list at `list_key`.
fn read_alertmanager_config_matchers(
    fields: &mut MappingReader<'_>,
    equal_key: &str,
    regex_key: &str,
    list_key: &str,
) -> Vec<Matcher> {
    let mut matchers = Vec::new();
    for (key, op) in [
        (equal_key, model::MatchOp::Equal),
        (regex_key, model::MatchOp::Regex),
    ] {
        if let (model::MatchOp::Regex, Some(Kind::Map(pairs))) =
            (op, fields.take_non_null_value(key).map(|node| &node.kind))
        {
            for (name, _) in pairs.iter().filter(|(_, value)| value.kind == Kind::Null) {
                let quoted = golang::quote_go_string(name.scalar_text().unwrap_or_default());
                fields.report_error_at(name, format!("invalid regexp value for {quoted}"));
            }
        }

        for (name, value) in fields.read_string_map(key) {
            let is_valid_name = model::relabel::NameScheme::Legacy.is_valid_label_name(&name);
            // Alertmanager stores `match_re` regexes anchored, and the anchors are part of the
            // group key.
            let value = if op == model::MatchOp::Regex {
                format!("^(?:{value})$")
            } else {
                value
            };
            match Matcher::new(&name, op, value) {
                Ok(matcher) if is_valid_name => matchers.push(matcher),
                Ok(_) => fields.report_error(
                    key,
                    format!("invalid label name {}", golang::quote_go_string(&name)),
                ),
                Err(error) => fields.report_error(key, error),
            }
        }
    }

    for text in fields.read_string_list(list_key).unwrap_or_default() {
        match parse_matchers(&text) {
            Ok(parsed) => matchers.extend(parsed),
            Err(error) => fields.report_error(list_key, error),
        }
    }

    sort_matchers(&mut matchers);
    matchers
}

fn read_inhibit_rule(mut fields: MappingReader<'_>) -> InhibitRule {
    let rule = InhibitRule {
        name: fields.read_string("name").unwrap_or_default(),
        source: read_alertmanager_config_matchers(
            &mut fields,
            "source_match",
            "source_match_re",
            "source_matchers",
        ),
        target: read_alertmanager_config_matchers(
            &mut fields,
            "target_match",
            "target_match_re",
            "target_matchers",
        ),
        equal: fields.read_string_list("equal").unwrap_or_default(),
    };
    if rule.equal.iter().any(String::is_empty) {
        fields.report_error("equal", "invalid label name \"\" in equal list");
    }
    fields.report_unknown_keys();
    rule
}

fn read_root_route(
    reader: &Reader,
    node: &Node,
    receivers: &BTreeMap<String, Receiver>,
    intervals: &BTreeMap<String, Vec<Interval>>,
) -> Route {
    let route = read_alert_route_config(
        reader.mapping_reader(node, "config.plain"),
        None,
        receivers,
        intervals,
    );

    let fields = reader.mapping_reader(node, "config.plain");
    for (is_invalid, key, message) in [
        (
            route.receiver.is_empty(),
            "receiver",
            "root route must specify a default receiver",
        ),
        (
            !route.matchers.is_empty(),
            "matchers",
            "root route must not have any matchers",
        ),
        (
            !route.mute_time_intervals.is_empty(),
            "mute_time_intervals",
            "root route must not have any mute time intervals",
        ),
        (
            !route.active_time_intervals.is_empty(),
            "active_time_intervals",
            "root route must not have any active time intervals",
        ),
        (
            route.continue_matching,
            "continue",
            "cannot have continue in root route",
        ),
    ] {
        if is_invalid {
            fields.report_error(key, message);
        }
    }
    route
}

/// The maximum nesting depth of routes.
const MAX_ROUTE_DEPTH: usize = 100;

fn read_alert_route_config(
    mut fields: MappingReader<'_>,
    parent: Option<(&Route, usize)>,
    receivers: &BTreeMap<String, Receiver>,
    intervals: &BTreeMap<String, Vec<Interval>>,
) -> Route {
    let matchers = read_alertmanager_config_matchers(&mut fields, "match", "match_re", "matchers");
    let mut route = Route::new_inheriting_from_parent(parent, matchers);
    if let Some(name) = fields.read_non_empty_string("receiver") {
        if !receivers.contains_key(&name) {
            fields.report_error(
                "receiver",
                format!(
                    "undefined receiver {} used in route",
                    golang::quote_go_string(&name)
                ),
            );
        }
        route.receiver = name;
    }

    read_route_group_by_labels(&mut fields, &mut route);
    route.timers = read_alert_group_timers(&mut fields, route.timers);
    for (key, interval_names) in [
        ("mute_time_intervals", &mut route.mute_time_intervals),
        ("active_time_intervals", &mut route.active_time_intervals),
    ] {
        *interval_names = fields.read_string_list(key).unwrap_or_default();
        for name in interval_names
            .iter()
            .filter(|name| !intervals.contains_key(*name))
        {
            fields.report_error(
                key,
                format!(
                    "undefined time interval {} used in route",
                    golang::quote_go_string(name)
                ),
            );
        }
    }

    for (name, value) in fields.read_template_map("labels") {
        if name.is_empty() {
            fields.report_error("labels", "invalid label name \"\" in route labels");
        }
        route.labels.insert(name, value);
    }

    route.continue_matching = fields.read_bool("continue").unwrap_or(false);
    let nested = fields.read_list("routes").unwrap_or_default();
    if route.depth > MAX_ROUTE_DEPTH && !nested.is_empty() {
        fields.report_error(
            "routes",
            format!("routes nest deeper than {MAX_ROUTE_DEPTH}"),
        );
    } else {
        let read_child = |(index, node)| {
            read_alert_route_config(
                fields.nested_reader(node, "config.plain"),
                Some((&route, index)),
                receivers,
                intervals,
            )
        };
        let routes = nested.iter().enumerate().map(read_child).collect();
        route.routes = routes;
    }

    fields.report_unknown_keys();
    route
}

fn read_route_group_by_labels(fields: &mut MappingReader<'_>, route: &mut Route) {
    let Some(names) = fields.read_string_list("group_by") else {
        return;
    };
    let has_wildcard = names.iter().any(|name| name == "...");
    if has_wildcard && names.iter().any(|name| name != "...") {
        fields.report_error(
            "group_by",
            "cannot have wildcard group_by (`...`) and other labels at the same time",
        );
    }
    for (index, name) in names.iter().enumerate() {
        if name.is_empty() {
            fields.report_error("group_by", "invalid label name \"\" in group_by list");
        }
        if !has_wildcard && names[..index].contains(name) {
            fields.report_error(
                "group_by",
                format!(
                    "duplicated label {} in group_by",
                    golang::quote_go_string(name)
                ),
            );
        }
    }
    route.group_by = if has_wildcard { None } else { Some(names) };
}

fn read_alert_group_timers(fields: &mut MappingReader<'_>, inherited: GroupTimers) -> GroupTimers {
    let mut read_positive = |key: &str| {
        let value = fields.read_duration(key);
        if value == Some(0) {
            fields.report_error(key, format!("{key} cannot be zero"));
        }
        value.filter(|ms| *ms > 0)
    };
    let interval = read_positive("group_interval");
    let repeat = read_positive("repeat_interval");
    GroupTimers {
        wait: fields.read_duration("group_wait").unwrap_or(inherited.wait),
        interval: interval.unwrap_or(inherited.interval),
        repeat: repeat.unwrap_or(inherited.repeat),
    }
}
