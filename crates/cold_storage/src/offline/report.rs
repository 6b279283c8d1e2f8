//! Says which days, deletions and tenants a recovery can and cannot vouch for.

use std::collections::BTreeSet;

use model::TenantId;
use model::time::format_rfc3339;
use storage::cold::ColdObject;
use storage::format_day_as_date;

use super::Recovery;

/// Formats days as ranges of dates.
fn format_days(days: impl IntoIterator<Item = i64>) -> String {
    let days = Vec::from_iter(BTreeSet::from_iter(days));
    let format_run = |run: &[i64]| match run {
        [first, .., last] => format!(
            "{} to {}",
            format_day_as_date(*first),
            format_day_as_date(*last)
        ),
        _ => format_day_as_date(run[0]),
    };
    Vec::from_iter(days.chunk_by(|a, b| a + 1 == *b).map(format_run)).join(", ")
}

fn format_tenants<'a>(tenants: impl IntoIterator<Item = &'a TenantId>) -> String {
    Vec::from_iter(tenants.into_iter().map(TenantId::as_str)).join(", ")
}

/// Lines under a heading. Those without content are left out.
struct Section(Vec<String>);

impl Section {
    fn new(heading: &str) -> Self {
        Self(vec![heading.to_owned()])
    }

    fn add(&mut self, subject: &str, content: &str) {
        (self.0).extend((!content.is_empty()).then(|| format!("  {subject}: {content}")));
    }
}

impl Recovery<'_> {
    /// Returns the lines of the report.
    pub fn report(&self) -> Vec<String> {
        let (mut vouched, mut doubts) = (
            Section::new("Recovered:"),
            Section::new("NOT recovered, or uncertain:"),
        );
        self.describe_days(&mut vouched, &mut doubts);
        self.describe_deletions(&mut vouched, &mut doubts);

        let known = BTreeSet::from_iter(self.shards.iter().flat_map(|it| it.tenants.clone()));
        let with_days = self.tenants_with_days.as_ref().unwrap_or(&known);
        vouched.add("tenants", &format_tenants(with_days));
        doubts.add(
            "tenants without a cold day",
            &format_tenants(known.difference(with_days)),
        );
        let heirs = Vec::from_iter(self.cluster.heirs.iter().cloned()).join(", ");
        let subject =
            "clusters that were recovered from this one, and may have newer days and deletions";
        doubts.add(subject, &heirs);
        let conflict = ColdObject::key_prefix(self.cluster.id) + "conflict";
        // A recovery writes that object too.
        if self.cluster.listing.0.contains_key(&conflict) && heirs.is_empty() {
            let doubt =
                "a copy of the cluster has used the bucket too, so this may be the state of either";
            doubts.add("days and deletions", doubt);
        }
        let others = "silences, stored rules, dashboards, tenants' Alertmanager configurations, metadata and exemplars";
        doubts.add("never in the bucket", others);
        [vec![self.cluster.describe()], vouched.0, doubts.0].concat()
    }

    fn describe_days(&self, vouched: &mut Section, doubts: &mut Section) {
        let (recovered, lacking) = self.recovered_and_incomplete_days();
        let complete = format_days(recovered.difference(&lacking).copied());
        vouched.add(
            "complete days",
            if complete.is_empty() {
                "none"
            } else {
                &complete
            },
        );
        let incomplete = format_days(recovered.intersection(&lacking).copied());
        doubts.add("days that lack some series or samples", &incomplete);
        let absent = format_days(lacking.difference(&recovered).copied());
        doubts.add("days without any samples", &absent);
        for ((day, shard), problem) in &self.lost {
            doubts.add(
                &format!("shard {shard}, {}", format_day_as_date(*day)),
                problem,
            );
        }

        let subject = match self.includes_unconfirmed {
            true => {
                "days from unconfirmed objects, in which deleted and expired samples MAY HAVE COME BACK"
            }
            false => {
                "days with an object that may have deleted or expired samples, which --include-unconfirmed adds"
            }
        };
        doubts.add(
            subject,
            &format_days(self.unconfirmed.iter().map(|(day, _)| *day)),
        );
    }

    fn describe_deletions(&self, vouched: &mut Section, doubts: &mut Section) {
        let time = format_rfc3339(self.cluster.manifest.time_ms / 1000 * 1000);
        vouched.add(
            "deletions",
            &format!("all that were made until {time} stay in effect"),
        );
        doubts.add(
            "deletions",
            &format!("any after {time} are unknown; repeat them"),
        );

        let floor = self.shards.iter().map(|shard| shard.floor).max();
        let mut retention = "the cluster's settings are kept".to_owned();
        if let Some(floor) = floor.filter(|floor| *floor != i64::MIN) {
            retention += &format!(
                ", and samples before {} stay expired",
                format_rfc3339(floor)
            );
        }
        vouched.add("retention", &retention);
        if self.shards.iter().any(|shard| shard.has_retention_rules) {
            let advice = "start with the same isobar.retention, or samples that it has expired may come back";
            doubts.add("retention rules", advice);
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn consecutive_days_form_one_range() {
        assert_eq!(
            super::format_days([5, 0, 1, 2, 1]),
            "1970-01-01 to 1970-01-03, 1970-01-06"
        );
    }
}
