//! Where each shared definition is in force, and why not elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use model::{Code, Failure};
use serde::{Deserialize, Serialize};

use crate::catalog::{Entry, Head};
use crate::records::{Lost, PROBLEM, Table};
use crate::{Content, Key, Kind, Region, Regions, Request, Routes, Sharing, Stamp};

/// How long the report about an edit waits for the region to sync.
const SYNC_TIMEOUT: Duration = Duration::from_secs(6);
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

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

/// The state of a definition in one region. One that is in force has a `reason` if its alerts lack
/// the tenant's routes there.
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
        if let Some(edit) = edit.clone() {
            let (this, region) = (Arc::clone(self), region.clone());
            let sync = tokio::spawn(async move { this.sync(&region, Some(&edit)).await });
            // The report shows how far it has got, and it continues in the background.
            let _ = tokio::time::timeout(SYNC_TIMEOUT, sync).await;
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
        self.collect_status(tenants, None, with_contents).await
    }

    async fn collect_status(
        self: &Arc<Self>,
        tenants: Option<Vec<String>>,
        edit: Option<(Key, Stamp)>,
        with_contents: bool,
    ) -> Result<Status, Failure> {
        let homes = self.enabled_config()?.homes;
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
        Ok(merge_reports(&reports, &homes))
    }

    /// Has all regions apply an edit, and describes those where it is not in force.
    pub(crate) async fn warnings_about_edit(
        self: &Arc<Self>,
        key: Key,
        stamp: Stamp,
    ) -> Vec<String> {
        let tenants = Some(vec![key.tenant.clone()]);
        let status = match self
            .collect_status(tenants, Some((key, stamp)), false)
            .await
        {
            Ok(status) => status,
            Err(error) => return vec![format!("its state in the regions is unknown: {error}")],
        };
        match status.definitions.first() {
            Some(definition) => (definition.placements.iter())
                .filter(|it| !it.reason.is_empty())
                .map(
                    |Placement {
                         region,
                         state,
                         reason,
                     }| match state {
                        State::InForce => format!("in region {region}, {reason}"),
                        _ => format!("not in force in region {region}: {reason}"),
                    },
                )
                .collect(),
            None => (status.regions.iter())
                .filter(|it| matches!(it.state, State::OutOfSync | State::Unavailable))
                .map(|it| format!("not confirmed by region {}: {}", it.name, it.reason))
                .collect(),
        }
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
            report.routes.insert(tenant, routes);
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

fn placements_of(entry: &Entry, reports: &Reports) -> Vec<Placement> {
    let Key { tenant, .. } = &entry.key;
    let routes_in = |report: &Report| report.routes.get(tenant).copied();
    let best_routes = (reports.iter()).filter_map(|(_, it)| routes_in(it.as_ref().ok()?));
    let best_routes = best_routes.max();
    let has_alerts = matches!(entry.key.kind(), Some(Kind::RuleGroup | Kind::Slo));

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
        let routes = routes_in(report).filter(|it| has_alerts && Some(*it) < best_routes);
        Some(match (state.clone()?, routes) {
            ((State::InForce, _), Some(Routes::None)) => (
                State::InForce,
                "its alerts notify nobody, because there are no routes".to_owned(),
            ),
            ((State::InForce, _), Some(_)) => (
                State::InForce,
                format!(
                    "its alerts follow the operator's routes, because tenant {tenant} has no Alertmanager configuration there"
                ),
            ),
            (state, _) => state,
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
