//! Silences over regions. One silence has the same ID in each region; a matcher on the region label says which have it.

use std::collections::BTreeMap;

use alert::Silence;
use axum::extract::Request;
use http::{Method, StatusCode};
use model::scope::{GLOBAL, SCOPE_LABEL};
use model::{MatchOp, Matcher};
use query::REGION_LABEL;
use serde_json::{Value, json};

use super::{AllRegions, ListSource, RequestRejection, Responses, allows};
use crate::handlers::alertmanager::is_on;
use crate::handlers::alertmanager::silences::{checked, decode, new_id, push_silence, read};

fn not_found() -> RequestRejection {
    RequestRejection::Said(StatusCode::NOT_FOUND, "silence not found".into())
}

/// The regions that gave `responses`; a federation names its own.
fn regions_of<'r>(responses: &'r Responses<'_>) -> Vec<&'r str> {
    let names = |(source, data): &'r (&ListSource, Value)| match data["regions"].as_array() {
        Some(nested) => nested.iter().filter_map(Value::as_str).collect(),
        None => vec![source.name.as_str()],
    };
    responses.iter().flat_map(names).collect()
}

fn region_matcher(regions: &[&str]) -> Value {
    let escaped = |name: &&str| {
        name.chars()
            .flat_map(|c| r"\.+*?()|[]{}^$".contains(c).then_some('\\').into_iter().chain([c]))
            .collect::<String>()
    };
    let value = if let [only] = regions {
        (*only).to_owned()
    } else {
        regions.iter().map(escaped).collect::<Vec<_>>().join("|")
    };
    json!({"name": REGION_LABEL, "value": value, "isRegex": regions.len() > 1, "isEqual": true})
}

/// The matchers that a region stores. A new silence of certain regions mutes global alerts only if it names them: otherwise the
/// maintenance of one region would mute them everywhere.
fn stored_matchers(silence: &Silence) -> Vec<Matcher> {
    let has = |name| silence.matchers.iter().any(|one| one.name() == name);
    let spares_global = silence.id.is_empty() && has(REGION_LABEL) && !has("alertname") && !has(SCOPE_LABEL);
    let not_global = Matcher::new(SCOPE_LABEL, MatchOp::NotEqual, GLOBAL).ok().filter(|_| spares_global);
    silence.matchers.iter().filter(|one| one.name() != REGION_LABEL).cloned().chain(not_global).collect()
}

impl AllRegions {
    /// One silence from its versions, of which `versions` keeps those that are fully in effect, or else the closest to that.
    fn merged(&self, versions: &mut Responses<'_>) -> Option<Value> {
        let rank = |one: &Value| {
            (one["status"]["state"] != "expired", one["annotations"][alert::COPIED_FROM].is_null())
        };
        let (_, best) = versions.iter().max_by_key(|(_, one)| (rank(one), one["updatedAt"].as_str()))?;
        let mut silence = best.clone();
        versions.retain(|(_, one)| rank(one) == rank(&silence));
        let is_region = |matcher: &Value| matcher["name"] == REGION_LABEL;
        let is_everywhere = versions.len() == self.sources.iter().filter(|source| source.is_isobar).count()
            && !versions.iter().filter_map(|(_, one)| one["matchers"].as_array()).flatten().any(is_region);
        let (regions, matchers) = (regions_of(versions), silence.get_mut("matchers")?.as_array_mut()?);
        matchers.retain(|matcher| !is_region(matcher));
        matchers.extend((!is_everywhere).then(|| region_matcher(&regions)));
        silence["regions"] = regions.into();
        Some(silence)
    }

    pub(super) async fn silences(&self) -> Result<Value, RequestRejection> {
        let (filter, mut by_id) = (self.filter()?, BTreeMap::<String, Responses<'_>>::new());
        for (source, mut list) in self
            .send(Method::GET, |source| Some(self.path_for(source, "/api/v2/silences", &["filter"])))
            .await?
        {
            for silence in list.as_array_mut().into_iter().flatten() {
                by_id.entry(silence["id"].to_string()).or_default().push((source, silence.take()));
            }
        }
        let selected = by_id.into_values().filter_map(|mut versions| {
            let silence = self.merged(&mut versions)?;
            let is_selected = versions
                .iter()
                .any(|(source, _)| source.is_selected(&self.params) && allows(&filter, source));
            (is_selected && is_on(&self.params, silence["status"]["state"].as_str()?)).then_some(silence)
        });
        let mut all: Vec<Value> = selected.collect();
        all.sort_by_cached_key(|one| {
            (
                ["pending", "expired"].iter().position(|state| one["status"]["state"] == *state),
                one["endsAt"].to_string(),
            )
        });
        Ok(all.into())
    }

    async fn by_id(&self, method: Method, id: &str) -> Result<Responses<'_>, RequestRejection> {
        checked(id)?;
        let found = self.send(method, |_| Some((format!("/api/v2/silence/{id}"), Vec::new()))).await?;
        if found.is_empty() { Err(not_found()) } else { Ok(found) }
    }

    pub(super) async fn silence(&self, id: &str) -> Result<Value, RequestRejection> {
        self.merged(&mut self.by_id(Method::GET, id).await?).ok_or_else(not_found)
    }

    pub(super) async fn expire_silence(&self, id: &str) -> Result<Value, RequestRejection> {
        Ok(self.report(id, &self.by_id(Method::DELETE, id).await?))
    }

    pub(super) async fn set_silence(&self, request: Request) -> Result<Value, RequestRejection> {
        let mut silence = read(&self.state, request).await?;
        let path = format!("/api/v2/silences?new_id={}", new_id(&self.params)?);
        let (mut starts, mut replaced) = (BTreeMap::new(), None);
        if !silence.id.is_empty() {
            let mut versions = self.by_id(Method::GET, &silence.id).await?;
            let known = decode(self.merged(&mut versions).ok_or_else(not_found)?.to_string().as_bytes())?;
            silence.schedule = silence.schedule.or(known.schedule);
            if known.matchers != silence.matchers {
                replaced = Some(std::mem::take(&mut silence.id));
            } else if known.starts_at / 1_000 == silence.starts_at / 1_000 {
                // Each region started it by its own clock, and would take another start for a new silence.
                starts.extend(versions.iter().filter_map(|(source, one)| {
                    Some((&source.name, alert::parse_date_time(one["startsAt"].as_str()?)?))
                }));
            }
        }
        let stored = stored_matchers(&silence);
        silence.check().map_err(RequestRejection::bad)?;
        let is_target =
            |source: &ListSource| source.is_selected(&self.params) && allows(&silence.matchers, source);
        let request = |source: &ListSource| {
            let matchers = if source.is_federation { &silence.matchers } else { &stored }.clone();
            let starts_at = starts.get(&source.name).copied().unwrap_or(silence.starts_at);
            let mut body = String::new();
            push_silence(&mut body, &Silence { matchers, starts_at, ..silence.clone() }, 0);
            is_target(source).then(|| (path.clone(), body.into_bytes()))
        };
        let created = self.send(Method::POST, request).await?;
        let ids =
            created.iter().filter_map(|(source, response)| Some((source, response["silenceID"].as_str()?)));
        let ids: Vec<_> = ids.collect();
        let Some((_, id)) = ids.iter().max_by_key(|(_, id)| path.ends_with(id)) else {
            return Err(RequestRejection::Said(
                StatusCode::NOT_FOUND,
                "the silence selects no Isobar region".into(),
            ));
        };
        for source in self.sources.iter().filter(|source| !source.is_isobar && is_target(source)) {
            self.note(&source.name, "it is not Isobar; create the silence in its Alertmanager");
        }
        if let Some(old) = replaced {
            self.by_id(Method::DELETE, &old).await?;
        }
        let mut report = self.report(id, &created);
        // A region of an earlier version chooses its own.
        report["otherIDs"] = ids
            .iter()
            .filter(|(_, own)| own != id)
            .map(|(source, own)| (source.name.clone(), *own))
            .collect();
        Ok(report)
    }

    /// Where a change took effect, and where not.
    fn report(&self, id: &str, done: &Responses<'_>) -> Value {
        let warnings = self.missing.list();
        if !warnings.is_empty() {
            tracing::warn!(
                id,
                errors = warnings.join("; "),
                "a change of a silence did not take effect in all regions"
            );
        }
        json!({"silenceID": id, "regions": regions_of(done), "missingRegions": self.missing.regions(), "warnings": warnings})
    }
}
