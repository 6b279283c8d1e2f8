//! Puts the definitions of the catalog in force in a region.

use std::collections::BTreeSet;

use model::Failure;

use crate::catalog::{CONTENT_FORMAT, Entry, digest_of};
use crate::records::{Applied, Stored, TRIES, Table, conflict, encode, split_into_batches};
use crate::{Key, Kind, Plan, Region, State, Transaction};

/// An allowance for the records that accompany a content in a transaction.
const RECORD_BYTES: usize = 200;

/// Everything that a region has under one key.
pub(crate) struct Slot {
    key: Key,
    pub(crate) entry: Stored<Option<Entry>>,
    applied: Stored<Option<Applied>>,
    /// The digest of the content that is in force.
    pub(crate) local: Option<String>,
}

/// What a region must do with a [`Slot`].
enum Step {
    /// Nothing, because of this state. `None` means that the definition is not for the region.
    Rest(Option<(State, String)>),
    /// Replace its record of what it has applied.
    Record(Option<Applied>),
    /// Put the content of the entry in force.
    Store,
    /// Delete the content that it has put in force.
    Delete,
}

impl Slot {
    /// Whether the content in force came from the catalog.
    fn is_applied(&self) -> bool {
        let applied = self.applied.value.as_ref();
        self.local.is_some() && applied.is_some_and(|it| it.digest == self.local)
    }

    /// Whether the region has a definition of its own under this key.
    pub(crate) fn is_local(&self, region: &str) -> bool {
        let (Some(local), entry) = (&self.local, self.entry_for(region)) else {
            return false;
        };
        let is_shared = |(entry, _): (&Entry, _)| {
            let replaces = entry.replaces.as_ref();
            entry.digest == *local || replaces.is_some_and(|(at, it)| at == region && it == local)
        };
        !self.is_applied() && !entry.is_some_and(is_shared)
    }

    /// Returns the entry if it is for `region`, with the name under which it is.
    pub(crate) fn entry_for<'a>(&'a self, region: &'a str) -> Option<(&'a Entry, &'a str)> {
        let entry = self.entry.value.as_ref()?;
        let former = self.applied.value.as_ref().map(|it| it.region.as_str());
        let mut names = [region].into_iter().chain(former);
        Some((entry, names.find(|name| entry.regions.contains(name))?))
    }

    /// Returns the record after the content of the entry was stored, or rejected for a reason.
    fn record_after(&self, region: &str, rejection: Option<String>) -> Option<Applied> {
        let (entry, name) = self.entry_for(region)?;
        Some(Applied {
            key: self.key.clone(),
            digest: match rejection {
                None => Some(entry.digest.clone()),
                Some(_) => self.local.clone(),
            },
            region: name.to_owned(),
            was_local: (self.applied.value.as_ref())
                .map_or(self.local.is_some(), |it| it.was_local),
            rejection: rejection.map(|reason| (entry.digest.clone(), reason)),
        })
    }
}

impl Region {
    pub(crate) fn slot(&self, key: &Key) -> Result<Slot, Failure> {
        loop {
            let applied = self.read(&Table::Applied.key(key))?;
            let local = self.local_digest(key)?;
            // A content that was applied meanwhile must not pass for a local one.
            if self.store.get(&Table::Applied.key(key))? == applied.bytes {
                return Ok(Slot {
                    key: key.clone(),
                    entry: self.read(&Table::Entry.key(key))?,
                    applied,
                    local,
                });
            }
        }
    }

    fn local_digest(&self, key: &Key) -> Result<Option<String>, Failure> {
        Ok(self.store.read_local(key)?.map(|it| digest_of(&it)))
    }

    /// Fails if this region cannot have `entry`, whatever its content is.
    fn check_entry(&self, entry: &Entry) -> Result<(), String> {
        match entry.key.kind().filter(|_| entry.format <= CONTENT_FORMAT) {
            None => Err("it needs a newer version of Isobar".to_owned()),
            Some(kind) if !self.config.shares(kind) => {
                Err("isobar.federation.definitions.alertmanager_configs is not enabled".to_owned())
            }
            Some(_) => self.check_tenant(&entry.key),
        }
    }

    fn next_step(&self, slot: &Slot) -> Result<Step, Failure> {
        let rest = |state, reason: &str| Ok(Step::Rest(Some((state, reason.to_owned()))));
        let Some((entry, _)) = slot.entry_for(&self.name) else {
            return Ok(match slot.applied.value {
                None => Step::Rest(None),
                Some(_) if slot.is_applied() => Step::Delete,
                Some(_) => Step::Record(None),
            });
        };
        if let Err(reason) = self.check_entry(entry) {
            return rest(State::Rejected, &reason);
        }
        if slot.is_local(&self.name) {
            return rest(State::Clash, "a local definition has the same name");
        }
        if slot.local.as_ref() == Some(&entry.digest) {
            let record = slot.record_after(&self.name, None);
            return match record == slot.applied.value {
                true => rest(State::InForce, ""),
                false => Ok(Step::Record(record)),
            };
        }
        match self.content(&slot.key)? {
            Some(_) => Ok(Step::Store),
            None => rest(
                State::Pending,
                "no other region has sent its content; if the home has lost it, store it again",
            ),
        }
    }

    /// Returns the state of a definition here, and the reason unless it is in force. Returns `None`
    /// if it is not for this region.
    pub(crate) fn state_of(&self, slot: &Slot) -> Result<Option<(State, String)>, Failure> {
        let digest = slot.entry.value.as_ref().map(|it| &it.digest);
        let rejection = (slot.applied.value.as_ref()).and_then(|it| it.rejection.as_ref());
        let mut state = match (self.next_step(slot)?, rejection) {
            (Step::Rest(state), _) => state,
            (Step::Delete | Step::Record(None), _) => None,
            (Step::Record(Some(_)), _) => Some((State::InForce, String::new())),
            (Step::Store, Some((rejected, reason))) if Some(rejected) == digest => {
                Some((State::Rejected, reason.clone()))
            }
            (Step::Store, _) => Some((State::Pending, "it is not stored yet".to_owned())),
        };
        if let Some((State::Rejected | State::Pending, reason)) = &mut state
            && slot.local.is_some()
            && slot.local.as_ref() != digest
        {
            reason.push_str("; an earlier version stays in force");
        }
        Ok(state)
    }

    /// Applies one definition, or all. Returns the number of those that are then not in force.
    pub(crate) async fn apply(&self, only: Option<Key>) -> Result<usize, Failure> {
        for _ in 0..TRIES {
            let only = only.clone();
            let (work, mut not_in_force) = self.run_blocking(|it| it.find_work(only)).await?;
            let size_of = |(slot, _): &(Slot, Step)| {
                let entry = slot.entry.value.as_ref().map_or(0, |it| it.size);
                entry + 3 * slot.entry.bytes.as_ref().map_or(0, Vec::len) + RECORD_BYTES
            };

            let mut is_complete = true;
            for batch in split_into_batches(work, size_of) {
                match self.run_blocking(move |it| it.plan_batch(&batch)).await? {
                    Some((transaction, rejected)) => {
                        not_in_force += rejected;
                        is_complete &= self.commit(transaction).await?;
                    }
                    None => is_complete = false,
                }
            }
            if is_complete {
                return Ok(not_in_force);
            }
        }
        Err(conflict())
    }

    /// Returns the steps to take, and the number of definitions that rest without being in force.
    fn find_work(&self, only: Option<Key>) -> Result<(Vec<(Slot, Step)>, usize), Failure> {
        let mut keys = BTreeSet::from_iter(only);
        if keys.is_empty() {
            let entries: Vec<Entry> = self.list(Table::Entry, None)?;
            let applied: Vec<Applied> = self.list(Table::Applied, None)?;
            keys.extend(entries.into_iter().map(|it| it.key));
            keys.extend(applied.into_iter().map(|it| it.key));
        }
        let (mut work, mut not_in_force) = (Vec::new(), 0);
        for key in keys {
            let slot = self.slot(&key)?;
            match self.next_step(&slot)? {
                Step::Rest(None | Some((State::InForce, _))) => {}
                Step::Rest(Some(_)) => not_in_force += 1,
                step => work.push((slot, step)),
            }
        }
        // Deletions make room within the limits.
        work.sort_by_key(|(_, step)| !matches!(step, Step::Delete));
        Ok((work, not_in_force))
    }

    /// Returns the transaction that takes the steps, and the number of rejected definitions. Returns
    /// `None` if the steps are outdated.
    fn plan_batch(&self, batch: &[(Slot, Step)]) -> Result<Option<(Transaction, usize)>, Failure> {
        let mut changes = Vec::new();
        for (Slot { key, .. }, step) in batch {
            match step {
                Step::Store => match self.content(key)? {
                    None => return Ok(None),
                    content => changes.push((key.clone(), content)),
                },
                Step::Delete => changes.push((key.clone(), None)),
                Step::Rest(_) | Step::Record(_) => {}
            }
        }
        let Plan {
            mut transaction,
            rejections,
        } = self.store.plan_local(&changes)?;

        let (mut rejections, mut rejected) = (rejections.into_iter(), 0);
        for (slot, step) in batch {
            let key = &slot.key;
            // The conditions of the plan cover only changes after it.
            if self.local_digest(key)? != slot.local {
                return Ok(None);
            }
            let record = match step {
                Step::Rest(_) => continue,
                Step::Record(record) => record.clone(),
                Step::Store | Step::Delete => {
                    let mut reason = rejections.next().flatten();
                    // The message of a parser can quote a secret, and readers see this one.
                    if reason.is_some() && key.kind() == Some(Kind::AlertmanagerConfig) {
                        reason = Some("it is invalid for the version of Isobar there".to_owned());
                    }
                    slot.record_after(&self.name, reason)
                }
            };
            let rejection = record.as_ref().and_then(|it| it.rejection.as_ref());
            rejected += usize::from(rejection.is_some());
            if let Some((_, reason)) = rejection.filter(|_| record != slot.applied.value) {
                tracing::warn!(definition = %key, reason, "rejected a shared definition");
            }
            transaction.conditions.extend([
                (Table::Entry.key(key), slot.entry.bytes.clone()),
                (Table::Applied.key(key), slot.applied.bytes.clone()),
            ]);
            if record != slot.applied.value {
                let write = (Table::Applied.key(key), record.as_ref().map(encode));
                transaction.writes.push(write);
            }
        }
        Ok(Some((transaction, rejected)))
    }
}
