//! Parses alertmanager.yml as Alertmanager does: strictly, and with its error messages.

mod email;
mod extras;
mod other_receivers;
mod payload;
mod receiver;
mod services;
mod show;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use golang::yaml::{Kind, Node};
use model::Matcher;

pub(crate) use email::Smarthost;
pub use extras::Extras;
pub(crate) use extras::STAND_IN;
pub(crate) use receiver::{
    Discord, Email, EmailThreading, IncidentIo, Jira, LegacyTeams, Mattermost, MattermostAttachment,
    Opsgenie, PagerDuty, Pushover, RocketChat, Slack, Sns, Teams, Telegram, TemplateFields, VictorOps, Webex,
    Webhook, Wechat,
};
pub use receiver::{HttpConfigYaml, Integration, Receiver, Service};
pub(crate) use show::MASK;

use crate::fields::{MappingReader, Reader};
use crate::interval::Interval;
use crate::matcher::{parse_matchers, sort};
use crate::route::{GroupTimers, Route};

/// A configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// Alerts that were not renewed for so long count as resolved, ms.
    pub resolve_timeout: i64,
    /// Where alerts go.
    pub route: Route,
    /// Which alerts hold others back.
    pub inhibit_rules: Vec<InhibitRule>,
    /// Who is told, by name.
    pub receivers: BTreeMap<String, Receiver>,
    /// The names of the receivers, in the order of the file.
    pub receiver_names: Vec<String>,
    /// Files with templates; `*` may stand in the last part.
    pub templates: Vec<String>,
    /// Time intervals by name.
    pub intervals: BTreeMap<String, Vec<Interval>>,
    /// What is accepted but has no effect yet.
    pub not_active: Vec<String>,
    /// Mistakes that do not stop the file from loading, with line and column.
    pub warnings: Vec<String>,
    /// The text with secrets masked.
    pub shown: String,
    /// What isobar's own configuration adds.
    pub extras: Extras,
    /// The tenants below this configuration.
    pub(crate) tenants: crate::Tenants,
}

/// Alerts that match `target` are held back while one that matches `source` fires and agrees in `equal`.
#[derive(Clone, Debug, PartialEq)]
pub struct InhibitRule {
    /// Its name, or empty.
    pub name: String,
    /// What holds back.
    pub source: Vec<Matcher>,
    /// What is held back.
    pub target: Vec<Matcher>,
    /// Labels that must be equal; one that both lack is.
    pub equal: Vec<String>,
}

/// Why a configuration was not taken.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.join("; "))]
pub struct ConfigError(
    /// Everything that is wrong, with line and column.
    pub Vec<String>,
);

impl Config {
    /// One by which alerts are kept and shown, and nobody is told.
    pub fn nobody() -> Self {
        Self {
            resolve_timeout: 300_000,
            route: Route::below(None, Vec::new()),
            inhibit_rules: Vec::new(),
            receivers: BTreeMap::new(),
            receiver_names: Vec::new(),
            templates: Vec::new(),
            intervals: BTreeMap::new(),
            not_active: Vec::new(),
            warnings: Vec::new(),
            shown: NOBODY.into(),
            extras: Extras::default(),
            tenants: crate::Tenants::default(),
        }
    }

    /// Reads a configuration; paths in it are relative to `dir`.
    pub fn parse(text: &str, dir: &Path) -> Result<Self, ConfigError> {
        Self::of(&tree(text)?, dir)
    }

    fn of(root: &Node, dir: &Path) -> Result<Self, ConfigError> {
        let reader = Reader::new(dir);
        let config = read(&reader, root);
        let mut not_active = reader.take_not_active();
        let mut seen = BTreeSet::new();
        not_active.retain(|what| seen.insert(what.clone()));
        let errors = reader.finish();
        match config {
            Some(config) if errors.is_empty() => Ok(Self { not_active, shown: show::masked(root), ..config }),
            _ => Err(ConfigError(errors)),
        }
    }

    /// Reads a file.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        Self::load_with(Some(path), &[], Self::read_text)
    }

    /// The text of a file in UTF-8 or UTF-16, as go-yaml reads it.
    pub fn read_text(path: &Path) -> Result<String, String> {
        let bytes = std::fs::read(path).map_err(|error| error.to_string())?;
        model::text::decode(&bytes).map(String::from).map_err(|error| error.to_string())
    }

    /// Reads a file, if there is one, and adds the lists of `parts`: receivers, time intervals, rules of inhibition, and a route
    /// each, which come before those of the file.
    pub fn load_with(
        path: Option<&Path>,
        parts: &[String],
        read: impl FnOnce(&Path) -> Result<String, String>,
    ) -> Result<Self, ConfigError> {
        let dir = path.and_then(Path::parent).unwrap_or(Path::new(""));
        let text = match path {
            // Errors of the file alone are reported with its name.
            Some(path) => {
                let named = |errors: Vec<String>| {
                    ConfigError(errors.iter().map(|e| format!("{}: {e}", path.display())).collect())
                };
                let text = read(path).map_err(|error| named(vec![error]))?;
                let alone = Self::parse(&text, dir).map_err(|error| named(error.0))?;
                if parts.is_empty() {
                    return Ok(alone);
                }
                text
            }
            None if parts.is_empty() => return Ok(Self::nobody()),
            None => NOBODY.to_owned(),
        };
        let mut root = tree(&text)?;
        let mut routes = Vec::new();
        for part in parts {
            let Kind::Map(part) = tree(part)?.kind else { continue };
            for (key, value) in part {
                if key.text() == Some("route") {
                    routes.push(value);
                } else if let (Some(key), Kind::List(items)) = (key.text(), value.kind) {
                    list(&mut root, key).extend(items);
                }
            }
        }
        if let Some(route) = entry(&mut root, "route") {
            list(route, "routes").splice(..0, routes);
        }
        Self::of(&root, dir)
    }
}

/// The file of a node that has none, for what others add to it.
const NOBODY: &str = "route: {receiver: nobody}\nreceivers: [{name: nobody}]\n";

fn tree(text: &str) -> Result<Node, ConfigError> {
    golang::yaml::parse(text).map_err(|error| ConfigError(vec![error.to_string()]))
}

/// The value of `key` in a mapping.
fn entry<'n>(node: &'n mut Node, key: &str) -> Option<&'n mut Node> {
    let Kind::Map(pairs) = &mut node.kind else { return None };
    pairs.iter_mut().find(|(name, _)| name.text() == Some(key)).map(|(_, value)| value)
}

/// The list `key` of a mapping, which gets one if it has none.
fn list<'n>(node: &'n mut Node, key: &str) -> &'n mut Vec<Node> {
    let at = |kind| Node { kind, line: 0, column: 0 };
    if !matches!(node.kind, Kind::Map(_)) {
        node.kind = Kind::Map(Vec::new());
    }
    let Kind::Map(pairs) = &mut node.kind else { unreachable!("it was just made one") };
    let known = pairs.iter().position(|(name, _)| name.text() == Some(key)).unwrap_or_else(|| {
        pairs.push((at(Kind::Text(key.to_owned())), at(Kind::Null)));
        pairs.len() - 1
    });
    let value = &mut pairs[known].1;
    if !matches!(value.kind, Kind::List(_)) {
        value.kind = Kind::List(Vec::new());
    }
    let Kind::List(items) = &mut value.kind else { unreachable!("it was just made one") };
    items
}

fn read(reader: &Reader, root: &Node) -> Option<Config> {
    let mut top = reader.fields(root, "config.plain");
    // Present also when it is not written, with its defaults.
    let nothing = Node { kind: Kind::Null, line: root.line, column: root.column };
    let global = top.get("global").unwrap_or(&nothing);
    let global = services::GlobalDefaults::read(reader.fields(global, "config.plain"));
    let (mut receivers, mut receiver_names) = (BTreeMap::new(), Vec::new());
    for item in named_items(&mut top, "receivers") {
        let receiver = Receiver::read(top.inner(item, "config.plain"), &global);
        if receivers.contains_key(&receiver.name) {
            top.error_at(
                item,
                format!("notification config name {} is not unique", golang::quote(&receiver.name)),
            );
        }
        receiver_names.push(receiver.name.clone());
        receivers.insert(receiver.name.clone(), receiver);
    }
    let intervals = intervals(&mut top);
    let route = match top.get("route") {
        Some(node) => Some(root_route(reader, node, &receivers, &intervals)),
        None => {
            top.error("route", "no route provided in config");
            None
        }
    };
    let rules = top.list("inhibit_rules").unwrap_or_default();
    let inhibit_rules = rules.iter().map(|rule| inhibit_rule(top.inner(rule, "common.plain"))).collect();
    let templates = top.texts("templates").unwrap_or_default();
    let templates = templates
        .iter()
        .filter(|path| !path.is_empty())
        .map(|path| reader.dir.join(path).to_string_lossy().into_owned())
        .collect();
    for key in ["tracing", "event_recorder"] {
        if top.get(key).is_some() {
            reader.not_active(key);
        }
    }
    top.finish();
    Some(Config {
        resolve_timeout: global.resolve_timeout,
        route: route?,
        inhibit_rules,
        receivers,
        receiver_names,
        templates,
        intervals,
        not_active: Vec::new(),
        warnings: reader.take_warnings(),
        shown: String::new(),
        extras: Extras::default(),
        tenants: crate::Tenants::default(),
    })
}

/// The items of a list of named things. A null item has no name, so nothing can refer to it.
fn named_items<'n>(top: &mut MappingReader<'n>, key: &str) -> Vec<&'n Node> {
    top.list(key).unwrap_or_default().iter().filter(|item| item.kind != Kind::Null).collect()
}

fn intervals(top: &mut MappingReader<'_>) -> BTreeMap<String, Vec<Interval>> {
    let mut all = BTreeMap::new();
    for (key, what) in [("mute_time_intervals", "mute time interval"), ("time_intervals", "time interval")] {
        for item in named_items(top, key) {
            let mut named = top.inner(item, "config.plain");
            let name = named.text("name").unwrap_or_default();
            let times = named.list("time_intervals").unwrap_or_default();
            let times = times
                .iter()
                .map(|node| Interval::read(named.inner(node, "timeinterval.TimeInterval")))
                .collect();
            if name.is_empty() {
                named.error("name", format!("missing name in {what}"));
            }
            named.finish();
            if all.insert(name.clone(), times).is_some() {
                top.error_at(item, format!("{what} {} is not unique", golang::quote(&name)));
            }
        }
    }
    all
}

/// Matchers of the old keys (a mapping each of equal values and of expressions) and of the new one (a list).
fn matchers(fields: &mut MappingReader<'_>, equal: &str, regex: &str, list: &str) -> Vec<Matcher> {
    let mut all = Vec::new();
    for (key, op) in [(equal, model::MatchOp::Equal), (regex, model::MatchOp::Regex)] {
        if let (model::MatchOp::Regex, Some(Kind::Map(pairs))) = (op, fields.get(key).map(|node| &node.kind))
        {
            for (name, _) in pairs.iter().filter(|(_, value)| value.kind == Kind::Null) {
                let quoted = golang::quote(name.text().unwrap_or_default());
                fields.error_at(name, format!("invalid regexp value for {quoted}"));
            }
        }
        for (name, value) in fields.text_map(key) {
            let legacy = model::relabel::NameScheme::Legacy.is_valid_label_name(&name);
            // Upstream keeps these anchored, and groups are known by it.
            let value = if op == model::MatchOp::Regex { format!("^(?:{value})$") } else { value };
            match Matcher::new(&name, op, value) {
                Ok(matcher) if legacy => all.push(matcher),
                Ok(_) => fields.error(key, format!("invalid label name {}", golang::quote(&name))),
                Err(error) => fields.error(key, error),
            }
        }
    }
    for text in fields.texts(list).unwrap_or_default() {
        match parse_matchers(&text) {
            Ok(found) => all.extend(found),
            Err(error) => fields.error(list, error),
        }
    }
    sort(&mut all);
    all
}

fn inhibit_rule(mut fields: MappingReader<'_>) -> InhibitRule {
    let rule = InhibitRule {
        name: fields.text("name").unwrap_or_default(),
        source: matchers(&mut fields, "source_match", "source_match_re", "source_matchers"),
        target: matchers(&mut fields, "target_match", "target_match_re", "target_matchers"),
        equal: fields.texts("equal").unwrap_or_default(),
    };
    if rule.equal.iter().any(String::is_empty) {
        fields.error("equal", "invalid label name \"\" in equal list");
    }
    fields.finish();
    rule
}

fn root_route(
    reader: &Reader,
    node: &Node,
    receivers: &BTreeMap<String, Receiver>,
    intervals: &BTreeMap<String, Vec<Interval>>,
) -> Route {
    let route = route(reader.fields(node, "config.plain"), None, receivers, intervals);
    let fields = reader.fields(node, "config.plain");
    for (is_wrong, key, message) in [
        (route.receiver.is_empty(), "receiver", "root route must specify a default receiver"),
        (!route.matchers.is_empty(), "matchers", "root route must not have any matchers"),
        (!route.muted.is_empty(), "mute_time_intervals", "root route must not have any mute time intervals"),
        (
            !route.active.is_empty(),
            "active_time_intervals",
            "root route must not have any active time intervals",
        ),
        (route.goes_on, "continue", "cannot have continue in root route"),
    ] {
        if is_wrong {
            fields.error(key, message);
        }
    }
    route
}

/// Most routes within each other.
const MAX_DEPTH: usize = 100;

fn route(
    mut fields: MappingReader<'_>,
    place: Option<(&Route, usize)>,
    receivers: &BTreeMap<String, Receiver>,
    intervals: &BTreeMap<String, Vec<Interval>>,
) -> Route {
    let matchers = matchers(&mut fields, "match", "match_re", "matchers");
    let mut route = Route::below(place, matchers);
    if let Some(name) = fields.non_empty("receiver") {
        if !receivers.contains_key(&name) {
            fields.error("receiver", format!("undefined receiver {} used in route", golang::quote(&name)));
        }
        route.receiver = name;
    }
    group_by(&mut fields, &mut route);
    route.timers = timers(&mut fields, route.timers);
    for (key, into) in
        [("mute_time_intervals", &mut route.muted), ("active_time_intervals", &mut route.active)]
    {
        *into = fields.texts(key).unwrap_or_default();
        for name in into.iter().filter(|name| !intervals.contains_key(*name)) {
            fields.error(key, format!("undefined time interval {} used in route", golang::quote(name)));
        }
    }
    for (name, value) in fields.template_map("labels") {
        if name.is_empty() {
            fields.error("labels", "invalid label name \"\" in route labels");
        }
        route.labels.insert(name, value);
    }
    route.goes_on = fields.bool("continue").unwrap_or(false);
    let nested = fields.list("routes").unwrap_or_default();
    if route.depth > MAX_DEPTH && !nested.is_empty() {
        fields.error("routes", format!("routes nest deeper than {MAX_DEPTH}"));
    } else {
        let inner = |(at, node)| {
            self::route(fields.inner(node, "config.plain"), Some((&route, at)), receivers, intervals)
        };
        let routes = nested.iter().enumerate().map(inner).collect();
        route.routes = routes;
    }
    fields.finish();
    route
}

fn group_by(fields: &mut MappingReader<'_>, route: &mut Route) {
    let Some(names) = fields.texts("group_by") else { return };
    let all = names.iter().any(|name| name == "...");
    if all && names.iter().any(|name| name != "...") {
        fields.error("group_by", "cannot have wildcard group_by (`...`) and other labels at the same time");
    }
    for (at, name) in names.iter().enumerate() {
        if name.is_empty() {
            fields.error("group_by", "invalid label name \"\" in group_by list");
        }
        if !all && names[..at].contains(name) {
            fields.error("group_by", format!("duplicated label {} in group_by", golang::quote(name)));
        }
    }
    route.group_by = if all { None } else { Some(names) };
}

fn timers(fields: &mut MappingReader<'_>, inherited: GroupTimers) -> GroupTimers {
    let mut positive = |key: &str| {
        let value = fields.duration(key);
        if value == Some(0) {
            fields.error(key, format!("{key} cannot be zero"));
        }
        value.filter(|ms| *ms > 0)
    };
    let (interval, repeat) = (positive("group_interval"), positive("repeat_interval"));
    GroupTimers {
        wait: fields.duration("group_wait").unwrap_or(inherited.wait),
        interval: interval.unwrap_or(inherited.interval),
        repeat: repeat.unwrap_or(inherited.repeat),
    }
}
