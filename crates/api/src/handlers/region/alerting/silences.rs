//! Manages silences that span several regions. A silence has the same ID in each region. Clients
//! restrict it to regions by [matchers](crate::handlers::region_matchers), which are stored as its
//! [`SilenceScope`].

use std::collections::{BTreeMap, BTreeSet};

use alert::{LatestSilences, RegionSilencesResponse, Silence, SilenceScope};
use axum::extract::Request;
use futures::future::{join, join_all};
use http::StatusCode;
use model::{Matcher, TenantId};
use query::REGION_LABEL;
use serde_json::{Value, json};

use super::{
    MultiRegionRequest, RegionSource, RequestRejection, Responses, alert_matchers_select_region,
};
use crate::handlers::alertmanager::parse_bool_param_defaulting_to_true;
use crate::handlers::alertmanager::silences::{
    decode_silence, new_silence_id, read_and_validate_silence, silence_to_json, validate_silence_id,
};
use crate::handlers::region::alerting_call::AlertingCall;
use crate::handlers::region::silence_repair::SilenceRepair;
use crate::handlers::region_matchers::{
    MutedGlobalAlerts, build_silence_region_matchers, is_region_matcher,
    matchers_select_global_alerts_of_region,
};

/// The names of the global alerts that each region evaluates, for the regions that have reported
/// them.
type GlobalAlertNames<'s> = BTreeMap<&'s str, BTreeSet<String>>;

fn silence_not_found_error() -> RequestRejection {
    RequestRejection::Message(StatusCode::NOT_FOUND, "silence not found".into())
}

/// Returns the names of the regions that sent `responses`. For a nested federation, these are the
/// names of the regions behind it.
fn responding_region_names<'r>(responses: &'r Responses<'_>) -> Vec<&'r str> {
    let names = |(source, data): &'r (&RegionSource, Value)| match data["regions"].as_array() {
        Some(nested) => nested.iter().filter_map(Value::as_str).collect(),
        None => vec![source.name.as_str()],
    };
    responses.iter().flat_map(names).collect()
}

fn silence_from_json(silence: &Value) -> Result<Silence, RequestRejection> {
    decode_silence(silence.to_string().as_bytes())
}

fn has_region_matcher(silence: &Value) -> bool {
    silence_from_json(silence).is_ok_and(|silence| silence.matchers.iter().any(is_region_matcher))
}

/// Removes the outdated ones from the regions' `versions` of a silence, and returns the latest
/// version. Unexpired versions outrank expired ones, and originals outrank copies.
fn retain_current_silence_versions(versions: &mut Responses<'_>) -> Option<Value> {
    let is_live = |version: &Value| version["status"]["state"] != "expired";
    let rank = |version: &Value| {
        (
            is_live(version),
            version["annotations"][alert::COPIED_FROM].is_null(),
        )
    };
    let latest = versions
        .iter()
        .max_by_key(|(_, version)| (rank(version), version["updatedAt"].as_str()))?
        .1
        .clone();
    versions.retain(|(_, version)| {
        rank(version) == rank(&latest)
            && (!is_live(version) || version["endsAt"] == latest["endsAt"])
    });
    Some(latest)
}

impl MultiRegionRequest {
    /// Returns the regions to show for a silence: the regions in its scope, except any that
    /// responded without the current version of the silence.
    fn displayed_silence_regions(
        &self,
        versions: &Responses<'_>,
        scope: &SilenceScope,
    ) -> Vec<String> {
        let is_current = |name: &String| versions.iter().any(|(source, _)| source.name == *name);
        let missing = self.missing.missing_region_names();
        let lacks_silence = |name: &String| {
            let source = self.sources.iter().find(|source| source.name == *name);
            source.is_some_and(|source| {
                source.is_federation
                    || source.is_isobar && !is_current(name) && !missing.contains(name)
            })
        };
        let mut names: BTreeSet<String> = scope
            .regions
            .iter()
            .filter(|name| !lacks_silence(name))
            .cloned()
            .collect();

        let is_original = |(_, version): &&(&RegionSource, Value)| {
            version["annotations"][alert::COPIED_FROM].is_null()
        };
        let originals: Responses<'_> = versions.iter().filter(is_original).cloned().collect();
        names.extend(
            responding_region_names(&originals)
                .into_iter()
                .map(str::to_owned),
        );
        names.into_iter().collect()
    }

    /// Runs `request`, and concurrently fetches the names of the global alerts that each region
    /// evaluates.
    async fn run_while_fetching_global_alert_names<T>(
        &self,
        request: impl Future<Output = T>,
    ) -> (T, GlobalAlertNames<'_>) {
        let mut calls = Vec::new();
        for source in self
            .sources
            .iter()
            .filter(|source| source.is_isobar && !source.is_federation)
        {
            calls.push(async move {
                let call = AlertingCall::ListRegionSilences {
                    known_version: None,
                };
                let response = source
                    .send_alertmanager_call(&self.state, self.tenant.as_ref(), call)
                    .await;
                // Failures are ignored here: `request` already reports unavailable regions.
                let response = response
                    .ok()
                    .filter(|response| response.status().is_success())?;
                let stored: RegionSilencesResponse =
                    serde_json::from_slice(response.body()).ok()?;
                Some((
                    source.name.as_str(),
                    stored.state.unwrap_or_default().global_alerts,
                ))
            });
        }
        let (outcome, names) = join(request, join_all(calls)).await;
        (outcome, names.into_iter().flatten().collect())
    }

    /// Returns which alerts of global (multi-region) rules `silence` mutes. A region that has not
    /// reported the names of its global alerts is assumed to evaluate any of them.
    fn muted_global_alerts(
        &self,
        silence: &Silence,
        versions: &Responses<'_>,
        names: &GlobalAlertNames<'_>,
    ) -> MutedGlobalAlerts {
        let may_evaluate = |source: &RegionSource| match names.get(source.name.as_str()) {
            Some(names) => silence.may_mute_global_alerts(names),
            None => source.is_isobar && silence.is_applicable_to_global_alerts(),
        };
        if !self.sources.iter().any(may_evaluate) {
            return MutedGlobalAlerts::NotApplicable;
        }

        // A silence that was created directly in one region mutes only the global alerts that this
        // region evaluates: only silences created through a multi-region frontend are copied to
        // other regions.
        let scope = silence.scope();
        if scope.regions.is_empty() && !versions.iter().any(|(source, _)| may_evaluate(source)) {
            return MutedGlobalAlerts::Nothing;
        }
        scope
            .source_regions
            .map_or(MutedGlobalAlerts::All, |regions| {
                MutedGlobalAlerts::SourceRegions(regions.into_iter().collect())
            })
    }

    /// Returns the matchers to show for `silence`, the latest of `versions`. They include region
    /// matchers that describe where it mutes alerts.
    fn displayed_silence_matchers(
        &self,
        silence: &Silence,
        versions: &Responses<'_>,
        names: &GlobalAlertNames<'_>,
    ) -> Option<Vec<Matcher>> {
        let scope = silence.scope();
        // Show the silence's matchers without adding region matchers in two cases: a nested
        // multi-region frontend has already added them, or the silence is a copy of one that was
        // created directly in a region and so has no region scope.
        let is_nested = matches!(&versions[..], [(source, version)] if source.is_federation && has_region_matcher(version));
        if is_nested || silence.is_copy_from_peer_region() && scope.regions.is_empty() {
            return Some(silence.matchers.clone());
        }

        let listed = self.displayed_silence_regions(versions, &scope);
        let covers = |source: &RegionSource| match versions
            .iter()
            .find(|(other, _)| other.name == source.name)
        {
            Some((_, version)) if source.is_federation => !has_region_matcher(version),
            _ => listed.contains(&source.name),
        };
        let is_restricted = !scope.regions.is_empty() && scope.source_regions.is_some();
        let is_everywhere = !is_restricted
            && self
                .sources
                .iter()
                .filter(|source| source.is_isobar)
                .all(covers);

        let mut matchers = silence.user_written_matchers();
        matchers.retain(|matcher| !is_region_matcher(matcher));
        matchers.extend(build_silence_region_matchers(
            &listed,
            is_everywhere,
            self.muted_global_alerts(silence, versions, names),
        )?);
        Some(matchers)
    }

    /// Merges the versions of a silence that the regions returned into one, and removes the
    /// outdated ones from `versions`.
    fn merge_silence_versions(
        &self,
        versions: &mut Responses<'_>,
        names: &GlobalAlertNames<'_>,
    ) -> Option<Value> {
        let mut merged = retain_current_silence_versions(versions)?;
        let mut silence = silence_from_json(&merged).ok()?;
        silence.matchers = self.displayed_silence_matchers(&silence, versions, names)?;
        merged["matchers"] =
            serde_json::from_str::<Value>(&silence_to_json(&silence)).ok()?["matchers"].take();
        merged["regions"] = responding_region_names(versions).into();
        Some(merged)
    }

    pub(super) async fn list_silences(&self) -> Result<Value, RequestRejection> {
        let filter = self.parse_filter_matchers()?;
        let mut by_id = BTreeMap::<String, Responses<'_>>::new();
        let lists = self.send_alertmanager_call_to_regions(|source| {
            Some(AlertingCall::ListSilences(
                self.filter_params_for_region(source, &["filter"]),
            ))
        });
        let (lists, names) = self.run_while_fetching_global_alert_names(lists).await;
        for (source, mut list) in lists? {
            for silence in list.as_array_mut().into_iter().flatten() {
                by_id
                    .entry(silence["id"].to_string())
                    .or_default()
                    .push((source, silence.take()));
            }
        }

        let selected = by_id.into_values().filter_map(|mut versions| {
            let silence = self.merge_silence_versions(&mut versions, &names)?;
            let is_selected = versions.iter().any(|(source, _)| {
                source.is_selected_by_params(&self.params)
                    && alert_matchers_select_region(&filter, source)
            });
            (is_selected
                && parse_bool_param_defaulting_to_true(
                    &self.params,
                    silence["status"]["state"].as_str()?,
                ))
            .then_some(silence)
        });

        let mut silences: Vec<Value> = selected.collect();
        silences.sort_by_cached_key(|silence| {
            (
                ["pending", "expired"]
                    .iter()
                    .position(|state| silence["status"]["state"] == *state),
                silence["endsAt"].to_string(),
            )
        });
        Ok(silences.into())
    }

    async fn send_silence_request_to_regions(
        &self,
        id: &str,
        call_for: fn(String) -> AlertingCall,
    ) -> Result<Responses<'_>, RequestRejection> {
        validate_silence_id(id)?;
        let responses = self
            .send_alertmanager_call_to_regions(|_| Some(call_for(id.to_owned())))
            .await?;
        if responses.is_empty() {
            Err(silence_not_found_error())
        } else {
            Ok(responses)
        }
    }

    pub(super) async fn get_silence(&self, id: &str) -> Result<Value, RequestRejection> {
        Ok(self.find_silence(id).await?.0)
    }

    /// Fetches a silence from all regions. Returns it merged for display, together with the current
    /// version of each region.
    async fn find_silence(&self, id: &str) -> Result<(Value, Responses<'_>), RequestRejection> {
        let (versions, names) = self
            .run_while_fetching_global_alert_names(
                self.send_silence_request_to_regions(id, AlertingCall::GetSilence),
            )
            .await;
        let mut versions = versions?;
        Ok((
            self.merge_silence_versions(&mut versions, &names)
                .ok_or_else(silence_not_found_error)?,
            versions,
        ))
    }

    pub(super) async fn expire_silence(&self, id: &str) -> Result<Value, RequestRejection> {
        Ok(self.build_silence_change_response(
            id,
            &self
                .send_silence_request_to_regions(id, AlertingCall::ExpireSilence)
                .await?,
        ))
    }

    pub(super) async fn create_or_update_silence(
        &self,
        request: Request,
    ) -> Result<Value, RequestRejection> {
        let mut silence = read_and_validate_silence(&self.state, request).await?;
        silence.remove_scope_annotations();
        silence.validate().map_err(RequestRejection::bad_request)?;
        let new_id = new_silence_id(&self.params)?;
        let old_id = std::mem::take(&mut silence.id);
        if old_id.is_empty() {
            return self.build_post_silence_response(
                &new_id,
                &self.create_silence(silence, &new_id).await?,
            );
        }

        let (existing, versions) = self.find_silence(&old_id).await?;
        let existing = silence_from_json(&existing)?;
        silence.schedule = silence.schedule.or(existing.schedule);
        if existing.matchers == silence.matchers {
            let keeps_start = existing.starts_at / 1_000 == silence.starts_at / 1_000;
            let updated = self
                .update_silence(&silence, &versions, keeps_start, &new_id)
                .await?;
            return self.build_post_silence_response(&new_id, &updated);
        }

        let created = self.create_silence(silence, &new_id).await?;
        if !created.is_empty() {
            self.send_silence_request_to_regions(&old_id, AlertingCall::ExpireSilence)
                .await?;
        }
        self.build_post_silence_response(&new_id, &created)
    }

    /// Posts to each region the silence that `silence_for` returns for it, if any.
    async fn post_silences(
        &self,
        new_id: &str,
        silence_for: impl Fn(&RegionSource) -> Option<Silence>,
    ) -> Result<Responses<'_>, RequestRejection> {
        self.send_alertmanager_call_to_regions(|source| {
            let silence = Box::new(silence_for(source)?);
            Some(AlertingCall::SetSilence {
                silence,
                new_id: new_id.to_owned(),
            })
        })
        .await
    }

    /// Updates a silence in the regions that have its current `versions`. The background repair of
    /// silences delivers the change to the other regions.
    async fn update_silence(
        &self,
        changed: &Silence,
        versions: &Responses<'_>,
        keeps_start: bool,
        new_id: &str,
    ) -> Result<Responses<'_>, RequestRejection> {
        let silence_for = |source: &RegionSource| {
            let (_, stored) = versions
                .iter()
                .find(|(other, _)| other.name == source.name)?;
            let stored = silence_from_json(stored)
                .ok()
                .filter(|_| source.is_selected_by_params(&self.params))?;
            let mut silence = changed.clone();
            silence.copy_scope_annotations_from(&stored);
            // If the update does not change the silence's start, keep the start time stored in each
            // region: it was set by that region's clock, and a different one would make the region
            // create a new silence.
            let starts_at = if keeps_start {
                stored.starts_at
            } else {
                changed.starts_at
            };
            Some(Silence {
                id: stored.id,
                matchers: stored.matchers,
                starts_at,
                ..silence
            })
        };
        self.post_silences(new_id, silence_for).await
    }

    /// Returns the values of the `source_region` label of global alerts to which `matchers` and the
    /// request's selected regions restrict a new silence, or `None` if it is unrestricted.
    fn source_regions_for_new_silence(&self, matchers: &[Matcher]) -> Option<Vec<String>> {
        let selects_all = self
            .sources
            .iter()
            .all(|source| source.is_selected_by_params(&self.params));
        if selects_all
            && matchers
                .iter()
                .all(|matcher| matcher.name() != REGION_LABEL)
        {
            return None;
        }
        let direct = self
            .sources
            .iter()
            .filter(|source| !source.is_federation && source.is_selected_by_params(&self.params));
        let names = direct
            .map(|source| source.name.clone())
            .chain(selects_all.then(String::new));
        Some(
            names
                .filter(|name| matchers_select_global_alerts_of_region(matchers, name))
                .collect(),
        )
    }

    async fn create_silence(
        &self,
        silence: Silence,
        id: &str,
    ) -> Result<Responses<'_>, RequestRejection> {
        let is_target = |source: &RegionSource| {
            source.is_selected_by_params(&self.params)
                && alert_matchers_select_region(&silence.matchers, source)
        };
        // Leave nested multi-region frontends out of the silence's regions, because each of them
        // assigns the silence to the regions behind it.
        let direct = self
            .sources
            .iter()
            .filter(|source| !source.is_federation && is_target(source));
        let regions: Vec<String> = direct.map(|source| source.name.clone()).collect();

        let mut stored = silence.clone();
        stored
            .matchers
            .retain(|matcher| !is_region_matcher(matcher));
        stored.scope_silence_to_regions(
            regions,
            self.source_regions_for_new_silence(&silence.matchers),
            self.tenant.as_ref().map(TenantId::to_string),
        );
        let silence_for = |source: &RegionSource| {
            is_target(source).then(|| {
                if source.is_federation {
                    &silence
                } else {
                    &stored
                }
                .clone()
            })
        };
        let mut created = self.post_silences(id, silence_for).await;

        let is_unstored = match &created {
            Ok(responses) => responses.is_empty(),
            Err(rejection) => matches!(rejection, RequestRejection::Api(_)),
        };
        if is_unstored {
            let copies = self.copy_silence_to_global_rule_regions(stored, id).await;
            if !copies.is_empty() {
                created = Ok(copies);
            }
        }

        for source in self
            .sources
            .iter()
            .filter(|source| !source.is_isobar && is_target(source))
        {
            self.record_missing_region(
                &source.name,
                "it is not Isobar; create the silence in its Alertmanager",
            );
        }
        created
    }

    /// If none of a silence's target regions could store it, copies it to the regions that evaluate
    /// global rules, so that it still mutes the global alerts about the target regions.
    async fn copy_silence_to_global_rule_regions(
        &self,
        silence: Silence,
        id: &str,
    ) -> Responses<'_> {
        let Some(region) = silence.scope().regions.into_iter().next() else {
            return Vec::new();
        };
        let now = self.state.clock.now_ms();
        let silence = Silence {
            id: id.to_owned(),
            starts_at: silence.starts_at.max(now),
            updated_at: now,
            ..silence
        };
        let mut latest = LatestSilences::default();
        latest.add_region_silences(&region, &[silence], self.state.settings.tenancy_enabled);

        let mut copies = Vec::new();
        for source in SilenceRepair::default()
            .repair_region_silences(&self.state, &self.sources, latest)
            .await
        {
            // Silence repair (synchronization between regions) may have sent only other silences to
            // the region, so check that the region has the new silence.
            let call = AlertingCall::GetSilence(id.to_owned());
            let response = source
                .send_alertmanager_call(&self.state, self.tenant.as_ref(), call)
                .await;
            if response.is_ok_and(|response| response.status().is_success()) {
                copies.push((source, json!({"silenceID": id})));
            }
        }
        copies
    }

    /// Builds the response to the creation or update of a silence from the responses of the
    /// regions.
    fn build_post_silence_response(
        &self,
        new_id: &str,
        responses: &Responses<'_>,
    ) -> Result<Value, RequestRejection> {
        let ids = responses
            .iter()
            .filter_map(|(source, response)| Some((source, response["silenceID"].as_str()?)));
        let ids: Vec<_> = ids.collect();
        let Some((_, id)) = ids.iter().max_by_key(|(_, id)| *id == new_id) else {
            return Err(RequestRejection::Message(
                StatusCode::NOT_FOUND,
                "the silence selects no Isobar region".into(),
            ));
        };

        let mut response_body = self.build_silence_change_response(id, responses);
        // Also report the silence IDs that differ from the requested one, because the response of a
        // region decides which ID the silence has there.
        response_body["otherIDs"] = ids
            .iter()
            .filter(|(_, region_id)| region_id != id)
            .map(|(source, region_id)| (source.name.clone(), *region_id))
            .collect();
        Ok(response_body)
    }

    /// Builds a response that lists the regions in which the change of a silence took effect, and
    /// those in which it did not.
    fn build_silence_change_response(&self, id: &str, responses: &Responses<'_>) -> Value {
        let warnings = self.missing.warning_messages();
        if !warnings.is_empty() {
            tracing::warn!(
                id,
                errors = warnings.join("; "),
                "a change of a silence did not take effect in all regions"
            );
        }
        json!({"silenceID": id, "regions": responding_region_names(responses), "missingRegions": self.missing.missing_region_names(), "warnings": warnings})
    }
}
