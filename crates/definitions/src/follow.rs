//! Keeps a region's copy of the catalog up to date.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use model::Failure;

use crate::catalog::{Entry, Head, Index, digest_of};
use crate::peers::{Survey, heads_of};
use crate::records::{Applied, Lost, PROBLEM, Stored, Table, conflict, encode, split_into_batches};
use crate::{Content, Key, Kind, Region, Request, Sharing, Stamp, Transaction, Write, unavailable};

/// How long a lost edit is listed.
const LOST_RETENTION_MS: i64 = 30 * 24 * 3_600_000;
const BRIEF_SYNC_TIMEOUT: Duration = Duration::from_secs(6);
const KEYS_PER_REQUEST: usize = 500;

impl Sharing {
    /// Syncs for a request, whose response shows how far it has got. It goes on in the background.
    pub(crate) async fn sync_briefly(
        self: &Arc<Self>,
        region: &Region,
        edit: Option<(Key, Stamp)>,
    ) {
        let (this, region) = (Arc::clone(self), region.clone());
        let sync = tokio::spawn(async move { this.sync(&region, edit.as_ref()).await });
        let _ = tokio::time::timeout(BRIEF_SYNC_TIMEOUT, sync).await;
    }

    /// Updates the catalog, and puts it in force. After an `edit`, only that must be in force.
    /// Returns whether the region is in sync, and the number of definitions that are not in force.
    pub(crate) async fn sync(&self, region: &Region, edit: Option<&(Key, Stamp)>) -> (bool, usize) {
        let _turn = self.sync_lock.lock().await;
        let has_edit = |(_, stamp): &(Key, Stamp)| {
            (region.head()).is_ok_and(|it| it.value.version.has(*stamp) && !it.value.is_partial)
        };
        if let Some((key, _)) = edit.filter(|edit| has_edit(edit))
            && region.apply(Some(key.clone())).await == Ok(0)
        {
            return (true, 0);
        }

        let earlier = region.head();
        let survey = self.survey().await;
        let followed = self.follow(region, &survey).await;
        let fetched = self.fetch_contents(region, &survey).await;
        let applied = region.apply(None).await;
        let expired = region.expire_lost_edits(self.clock.now_ms()).await;

        let not_in_force = *applied.as_ref().unwrap_or(&0);
        let outcome = (followed.and(fetched).and(applied).and(expired))
            .and_then(|()| region.check_home(&survey, &earlier?.value));
        let problem = outcome.err().map(|failure| failure.message);
        if let Err(error) = region.record_problem(problem.as_deref()).await {
            tracing::warn!(%error, problem, "failed to record the state of shared definitions");
        }
        (problem.is_none(), not_in_force)
    }

    /// Takes the newest catalog that may replace this region's, and notes whether any other region
    /// is still ahead.
    pub(crate) async fn follow(&self, region: &Region, survey: &Survey) -> Result<(), Failure> {
        let own = region.latest_head().await?.value;
        let may_replace = |own: &Head, head: &Head| {
            !head.is_partial && head.covers(own) && (own.is_partial || !own.covers(head))
        };
        let source = heads_of(survey)
            .filter(|(name, head)| region.config.homes.contains(name) && may_replace(&own, head))
            .max_by_key(|(_, head)| head.rank());
        let mut outcome = Ok(());
        if let Some((name, _)) = source {
            outcome = async {
                let theirs: Index = self.request(name, &Request::Index).await?;
                let own = region.index().await?;
                match may_replace(&own.value.head, &theirs.head) {
                    true => (region.replace_index(own, theirs, self.clock.now_ms())).await,
                    false => Ok(()),
                }
            }
            .await
            .map_err(|it| unavailable(format!("failed to follow region {name}: {it}")));
        }

        let Stored { value: own, bytes } = region.head()?;
        let ahead = heads_of(survey).find(|(_, head)| !own.covers(head));
        if let Some((name, _)) = ahead.filter(|_| own.behind.is_none()) {
            let behind = Some(name.clone());
            let head = Head { behind, ..own };
            let committed = region.commit_head(bytes, &head, Vec::new()).await?;
            committed.ok_or_else(conflict)?;
        }
        outcome
    }

    /// Gets the contents that this region lacks from the regions that have them.
    async fn fetch_contents(&self, region: &Region, survey: &Survey) -> Result<(), Failure> {
        let mut missing = region.run_blocking(Region::entries_without_content).await?;
        let mut sources = Vec::from_iter(heads_of(survey));
        sources.sort_by(|(_, a), (_, b)| b.rank().cmp(&a.rank()));

        let mut outcome = Ok(());
        for (name, _) in sources {
            let mut wanted = &std::mem::take(&mut missing)[..];
            while !wanted.is_empty() {
                let keys = wanted.iter().take(KEYS_PER_REQUEST);
                let request = Request::Contents(keys.map(|it| it.value.key.clone()).collect());
                let contents: Vec<Option<Content>> = (self.request(name, &request).await)
                    .unwrap_or_else(|error| {
                        let message = format!("failed to read from region {name}: {error}");
                        outcome = Err(unavailable(message));
                        Vec::new()
                    });
                if contents.is_empty() {
                    missing.extend_from_slice(wanted);
                    break;
                }

                let served;
                (served, wanted) = wanted.split_at(contents.len().min(wanted.len()));
                let mut transaction = Transaction::default();
                for (entry, content) in served.iter().zip(contents) {
                    let Entry { key, digest, .. } = &entry.value;
                    match content.filter(|it| digest_of(&it.0) == *digest) {
                        Some(Content(content)) => {
                            let condition = (Table::Entry.key(key), entry.bytes.clone());
                            transaction.conditions.push(condition);
                            (transaction.writes).push((Table::Content.key(key), Some(content)));
                        }
                        None => missing.push(entry.clone()),
                    }
                }
                region.commit(transaction).await?;
            }
        }
        match missing.is_empty() {
            true => Ok(()),
            false => outcome,
        }
    }
}

impl Region {
    /// Commits `transaction`, and waits until this node sees its outcome. Returns false after a
    /// conflict.
    pub(crate) async fn commit(&self, transaction: Transaction) -> Result<bool, Failure> {
        let Some((key, _)) = transaction.writes.last().cloned() else {
            return Ok(true);
        };
        let is_committed = self.store.commit(transaction).await?;
        self.store.catch_up(&key).await?;
        Ok(is_committed)
    }

    fn entries_without_content(&self) -> Result<Vec<Stored<Entry>>, Failure> {
        let mut missing = Vec::new();
        for Entry { key, .. } in self.list(Table::Entry, None)? {
            if self.may_hold(&key)
                && self.content(&key)?.is_none()
                && let Stored {
                    value: Some(value),
                    bytes,
                } = self.read(&Table::Entry.key(&key))?
            {
                missing.push(Stored { value, bytes });
            }
        }
        Ok(missing)
    }

    async fn replace_index(
        &self,
        own: Stored<Index>,
        theirs: Index,
        now_ms: i64,
    ) -> Result<(), Failure> {
        // Each step is committed whole. A lost edit is recorded before the head forgets it.
        let mut steps: Vec<Vec<Write>> = Vec::new();
        let undone = BTreeMap::from_iter(own.value.edits_missing_from(&theirs));
        for (&key, &entry) in &undone {
            tracing::warn!(definition = %key, "an edit is undone, because the appointed home lacks it");
            let is_secret = key.kind() == Some(Kind::AlertmanagerConfig);
            let lost = Lost {
                key: key.clone(),
                entry: entry.cloned(),
                content: self.content(key)?.filter(|_| !is_secret).map(Content),
                lost_at: now_ms,
            };
            steps.push(vec![(Table::Lost.key(key), Some(encode(&lost)))]);
        }
        let mut lost_left = steps.len();

        let (before, after) = (own.value.by_key(), theirs.by_key());
        let deleted = before.keys().filter(|key| !after.contains_key(*key));
        for key in after.keys().chain(deleted) {
            let (before, after) = (before.get(key), after.get(key));
            if before != after {
                let mut writes = vec![(Table::Entry.key(key), after.map(encode))];
                if before.map(|it| &it.digest) != after.map(|it| &it.digest) {
                    writes.push((Table::Content.key(key), None));
                }
                // Undoing the sharing of a definition leaves it as the local one that it was.
                let applied = || self.read::<Applied>(&Table::Applied.key(key));
                if after.is_none()
                    && undone.contains_key(key)
                    && applied()?.value.is_some_and(|it| it.was_local)
                {
                    writes.push((Table::Applied.key(key), None));
                }
                steps.push(writes);
            }
        }
        // The head changes even if no entry does.
        steps.push(Vec::new());

        let size_of = |(key, value): &Write| key.len() + value.as_ref().map_or(0, Vec::len);
        let batches = split_into_batches(steps, |step| step.iter().map(size_of).sum());
        let (mut bytes, count) = (own.bytes.clone(), batches.len());
        for (at, batch) in batches.into_iter().enumerate() {
            let has_entries = batch.len() > lost_left;
            lost_left = lost_left.saturating_sub(batch.len());
            let head = match has_entries {
                true => Head {
                    is_partial: at + 1 < count,
                    behind: None,
                    ..theirs.head.clone()
                },
                false => own.value.head.clone(),
            };
            let committed = self.commit_head(bytes, &head, batch.concat()).await?;
            bytes = Some(committed.ok_or_else(conflict)?);
        }
        Ok(())
    }

    async fn expire_lost_edits(&self, now_ms: i64) -> Result<(), Failure> {
        let lost: Vec<Lost> = self.run_blocking(|it| it.list(Table::Lost, None)).await?;
        let expired = (lost.iter()).filter(|it| now_ms - it.lost_at > LOST_RETENTION_MS);
        let writes = expired.map(|it| (Table::Lost.key(&it.key), None));
        let transaction = Transaction {
            conditions: Vec::new(),
            writes: writes.take(KEYS_PER_REQUEST).collect(),
        };
        self.commit(transaction).await.map(drop)
    }

    /// Fails unless this region is the home and may edit, or has a home that it can follow. `earlier`
    /// is its head from before the survey, because it may have taken a newer one since.
    pub(crate) fn check_home(&self, survey: &Survey, earlier: &Head) -> Result<(), Failure> {
        const REMEDY: &str = "confirm a home with isobar federation appoint";
        let (own, homes) = (self.head()?.value, &self.config.homes);
        let newest = heads_of(survey).map(|(_, head)| head).chain([&own]);
        let newest = newest.max_by_key(|head| head.rank()).unwrap_or(&own);
        let home = newest.home(homes);
        let head_of_home = survey.iter().find(|(name, _)| name == home);

        let problem = match (head_of_home, &own.behind) {
            _ if !homes.iter().any(|it| it == home) => format!(
                "the home is {home}, which is not in isobar.federation.definitions.homes; add it, or {REMEDY}"
            ),
            (Some((_, Err(error))), _) => format!("the home {home} is not available: {error}"),
            (Some((_, Ok(head))), _) if !head.covers(earlier) => format!(
                "the home {home} lacks edits that region {} has and keeps; {REMEDY}",
                self.name
            ),
            (None, Some(other)) => format!(
                "region {other} has edits or an appointment that region {} lacks; {REMEDY}",
                self.name
            ),
            (None, None) if home != self.name => format!("the home {home} is not listed"),
            _ if own.is_partial => "the definitions are still being copied".to_owned(),
            _ => return Ok(()),
        };
        Err(unavailable(problem))
    }

    async fn record_problem(&self, problem: Option<&str>) -> Result<(), Failure> {
        let value = problem.map(|text| encode(&text));
        if self.store.get(PROBLEM)? == value {
            return Ok(());
        }
        match problem {
            Some(problem) => tracing::warn!(problem, "shared definitions are out of sync"),
            None => tracing::info!("shared definitions are in sync again"),
        }
        let transaction = Transaction {
            conditions: Vec::new(),
            writes: vec![(PROBLEM.to_vec(), value)],
        };
        self.commit(transaction).await.map(drop)
    }
}
