//! Findings: the state of global alerts in other regions, and its effect on this region's
//! notifications.
//!
//! Regions that evaluate the same rules may get data from different source regions. The evaluation
//! with the more complete data takes precedence:
//!
//! | here | in another region | result |
//! |---|---|---|
//! | firing | resolved later, with data from all regions that the alert is based on here | the alert is muted until it is confirmed again |
//! | firing on a partial result | not firing on a complete result | the alert is not notified while that region responds |
//! | firing | unknown, and that region is unreachable | its group is repeated early, in case that region has resolved it |
//! | resolved, or unknown | firing, on data from a region that was missing here | the alert's group is not reported as resolved |
//!
//! Findings are persisted, so those of a region that has become unreachable still count.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{ALERT_RETENTION_MS, GroupId, LogEntry, State};
use crate::alert::{Alert, Evidence, fingerprint};

/// The state of a global alert as one region reports it to the others. Times are in ms.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Finding {
    Firing {
        since: i64,
        /// The regions whose data the alert is based on; see [`Evidence::regions`].
        regions: BTreeSet<String>,
        /// The [hashes](group_hash) of the alert's groups.
        groups: Vec<u64>,
        /// Whether the region that received this report has since resolved the alert on data that
        /// is at least as complete. Set by that region.
        #[serde(default)]
        is_overruled: bool,
    },
    Resolved {
        at: i64,
        /// The regions whose data the resolving evaluation lacked; see [`Evidence::missing`].
        missing: BTreeSet<String>,
    },
}

/// The states of the global alerts in one region, by alert fingerprint.
pub(super) type Findings = BTreeMap<u64, Finding>;

fn group_hash((route, labels): &GroupId) -> u64 {
    fingerprint(&labels.with_label("__route__", route))
}

impl Alert {
    /// Returns the details of the rule evaluation that resolved the alert, or `None` if the alert
    /// still fires or merely expired.
    fn evaluation_that_resolved_alert(&self, now: i64) -> Option<&Evidence> {
        self.evidence.as_deref().filter(|evidence| self.is_resolved(now) && evidence.at >= self.ends_at)
    }
}

impl Finding {
    fn overrides_firing_alert(&self, alert: &Alert, now: i64) -> bool {
        let (Self::Resolved { at, missing }, Some(evidence)) = (self, &alert.evidence) else { return false };
        !alert.is_resolved(now) && *at > evidence.at && missing.is_disjoint(&evidence.regions)
    }

    /// Whether the other region reports the alert as firing, but the local `alert` has since been
    /// resolved with data from all regions that the report is based on.
    fn is_overridden_by_resolved_alert(&self, alert: &Alert, now: i64) -> bool {
        let (Self::Firing { since, regions, .. }, Some(evidence)) =
            (self, alert.evaluation_that_resolved_alert(now))
        else {
            return false;
        };
        evidence.at > *since && evidence.missing.is_disjoint(regions)
    }

    /// Whether two reported alert states are equal apart from `is_overruled`, which is set locally.
    fn eq_ignoring_local_flag(&self, other: &Self) -> bool {
        match (self, other) {
            (
                Self::Firing { since, regions, groups, .. },
                Self::Firing { since: a, regions: b, groups: c, .. },
            ) => (since, regions, groups) == (a, b, c),
            _ => self == other,
        }
    }
}

impl State {
    /// Returns the states of this region's global alerts, for other regions to merge.
    pub(super) fn local_global_alert_states(&self, now: i64) -> Findings {
        let mut groups: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for (id, group) in self.groups.iter().filter(|(id, _)| model::scope::is_global(&id.1)) {
            let hash = group_hash(id);
            group.alerts.keys().for_each(|fingerprint| groups.entry(*fingerprint).or_default().push(hash));
        }

        let findings = self.alerts.iter().filter_map(|(fingerprint, alert)| {
            let finding = if alert.is_resolved(now) {
                Finding::Resolved {
                    at: alert.ends_at,
                    missing: alert.evaluation_that_resolved_alert(now)?.missing.clone(),
                }
            } else {
                let evidence = alert
                    .evidence
                    .as_ref()
                    .filter(|_| !self.is_resolved_in_peer_region(*fingerprint, now))?;
                let groups = groups.remove(fingerprint).unwrap_or_default();
                Finding::Firing {
                    since: alert.starts_at,
                    regions: evidence.regions.clone(),
                    groups,
                    is_overruled: false,
                }
            };
            Some((*fingerprint, finding))
        });
        findings.collect()
    }

    /// Replaces the stored states of the global alerts in `region` with those that it has just
    /// reported.
    pub(super) fn merge_peer_alert_states(&mut self, region: &str, findings: &Findings, now: i64) {
        // A reported resolution is kept as long as it overrules a local firing alert: the other
        // region deletes its resolved alert, while this region may keep resending the alert for
        // days.
        let alerts = &self.alerts;
        self.findings.retain(|(fingerprint, finding_region), existing| {
            finding_region != region
                || findings.contains_key(fingerprint)
                || alerts.get(fingerprint).is_some_and(|alert| existing.overrides_firing_alert(alert, now))
        });

        for (fingerprint, finding) in findings {
            let key = (*fingerprint, region.to_owned());
            if self.findings.get(&key).is_none_or(|existing| !existing.eq_ignoring_local_flag(finding)) {
                self.findings.insert(key, finding.clone());
            }
        }
        self.flag_outdated_peer_alerts(now);
    }

    /// Keeps only the alert states reported by `regions`. This drops those of retired regions and
    /// of regions that no longer evaluate global rules.
    pub fn retain_peer_alert_states(&mut self, regions: &BTreeSet<String>) {
        self.findings.retain(|(_, region), _| regions.contains(region));
    }

    /// Flags the alerts that other regions report as firing but that this region has since
    /// resolved, so that those reports stay overruled after the local alert is deleted.
    fn flag_outdated_peer_alerts(&mut self, now: i64) {
        let alerts = &self.alerts;
        self.findings.update_matching_entries(
            |(fingerprint, _), finding| {
                matches!(finding, Finding::Firing { is_overruled: false, .. })
                    && alerts
                        .get(fingerprint)
                        .is_some_and(|alert| finding.is_overridden_by_resolved_alert(alert, now))
            },
            |finding| {
                if let Finding::Firing { is_overruled, .. } = finding {
                    *is_overruled = true;
                }
            },
        );
    }

    /// Whether the alert fires in this region only because it has missed a resolution that another
    /// region reported.
    pub(super) fn is_resolved_in_peer_region(&self, fingerprint: u64, now: i64) -> bool {
        let entries = self
            .findings
            .range((fingerprint, String::new())..)
            .take_while(|((other, _), _)| *other == fingerprint);
        let mut findings = entries.map(|(_, finding)| finding);
        self.alerts
            .get(&fingerprint)
            .is_some_and(|alert| findings.any(|finding| finding.overrides_firing_alert(alert, now)))
    }

    /// Returns, for each group in `due`, the alerts that fire in another region but not in this
    /// one.
    pub(super) fn alerts_firing_only_in_other_regions(
        &mut self,
        due: &[GroupId],
        now: i64,
    ) -> BTreeMap<GroupId, BTreeSet<u64>> {
        let global: BTreeMap<u64, &GroupId> =
            due.iter().filter(|id| model::scope::is_global(&id.1)).map(|id| (group_hash(id), id)).collect();
        let mut disputed: BTreeMap<GroupId, BTreeSet<u64>> = BTreeMap::new();
        if global.is_empty() {
            return disputed;
        }

        self.flag_outdated_peer_alerts(now);
        for ((fingerprint, _), finding) in self.findings.iter() {
            let Finding::Firing { groups, is_overruled: false, .. } = finding else { continue };
            if self.alerts.get(fingerprint).is_none_or(|alert| alert.is_resolved(now))
                || self.is_resolved_in_peer_region(*fingerprint, now)
            {
                for id in groups.iter().filter_map(|hash| global.get(hash)) {
                    disputed.entry((*id).clone()).or_default().insert(*fingerprint);
                }
            }
        }
        disputed
    }

    /// Whether a rule evaluation has confirmed the alert since this region's last outage, and no
    /// later evaluation has failed to confirm it. Always true for alerts that are not global.
    pub(super) fn is_confirmed_by_evaluation(&self, alert: &Alert) -> bool {
        alert
            .evidence
            .as_ref()
            .is_none_or(|evidence| evidence.is_current && evidence.at >= self.running_since)
    }

    /// Whether the alert fires in this region based on data from only some regions, but does not
    /// fire in a region that evaluated its rule on complete data.
    pub(super) fn is_alert_refuted_by_complete_evaluation(
        &self,
        fingerprint: u64,
        alert: &Alert,
        now: i64,
    ) -> bool {
        let is_partial = alert.evidence.as_ref().is_some_and(|evidence| !evidence.missing.is_empty());
        let name = alert.labels.get("alertname").unwrap_or_default();
        let refutes = |(region, complete): (&String, &BTreeSet<String>)| {
            complete.contains(name)
                && !matches!(self.findings.get(&(fingerprint, region.clone())), Some(Finding::Firing { .. }))
        };
        is_partial && !alert.is_resolved(now) && self.complete_elsewhere.iter().any(refutes)
    }

    /// Whether an unreachable region may send a resolved notification for the alert group `group`,
    /// because that region has not reported `alert` as firing.
    pub(super) fn unreachable_peer_may_resolve_group(&self, group: &GroupId, alert: &Alert) -> bool {
        // A group with a `source_region` label is resolved only by a region that can read that
        // source, and such a region sees this alert too.
        if !model::scope::is_global(&group.1) || group.1.get(model::scope::SOURCE_REGION_LABEL).is_some() {
            return false;
        }
        self.unreachable_regions.iter().any(|region| {
            let finding = self.findings.get(&(alert.fingerprint(), region.clone()));
            !matches!(finding, Some(Finding::Firing { .. }))
        })
    }

    /// Whether a global alert is past its end time, and its rule has not been evaluated since this
    /// region's last outage.
    pub(super) fn awaits_evaluation_after_outage(&self, alert: &Alert, now: i64) -> bool {
        alert.evidence.is_some()
            && !alert.is_resolved(now)
            && alert.ends_at <= now
            && alert.updated_at < self.running_since
    }

    /// Whether an alert is too old for a first notification: no recent rule evaluation has
    /// confirmed it, the notification log entry `last_entry` does not list it, and other regions
    /// would already have deleted its resolution.
    pub(super) fn is_too_old_to_notify(
        &self,
        alert: &Alert,
        last_entry: Option<&LogEntry>,
        now: i64,
    ) -> bool {
        let is_old = alert.evidence.as_ref().is_some_and(|evidence| now - evidence.at > ALERT_RETENTION_MS);
        is_old
            && !alert.is_resolved(now)
            && !self.is_confirmed_by_evaluation(alert)
            && last_entry.is_none_or(|entry| !entry.firing.contains(&alert.fingerprint()))
    }
}
