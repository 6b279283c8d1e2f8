//! The series that a request may read.

use std::fmt;
use std::sync::Arc;

use crate::{Failure, Labels, Matcher};

/// The maximum number of alternatives.
const MAX_ALTERNATIVES: usize = 1_000;
/// The maximum size of a restriction times the number of selectors that it is added to.
const MAX_ADDED_BYTES: usize = 16 << 20;

/// Limits a request to the series that satisfy all matchers of at least one alternative. The
/// default allows every series.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restriction {
    /// `None` allows every series. Otherwise, neither the list nor any alternative is empty.
    alternatives: Option<Arc<[Vec<Matcher>]>>,
}

impl Restriction {
    /// Allows the series that match any of `selectors`, or all series if there is no selector.
    ///
    /// # Errors
    /// The restriction is too large.
    pub fn any_of(selectors: Vec<Vec<Matcher>>) -> Result<Self, Failure> {
        if selectors.is_empty() || selectors.iter().any(Vec::is_empty) {
            return Ok(Self::default());
        }
        check_alternative_count(selectors.len())?;
        let mut alternatives: Vec<Vec<Matcher>> = Vec::new();
        for selector in selectors {
            if !alternatives.contains(&selector) {
                alternatives.push(selector);
            }
        }
        Ok(Self {
            alternatives: Some(alternatives.into()),
        })
    }

    /// Allows the series that both restrictions allow.
    ///
    /// # Errors
    /// The result is too large.
    pub fn and(&self, other: &Self) -> Result<Self, Failure> {
        let Some(others) = &other.alternatives else {
            return Ok(self.clone());
        };
        check_alternative_count(self.alternatives().len() * others.len())?;
        other.check_size(self.alternatives().len())?;
        Self::any_of(self.restrict_selectors(others)?)
    }

    /// Whether every series is allowed.
    pub fn allows_all(&self) -> bool {
        self.alternatives.is_none()
    }

    /// Returns the alternatives, or none if every series is allowed.
    pub fn alternatives(&self) -> &[Vec<Matcher>] {
        self.alternatives.as_deref().unwrap_or_default()
    }

    /// Whether `matchers` already contain an alternative, and so select only allowed series.
    pub fn is_part_of(&self, matchers: &[Matcher]) -> bool {
        let is_contained = |it: &Vec<Matcher>| it.iter().all(|one| matchers.contains(one));
        self.allows_all() || self.alternatives().iter().any(is_contained)
    }

    /// Returns selectors that together select the allowed series of `matchers`. A series can match
    /// several of them; see [`Restriction::is_allowed_before`].
    pub fn restrict_selector(&self, matchers: &[Matcher]) -> Vec<Vec<Matcher>> {
        if self.is_part_of(matchers) {
            return vec![matchers.to_vec()];
        }
        // The metric name stays last, where the parser puts it.
        let prepend = |alternative: &Vec<Matcher>| {
            let added = alternative.iter().filter(|it| !matchers.contains(it));
            added.chain(matchers).cloned().collect()
        };
        self.alternatives().iter().map(prepend).collect()
    }

    /// Applies [`Restriction::restrict_selector`] to each of `selectors`.
    ///
    /// # Errors
    /// The result is too large.
    pub fn restrict_selectors(
        &self,
        selectors: &[Vec<Matcher>],
    ) -> Result<Vec<Vec<Matcher>>, Failure> {
        self.check_size(selectors.len())?;
        let restricted = selectors.iter().map(|it| self.restrict_selector(it));
        Ok(restricted.flatten().collect())
    }

    /// Whether an alternative before the one at `index` allows the series with `labels`. A reader
    /// that skips such series sees each series once.
    pub fn is_allowed_before(&self, index: usize, labels: &Labels) -> bool {
        let matches = |it: &Matcher| it.matches(labels.get(it.name()).unwrap_or(""));
        let mut earlier = self.alternatives().iter().take(index);
        earlier.any(|alternative| alternative.iter().all(matches))
    }

    /// Checks that the restriction can be added to `selectors` selectors.
    ///
    /// # Errors
    /// That would take too much memory.
    pub fn check_size(&self, selectors: usize) -> Result<(), Failure> {
        let matchers = self.alternatives().iter().flatten();
        let bytes = matchers.map(|it| size_of::<Matcher>() + it.name().len() + it.value().len());
        if bytes.sum::<usize>().saturating_mul(selectors) > MAX_ADDED_BYTES {
            return Err(Failure::invalid(format!(
                "the label restrictions add more than {} MiB to the {selectors} selectors of the request",
                MAX_ADDED_BYTES >> 20
            )));
        }
        Ok(())
    }
}

fn check_alternative_count(count: usize) -> Result<(), Failure> {
    if count > MAX_ALTERNATIVES {
        return Err(Failure::invalid(format!(
            "the label restrictions combine to {count} selectors, the limit is {MAX_ALTERNATIVES}"
        )));
    }
    Ok(())
}

/// Writes the alternatives as selectors. Different restrictions have different texts.
impl fmt::Display for Restriction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, alternative) in self.alternatives().iter().enumerate() {
            let quote =
                |it: &Matcher| format!("{:?}{}{:?}", it.name(), it.match_op().as_str(), it.value());
            let matchers: Vec<String> = alternative.iter().map(quote).collect();
            let separator = if index == 0 { "" } else { " or " };
            write!(f, "{separator}{{{}}}", matchers.join(","))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn any_value_of(name: &str, count: usize) -> Restriction {
        let selectors = (0..count).map(|value| vec![Matcher::equal(name, value.to_string())]);
        Restriction::any_of(selectors.collect()).unwrap()
    }

    #[test]
    fn restrictions_combine_to_every_pair_of_alternatives() {
        let both = any_value_of("a", 2).and(&any_value_of("b", 2)).unwrap();
        assert_eq!(
            both.to_string(),
            r#"{"a"="0","b"="0"} or {"a"="1","b"="0"} or {"a"="0","b"="1"} or {"a"="1","b"="1"}"#
        );
        assert_eq!(Restriction::default().and(&both).unwrap(), both);
        assert_eq!(both.and(&Restriction::default()).unwrap(), both);
    }

    #[test]
    fn oversized_restrictions_are_rejected() {
        let error = any_value_of("a", 40).and(&any_value_of("b", 40));
        assert!(error.unwrap_err().message.contains("1600 selectors"));
        let selectors = vec![vec![Matcher::equal("job", "x")]; 1_000];
        assert!(
            any_value_of("a", 1_000)
                .restrict_selectors(&selectors)
                .is_err()
        );
    }
}
