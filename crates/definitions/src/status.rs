//! Where each shared definition is in force, and why not elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use model::{Code, Failure};
use serde::{Deserialize, Serialize};

use crate::catalog::{Entry, Head};
use crate::records::{Lost, PROBLEM, Table};
use crate::{Content, Key, Kind, Region, Regions, Request, Routes, Sharing, Stamp, unavailable};

/// Longer than a region syncs for a request.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of a definition in a region, or that of a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// The region has the latest version of the definition.
    InForce,
    /// The region has not received or stored it yet.
    Pending,
    /// The region does not accept it.
    Rejected,
    /// The region has a local definition with the same name.
    Clash,
    /// The region is the home, and accepts edits.
    Home,
    /// The region follows the home.
    Following,
    /// The region keeps its definitions, but cannot follow or edit them now.
    OutOfSync,
    /// The region is not configured to follow, or its version cannot.
    UnableToFollow,
    /// The region does not respond, so its state is unknown.
    Unavailable,
}

/// The state of a region, and the reason if it needs attention.
#[derive(Clone, Debug, Serialize)]
#[allow(missing_docs, reason = "the names say it")]
pub struct RegionStatus {
    pub name: String,
    pub state: State,
    pub reason: String,
}

/// The state of a definition in one region. One that is in force has a `reason` if the region
/// may not notify as others do.
#[derive(Clone, Debug, Serialize)]
#[allow(missing_docs, reason = "the names say it")]
pub struct Placement {
    pub region: String,
    pub state: State,
    pub reason: String,
}

/// A shared definition with its last edit, and its state in each region that it is for.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
#[allow(missing_docs, reason = "the names say it")]
pub struct DefinitionStatus {
    #[serde(flatten)]
    pub key: Key,
    pub regions: Regions,
    pub author: String,
    pub edited_at: i64,
    pub placements: Vec<Placement>,
}

/// An edit that `region` had, and that an appointment has undone. A deletion has no `regions`.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
#[allow(missing_docs, reason = "the names say it")]
pub struct LostEdit {
    #[serde(flatten)]
    pub key: Key,
    pub region: String,
    pub regions: Option<Regions>,
    pub author: Option<String>,
    pub edited_at: Option<i64>,
    pub lost_at: i64,
    #[serde(skip)]
    pub content: Option<Content>,
}

/// The shared definitions of some tenants in all regions.
#[derive(Clone, Debug, Serialize)]
#[allow(missing_docs, reason = "the names say it")]
pub struct Status {
    /// `None` if no region has responded.
    pub home: Option<String>,
    pub regions: Vec<RegionStatus>,
    pub definitions: Vec<DefinitionStatus>,
    pub lost: Vec<LostEdit>,
}

/// What one region knows.
#[derive(Serialize, Deserialize)]
pub(crate) struct Report {
    head: Head,
    problem: Option<String>,
    /// Sorted by key.
    definitions: Vec<(Entry, Option<(State, String)>)>,
    routes: BTreeMap<String, Routes>,
    receiver_networks: BTreeMap<String, BTreeSet<String>>,
    lost: Vec<Lost>,
}

type Reports = [(String, Result<Report, Failure>)];

impl Sharing {
    pub(crate) async fn report(
        self: &Arc<Self>,
        tenants: Option<Vec<String>>,
        edit: Option<(Key, Stamp)>,
        with_contents: bool,
    ) -> Result<Report, Failure> {
        let region = self.region()?;
        if edit.is_some() {
            self.sync_briefly(&region, edit.clone()).await;
        }
        let only = edit.map(|(key, _)| key);
        let report = move |it: &Region| it.report(tenants.as_deref(), only.as_ref(), with_contents);
        region.run_blocking(report).await
    }

    /// Returns the definitions of `tenants`, or of all with `None`.
    pub async fn status(
        self: &Arc<Self>,
        tenants: Option<Vec<String>>,
        with_contents: bool,
    ) -> Result<Status, Failure> {
        let homes = self.enabled_config()?.homes;
        let reports = self.collect_reports(tenants, None, with_contents).await;
        Ok(merge_reports(&reports, &homes))
    }

    async fn collect_reports(
        self: &Arc<Self>,
        tenants: Option<Vec<String>>,
        edit: Option<(Key, Stamp)>,
        with_contents: bool,
    ) -> Vec<(String, Result<Report, Failure>)> {
        let request = Request::Report {
            tenants: tenants.clone(),
            edit: edit.clone(),
            with_contents,
        };
        let own = async {
            let name = self.cluster.as_ref()?.name.clone()?;
            Some((name, self.report(tenants, edit, with_contents).await))
        };
        let (own, mut reports) = tokio::join!(own, self.request_all(&request, REPORT_TIMEOUT));
        reports.extend(own);
        reports.sort_by(|(a, _), (b, _)| a.cmp(b));
        reports
    }

    /// Has all regions apply an edit, and returns warnings about those where it is not in force.
    /// Fails if another home has been appointed without it.
    pub(crate) async fn confirm_edit(
        self: &Arc<Self>,
        key: Key,
        stamp: Stamp,
        names_regions: bool,
    ) -> Result<Vec<String>, Failure> {
        let tenants = Some(vec![key.tenant.clone()]);
        let reports = (self.collect_reports(tenants, Some((key, stamp)), false)).await;
        let known = || reports.iter().filter_map(|(_, it)| it.as_ref().ok());
        if let Some(newest) = known().max_by_key(|it| it.head.rank()) {
            if !newest.head.version.has(stamp) {
                return Err(unavailable(
                    "the home has changed or failed, and the edit may be lost; try again",
                ));
            }
            if newest.definitions.iter().any(|(it, _)| it.stamp != stamp) {
                return Ok(vec!["a later edit has replaced it already".to_owned()]);
            }
        }

        let status = merge_reports(&reports, &self.config().homes);
        let Some(DefinitionStatus { placements, .. }) = status.definitions.first() else {
            let unsure = (status.regions.iter())
                .filter(|it| matches!(it.state, State::OutOfSync | State::Unavailable))
                .map(|it| format!("not confirmed by region {}: {}", it.name, it.reason));
            return Ok(unsure.collect());
        };
        let describe = |Placement {
                            region,
                            state,
                            reason,
                        }: &Placement| match state {
            State::InForce => format!("in region {region}, {reason}"),
            _ => format!("not in force in region {region}: {reason}"),
        };
        let with_reason = placements.iter().filter(|it| !it.reason.is_empty());
        let mut warnings = Vec::from_iter(with_reason.map(describe));
        if let Some(own) = self.cluster.as_ref().and_then(|it| it.name.as_ref())
            && !names_regions
            && placements.iter().all(|it| it.region != *own)
        {
            let regions = Vec::from_iter(placements.iter().map(|it| it.region.as_str())).join(", ");
            warnings.push(format!(
                "it is shared for {regions}, and not for this region"
            ));
        }
        Ok(warnings)
    }
}

impl Region {
    fn list_of_tenants<T: serde::de::DeserializeOwned>(
        &self,
        table: Table,
        tenants: Option<&[String]>,
    ) -> Result<Vec<T>, Failure> {
        let Some(tenants) = tenants else {
            return self.list(table, None);
        };
        let mut records = Vec::new();
        for tenant in BTreeSet::from_iter(tenants) {
            records.extend(self.list(table, Some(tenant))?);
        }
        Ok(records)
    }

    fn report(
        &self,
        tenants: Option<&[String]>,
        only: Option<&Key>,
        with_contents: bool,
    ) -> Result<Report, Failure> {
        let mut report = Report {
            head: self.head()?.value,
            problem: self.read(PROBLEM)?.value,
            definitions: Vec::new(),
            routes: BTreeMap::new(),
            receiver_networks: BTreeMap::new(),
            lost: Vec::new(),
        };
        let mut keys = Vec::from_iter(only.cloned());
        if only.is_none() {
            let entries: Vec<Entry> = self.list_of_tenants(Table::Entry, tenants)?;
            keys.extend(entries.into_iter().map(|it| it.key));
            report.lost = self.list_of_tenants(Table::Lost, tenants)?;
        }
        keys.sort();
        let mut tenants_with_entries = BTreeSet::new();
        for key in keys {
            let slot = self.slot(&key)?;
            let state = self.state_of(&slot)?;
            report
                .definitions
                .extend(slot.entry.value.map(|it| (it, state)));
            tenants_with_entries.insert(key.tenant);
        }
        for tenant in tenants_with_entries {
            let routes = self.store.routes(&tenant)?;
            let networks = self.store.receiver_networks(&tenant);
            report.routes.insert(tenant.clone(), routes);
            report.receiver_networks.insert(tenant, networks);
        }
        for lost in &mut report.lost {
            lost.content.take_if(|_| !with_contents);
        }
        Ok(report)
    }
}

fn state_of_failure(failure: &Failure) -> (State, String) {
    match failure.code {
        Code::Invalid => (State::UnableToFollow, failure.message.clone()),
        _ => (State::Unavailable, failure.message.clone()),
    }
}

fn merge_reports(reports: &Reports, homes: &[String]) -> Status {
    let known = || (reports.iter()).filter_map(|(name, it)| Some((name, it.as_ref().ok()?)));
    let newest = known().map(|(_, it)| it).max_by_key(|it| it.head.rank());
    let home = newest.map(|it| it.head.home(homes).to_owned());

    let regions = reports.iter().map(|(name, report)| {
        let (state, reason) = match report.as_ref().map(|it| it.problem.clone()) {
            Err(failure) => state_of_failure(failure),
            Ok(Some(problem)) => (State::OutOfSync, problem),
            Ok(None) if Some(name) == home.as_ref() => (State::Home, String::new()),
            Ok(None) => (State::Following, String::new()),
        };
        let name = name.clone();
        RegionStatus {
            name,
            state,
            reason,
        }
    });
    let entries = newest.iter().flat_map(|it| &it.definitions);
    let definitions = entries.map(|(entry, _)| DefinitionStatus {
        key: entry.key.clone(),
        regions: entry.regions.clone(),
        author: entry.author.clone(),
        edited_at: entry.edited_at,
        placements: placements_of(entry, reports),
    });
    let lost = known().flat_map(|(name, report)| {
        report.lost.iter().map(move |lost| LostEdit {
            key: lost.key.clone(),
            region: name.clone(),
            regions: lost.entry.as_ref().map(|it| it.regions.clone()),
            author: lost.entry.as_ref().map(|it| it.author.clone()),
            edited_at: lost.entry.as_ref().map(|it| it.edited_at),
            lost_at: lost.lost_at,
            content: lost.content.clone(),
        })
    });
    Status {
        regions: regions.collect(),
        definitions: definitions.collect(),
        lost: lost.collect(),
        home,
    }
}

/// Describes what the region of `report` lacks to notify for a definition as another region does.
fn notification_warning(key: &Key, report: &Report, reports: &Reports) -> Option<String> {
    let tenant = &key.tenant;
    let others = reports.iter().filter_map(|(_, it)| it.as_ref().ok());
    match key.kind()? {
        Kind::RuleGroup | Kind::Slo => {
            let best = others.filter_map(|it| it.routes.get(tenant)).max()?;
            Some(match report.routes.get(tenant).filter(|it| *it < best)? {
                Routes::None => "its alerts notify nobody, because there are no routes".to_owned(),
                _ => format!(
                    "its alerts follow the operator's routes, because tenant {tenant} has no Alertmanager configuration there"
                ),
            })
        }
        Kind::AlertmanagerConfig => {
            let own = report.receiver_networks.get(tenant)?;
            let mut allowed = others
                .filter_map(|it| it.receiver_networks.get(tenant))
                .flatten();
            let lacking = allowed.find(|it| !own.contains(*it))?;
            Some(format!(
                "its receivers may be blocked, because allowed_receiver_networks lacks {lacking}, which another region has"
            ))
        }
        Kind::Dashboard | Kind::Mapping => None,
    }
}

fn placements_of(entry: &Entry, reports: &Reports) -> Vec<Placement> {
    let state_in = |name: &str, report: &Report| {
        let at = (report.definitions).binary_search_by(|(it, _)| it.key.cmp(&entry.key));
        let Some((_, state)) =
            (at.ok().map(|at| &report.definitions[at])).filter(|(it, _)| it.stamp == entry.stamp)
        else {
            let reason = report
                .problem
                .as_deref()
                .unwrap_or("it has not arrived yet");
            return (entry.regions.contains(name)).then(|| (State::Pending, reason.to_owned()));
        };
        Some(match state.clone()? {
            (State::InForce, _) => {
                let warning = notification_warning(&entry.key, report, reports);
                (State::InForce, warning.unwrap_or_default())
            }
            state => state,
        })
    };
    let listed = reports.iter().filter_map(|(name, report)| match report {
        Ok(report) => Some((name, state_in(name, report)?)),
        Err(failure) => (entry.regions.contains(name)).then(|| (name, state_of_failure(failure))),
    });
    let unlisted = (entry.regions.names())
        .filter(|name| reports.iter().all(|(listed, _)| listed != *name))
        .map(|name| {
            (
                name,
                (State::Unavailable, "no such region is listed".to_owned()),
            )
        });
    (listed.chain(unlisted))
        .map(|(region, (state, reason))| Placement {
            region: region.clone(),
            state,
            reason,
        })
        .collect()
}
