//! The binary encoding of rule group and alert status, for responses to peers and for the stored
//! `keep_firing` records.

use model::wire::Wire;

use crate::evaluation::AlertState;
use crate::view::{AlertView, AlertingView, GroupView, Health, RuleView};

/// The version of the encoding. Data with any other version is rejected.
const VERSION: u8 = 1;
/// The version of group views that are followed by the reasons for their holds.
const VERSION_WITH_HOLDS: u8 = 2;

macro_rules! structs {
    ($($type:ident { $($field:ident),* $(; $omitted:ident)? })*) => {$(
        impl Wire for $type {
            fn write_to(&self, out: &mut Vec<u8>) {
                $(self.$field.write_to(out);)*
            }

            fn read_from(input: &mut &[u8]) -> Option<Self> {
                Some(Self { $($field: Wire::read_from(input)?,)* $($omitted: String::new())? })
            }
        }
    )*};
}

structs! {
    GroupView { tenant, name, file, token, interval, limit, rules, last_evaluation, evaluation_time }
    RuleView { name, query, labels, health, last_error, last_evaluation, evaluation_time, alerting; held }
    AlertingView { state, duration, keep_firing_for, annotations, alerts }
    AlertView { labels, annotations, state, active_at, keep_firing_since, value; held }
}

/// Implements [`Wire`] for fieldless enums, which are encoded as the index of the variant.
macro_rules! choices {
    ($($type:ty: $($value:path),*;)*) => {$(
        impl Wire for $type {
            fn write_to(&self, out: &mut Vec<u8>) {
                out.extend([$($value),*].iter().position(|value| value == self).map(|at| at as u8));
            }

            fn read_from(input: &mut &[u8]) -> Option<Self> {
                [$($value),*].get(usize::from(u8::read_from(input)?)).copied()
            }
        }
    )*};
}

choices! {
    Health: Health::Unknown, Health::Ok, Health::Err;
    AlertState: AlertState::Inactive, AlertState::Pending, AlertState::Firing;
}

/// Encodes `value`, preceded by the version byte.
pub(crate) fn encode_versioned_rule_status(value: &impl Wire) -> Vec<u8> {
    model::wire::encode_with_version_byte(VERSION, value)
}

/// Decodes the output of [`encode_versioned_rule_status`]. Returns `None` if the bytes are corrupt
/// or have another version.
pub(crate) fn decode_versioned_rule_status<T: Wire>(bytes: &[u8]) -> Option<T> {
    model::wire::decode_with_version_byte(VERSION, bytes)
}

fn hold_reasons(groups: &mut [GroupView]) -> impl Iterator<Item = &mut String> {
    let rules = groups.iter_mut().flat_map(|group| &mut group.rules);
    rules.flat_map(|rule| {
        let alerts = rule.alerting.iter_mut().flat_map(|view| &mut view.alerts);
        alerts.map(|alert| &mut alert.held).chain([&mut rule.held])
    })
}

pub(crate) fn encode_group_views(mut groups: Vec<GroupView>) -> Vec<u8> {
    let reasons = Vec::from_iter(hold_reasons(&mut groups).map(std::mem::take));
    model::wire::encode_with_version_byte(VERSION_WITH_HOLDS, &(groups, reasons))
}

pub(crate) fn decode_group_views(bytes: &[u8]) -> Option<Vec<GroupView>> {
    let (mut groups, reasons): (Vec<_>, Vec<String>) =
        model::wire::decode_with_version_byte(VERSION_WITH_HOLDS, bytes)?;
    for (field, reason) in hold_reasons(&mut groups).zip(reasons) {
        *field = reason;
    }
    Some(groups)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use model::Labels;

    use super::*;

    #[test]
    fn rule_status_encoding_round_trips_and_truncated_input_is_rejected() {
        let labels = Labels::from_pairs([("a", "b"), ("c", "ü")]).unwrap();
        let alert = AlertView {
            labels: labels.clone(),
            annotations: Labels::empty(),
            state: AlertState::Firing,
            active_at: -5,
            keep_firing_since: Some(7),
            value: 1.5,
            held: String::new(),
        };
        let alerting = AlertingView {
            state: Some(AlertState::Pending),
            duration: 60.0,
            keep_firing_for: 0.0,
            annotations: labels.clone(),
            alerts: vec![alert],
        };
        let rule = |alerting| RuleView {
            name: "r".into(),
            query: "up".into(),
            labels: BTreeMap::from([("a".into(), String::new())]),
            health: Health::Err,
            last_error: "no".into(),
            held: String::new(),
            last_evaluation: 5,
            evaluation_time: 0.25,
            alerting,
        };
        let group = GroupView {
            tenant: "t".into(),
            name: "g".into(),
            file: "f".into(),
            token: "t".into(),
            interval: 15.0,
            limit: 3,
            rules: vec![rule(None), rule(Some(alerting))],
            last_evaluation: 6,
            evaluation_time: 0.5,
        };

        let groups = vec![group.clone(), group];
        let bytes = encode_versioned_rule_status(&groups);
        let mut held = groups.clone();
        hold_reasons(&mut held)
            .enumerate()
            .for_each(|(n, reason)| *reason = n.to_string());
        assert_eq!(
            decode_group_views(&encode_group_views(held.clone())),
            Some(held)
        );
        assert_eq!(decode_group_views(&bytes), None);

        for cut in 0..bytes.len() {
            assert_eq!(
                decode_versioned_rule_status::<Vec<GroupView>>(&bytes[..cut]),
                None,
                "cut at {cut}"
            );
        }
        // A huge element count is rejected without allocating.
        assert_eq!(
            decode_versioned_rule_status::<Vec<GroupView>>(&[VERSION, 255, 255, 255, 255]),
            None
        );
    }
}
