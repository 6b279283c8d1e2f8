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
use crate::alert::{Alert, Evidence, fingerprint_alert_labels};

/// The state of a global (multi-region) alert as one region reports it to the other regions. Times
/// are in ms.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Finding {
    Firing {
        since: i64,
        /// The regions whose data the alert is based on; see [`Evidence::regions`].
        regions: BTreeSet<String>,
        /// The [hashes](hash_alert_group_id) of the notification groups that the alert belongs to.
        groups: Vec<u64>,
        /// Whether this report of a firing alert from another region is outdated, because the local
        /// region has since resolved the alert on data that is at least as complete. Set by the
        /// local region.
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

fn hash_alert_group_id((route, labels): &GroupId) -> u64 {
    fingerprint_alert_labels(&labels.with_label("__route__", route))
}

impl Alert {
    /// Returns the details of the rule evaluation that resolved the alert, or `None` if the alert
    /// still fires or merely expired.
    fn evaluation_that_resolved_alert(&self, now: i64) -> Option<&Evidence> {
        self.evidence
            .as_deref()
            .filter(|evidence| self.is_resolved(now) && evidence.at >= self.ends_at)
    }
}

impl Finding {
    fn overrides_firing_alert(&self, alert: &Alert, now: i64) -> bool {
        let (Self::Resolved { at, missing }, Some(evidence)) = (self, &alert.evidence) else {
            return false;
        };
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

    /// Whether two reports of an alert's state in another region are equal, ignoring
    /// `is_overruled`, which the receiving region sets.
    fn eq_ignoring_overruled_flag(&self, other: &Self) -> bool {
        match (self, other) {
            (
                Self::Firing {
                    since,
                    regions,
                    groups,
                    ..
                },
                Self::Firing {
                    since: a,
                    regions: b,
                    groups: c,
                    ..
                },
            ) => (since, regions, groups) == (a, b, c),
            _ => self == other,
        }
    }
}

impl State {
    /// Returns the states of this region's global alerts, for other regions to merge.
    pub(super) fn multi_region_alert_states_in_this_region(&self, now: i64) -> Findings {
        let mut groups: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for (id, group) in self
            .groups
            .iter()
            .filter(|(id, _)| model::scope::has_global_rule_scope_label(&id.1))
        {
            let hash = hash_alert_group_id(id);
            group
                .alerts
                .keys()
                .for_each(|fingerprint| groups.entry(*fingerprint).or_default().push(hash));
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
        // Keep another region's report that an alert has resolved, even if that region no longer
        // lists it, as long as it mutes the same alert firing here. That region deletes its
        // resolved alert, while this region's rule may keep resending the alert for days.
        let alerts = &self.alerts;
        self.findings
            .retain(|(fingerprint, finding_region), existing| {
                finding_region != region
                    || findings.contains_key(fingerprint)
                    || alerts
                        .get(fingerprint)
                        .is_some_and(|alert| existing.overrides_firing_alert(alert, now))
            });

        for (fingerprint, finding) in findings {
            let key = (*fingerprint, region.to_owned());
            if self
                .findings
                .get(&key)
                .is_none_or(|existing| !existing.eq_ignoring_overruled_flag(finding))
            {
                self.findings.insert(key, finding.clone());
            }
        }
        self.flag_outdated_peer_alerts(now);
    }

    /// Forgets the alert states reported by all regions other than `regions`: by removed regions,
    /// and by those that no longer evaluate global (multi-region) rules.
    pub fn retain_peer_alert_states(&mut self, regions: &BTreeSet<String>) {
        self.findings
            .retain(|(_, region), _| regions.contains(region));
    }

    /// Marks another region's report of a firing alert as outdated if this region has since
    /// resolved that alert, so that the report is still ignored after the local alert is deleted.
    fn flag_outdated_peer_alerts(&mut self, now: i64) {
        let alerts = &self.alerts;
        self.findings.update_matching_entries(
            |(fingerprint, _), finding| {
                matches!(
                    finding,
                    Finding::Firing {
                        is_overruled: false,
                        ..
                    }
                ) && alerts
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

    /// Whether the alert still fires in this region although another region has resolved it in a
    /// later rule evaluation, on data that is at least as complete.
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

    /// Returns, for each alert group that is `due` for a notification, the alerts that fire in
    /// another region but not in this one.
    pub(super) fn alerts_firing_only_in_other_regions(
        &mut self,
        due: &[GroupId],
        now: i64,
    ) -> BTreeMap<GroupId, BTreeSet<u64>> {
        let global: BTreeMap<u64, &GroupId> = due
            .iter()
            .filter(|id| model::scope::has_global_rule_scope_label(&id.1))
            .map(|id| (hash_alert_group_id(id), id))
            .collect();
        let mut disputed: BTreeMap<GroupId, BTreeSet<u64>> = BTreeMap::new();
        if global.is_empty() {
            return disputed;
        }

        self.flag_outdated_peer_alerts(now);
        for ((fingerprint, _), finding) in self.findings.iter() {
            let Finding::Firing {
                groups,
                is_overruled: false,
                ..
            } = finding
            else {
                continue;
            };
            if self
                .alerts
                .get(fingerprint)
                .is_none_or(|alert| alert.is_resolved(now))
                || self.is_resolved_in_peer_region(*fingerprint, now)
            {
                for id in groups.iter().filter_map(|hash| global.get(hash)) {
                    disputed
                        .entry((*id).clone())
                        .or_default()
                        .insert(*fingerprint);
                }
            }
        }
        disputed
    }

    /// Whether a rule evaluation has confirmed the alert since this region's last outage, and no
    /// later evaluation has failed to confirm it. Always true for alerts that are not global.
    pub(super) fn is_alert_confirmed_by_rule_evaluation(&self, alert: &Alert) -> bool {
        alert
            .evidence
            .as_ref()
            .is_none_or(|evidence| evidence.is_current && evidence.at >= self.running_since)
    }

    /// Whether the alert fires in this region based on data from only some regions, but does not
    /// fire in a region that evaluated its rule on complete data.
    pub(super) fn is_alert_inactive_in_region_with_complete_data(
        &self,
        fingerprint: u64,
        alert: &Alert,
        now: i64,
    ) -> bool {
        let is_partial = alert
            .evidence
            .as_ref()
            .is_some_and(|evidence| !evidence.missing.is_empty());
        let name = alert.labels.get("alertname").unwrap_or_default();
        let refutes = |(region, complete): (&String, &BTreeSet<String>)| {
            complete.contains(name)
                && !matches!(
                    self.findings.get(&(fingerprint, region.clone())),
                    Some(Finding::Firing { .. })
                )
        };
        is_partial && !alert.is_resolved(now) && self.complete_elsewhere.iter().any(refutes)
    }

    /// Whether an unreachable region may send a resolved notification for the alert group `group`,
    /// because that region has not reported `alert` as firing.
    pub(super) fn may_unreachable_region_resolve_alert_group(
        &self,
        group: &GroupId,
        alert: &Alert,
    ) -> bool {
        // An alert group with a `source_region` label cannot be wrongly resolved elsewhere: only a
        // region that can read the named region's data resolves it, and such a region sees this
        // alert too.
        if !model::scope::has_global_rule_scope_label(&group.1)
            || group.1.get(model::scope::SOURCE_REGION_LABEL).is_some()
        {
            return false;
        }
        self.unreachable_regions.iter().any(|region| {
            let finding = self.findings.get(&(alert.fingerprint(), region.clone()));
            !matches!(finding, Some(Finding::Firing { .. }))
        })
    }

    /// Whether a global alert is past its end time, and its rule has not been evaluated since this
    /// region's last outage.
    pub(super) fn is_alert_awaiting_rule_evaluation_after_outage(
        &self,
        alert: &Alert,
        now: i64,
    ) -> bool {
        alert.evidence.is_some()
            && !alert.is_resolved(now)
            && alert.ends_at <= now
            && alert.updated_at < self.running_since
    }

    /// Whether an alert is too old for a first notification: no recent rule evaluation has
    /// confirmed it, the notification log entry `last_entry` does not list it, and other regions
    /// would already have deleted its resolution.
    pub(super) fn is_alert_too_old_for_first_notification(
        &self,
        alert: &Alert,
        last_entry: Option<&LogEntry>,
        now: i64,
    ) -> bool {
        let is_old = alert
            .evidence
            .as_ref()
            .is_some_and(|evidence| now - evidence.at > ALERT_RETENTION_MS);
        is_old
            && !alert.is_resolved(now)
            && !self.is_alert_confirmed_by_rule_evaluation(alert)
            && last_entry.is_none_or(|entry| !entry.firing.contains(&alert.fingerprint()))
    }
}
