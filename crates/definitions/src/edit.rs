//! The reads and edits of users, on any node or frontend.

use std::sync::Arc;

use model::{Code, Failure};
use serde::{Deserialize, Serialize};

use crate::apply::Slot;
use crate::catalog::{CONTENT_FORMAT, Entry, Head, digest_of};
use crate::peers::{HEAD_TIMEOUT, Survey, heads_of};
use crate::records::{Stored, TRIES, Table, conflict, encode, random_number};
use crate::{Content, Key, Region, Regions, Request, Sharing, Stamp, unavailable};

/// The limits of a tenant. Every node of every region keeps all shared definitions.
const MAX_DEFINITIONS: usize = 10_000;
const MAX_TOTAL_MIB: usize = 64;
const MAX_AUTHOR_CHARS: usize = 200;

/// A change of a shared definition.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Edit {
    /// The definition.
    pub key: Key,
    /// Its new content, or `None` to delete it.
    pub content: Option<Content>,
    /// Its new regions, or `None` to keep them.
    pub regions: Option<Regions>,
    /// The name of the user.
    pub author: String,
    /// See [`Entry::replaces`].
    replaces: Option<(String, String)>,
}

impl Edit {
    /// Creates the edit of a user.
    pub fn new(key: Key, content: Option<Vec<u8>>, regions: Option<Regions>, author: &str) -> Self {
        Self {
            key,
            content: content.map(Content),
            regions,
            author: author.to_owned(),
            replaces: None,
        }
    }
}

impl Sharing {
    /// Whether an edit of `key` that names no regions changes a shared definition: one that
    /// [`read`](Self::read) lists here, unless a local one has the same name.
    pub async fn is_shared(&self, key: &Key) -> Result<bool, Failure> {
        if !key.kind().is_some_and(|kind| self.config().shares(kind)) {
            return Ok(false);
        }
        let Ok(region) = self.region() else {
            return Ok(self.cluster.is_none());
        };
        let (head, mut slot) = (region.head()?.value, region.slot(key)?);
        if slot.is_local(&region.name) {
            return Ok(false);
        }
        // A catalog that is behind must not turn the edit into a local definition.
        if slot.entry.value.is_none() {
            let request = Request::Entry(key.clone());
            let entries = self.request_all(&request, HEAD_TIMEOUT).await.into_iter();
            let mut entries = entries.filter_map(|(_, entry)| entry.ok().flatten());
            slot.entry.value =
                entries.find(|it: &Entry| head.is_partial || !head.version.has(it.stamp));
        }
        Ok(region.lists(&head, &slot))
    }

    /// Returns the shared definitions that match `pattern`: on a follower those for its region, and
    /// elsewhere all. See [`Request::Read`].
    pub async fn read(
        &self,
        pattern: &Key,
        first_lines: bool,
    ) -> Result<Vec<(Key, Content)>, Failure> {
        let found = self.read_for_any_region(pattern, first_lines).await?;
        let Some(region) = self.region().ok().filter(|_| !found.is_empty()) else {
            return Ok(found);
        };
        let keep_listed = |region: &Region| {
            let (head, mut listed) = (region.head()?.value, Vec::new());
            for (key, content) in found {
                if region.lists(&head, &region.slot(&key)?) {
                    listed.push((key, content));
                }
            }
            Ok(listed)
        };
        region.run_blocking(keep_listed).await
    }

    /// Like [`read`](Self::read), for whichever regions they are.
    pub async fn read_for_any_region(
        &self,
        pattern: &Key,
        first_lines: bool,
    ) -> Result<Vec<(Key, Content)>, Failure> {
        if !pattern.kind().is_some_and(|it| self.config().shares(it)) {
            return Ok(Vec::new());
        }
        let pattern = pattern.clone();
        if self.cluster.is_some() {
            let read = move |region: &Region| region.read_contents(&pattern, first_lines);
            return self.region()?.run_blocking(read).await;
        }

        let (survey, homes) = (self.survey().await, self.config().homes);
        let source =
            heads_of(&survey).max_by_key(|(name, head)| (head.rank(), *name == head.home(&homes)));
        let (name, _) = source.ok_or_else(|| {
            let reasons = survey.iter().filter_map(|(name, head)| {
                Some(format!("region {name}: {}", head.as_ref().err()?))
            });
            let reasons = Vec::from_iter(reasons).join("; ");
            unavailable(format!("no region has the shared definitions: {reasons}"))
        })?;
        let request = Request::Read {
            pattern,
            first_lines,
        };
        let read = self.request(name, &request).await;
        read.map_err(|it| unavailable(format!("failed to read from region {name}: {it}")))
    }

    /// Makes `edit` at the home. Returns warnings about the regions where it is not in force, or
    /// `None` if there was nothing to delete.
    pub async fn edit(self: &Arc<Self>, mut edit: Edit) -> Result<Option<Vec<String>>, Failure> {
        let config = self.enabled_config()?;
        check_kind_is_shared(&config, &edit.key)?;
        let region = self.cluster.as_ref().map(|_| self.region()).transpose()?;
        let survey = self.survey().await;
        let mut heads = Vec::from_iter(heads_of(&survey).map(|(_, head)| head.clone()));
        if let Some(region) = &region {
            heads.push(region.head()?.value);
            let slot = region.slot(&edit.key)?;
            let is_local = slot.is_local(&region.name);
            edit.replaces = (slot.local.filter(|_| is_local)).map(|it| (region.name.clone(), it));
        }
        let newest = heads.iter().max_by_key(|head| head.rank());
        let home = newest.map_or(config.homes[0].as_str(), |it| it.home(&config.homes));

        let (key, names_regions) = (edit.key.clone(), edit.regions.is_some());
        let stamp = match region.filter(|it| it.name == home) {
            Some(region) => self.edit_at_home(&region, &survey, edit).await,
            None if !config.homes.iter().any(|it| it == home) => Err(unavailable(
                "it is not in isobar.federation.definitions.homes",
            )),
            None => match survey.iter().find(|(name, _)| name == home) {
                Some((_, Err(error))) => Err(unavailable(format!("it is not available: {error}"))),
                _ => self.request(home, &Request::Edit(edit)).await,
            },
        };
        let stamp = stamp.map_err(|failure| {
            let message = format!("failed to change a shared definition in the home region {home}");
            match failure.code {
                Code::Invalid => Failure::invalid(format!("{message}: {failure}")),
                _ => unavailable(format!("{message}: {failure}")),
            }
        })?;
        match stamp {
            Some(stamp) => self.confirm_edit(key, stamp, names_regions).await.map(Some),
            None => Ok(None),
        }
    }

    /// Commits `edit`, if this region is the home and no region in `survey` is ahead of it.
    pub(crate) async fn edit_at_home(
        &self,
        region: &Region,
        survey: &Survey,
        edit: Edit,
    ) -> Result<Option<Stamp>, Failure> {
        check_kind_is_shared(&region.config, &edit.key)?;
        region.check_tenant(&edit.key).map_err(Failure::invalid)?;
        let mut last_edit = self.last_edit.lock().await;
        self.follow(region, survey).await?;
        region.check_home(survey, &Head::default())?;
        let edit = Arc::new(edit);

        let mut stamp = None;
        for _ in 0..TRIES {
            let Stored { value: head, bytes } = region.head()?;
            // The last attempt may have been committed, with only its response lost.
            if stamp.is_some_and(|it| head.version.has(it)) {
                return Ok(stamp);
            }
            if head.home(&region.config.homes) != region.name
                || head.behind.is_some()
                || head.is_partial
            {
                return Err(unavailable("it is no longer the home; try again"));
            }

            let next = match last_edit.filter(|it| head.version.count_of(it.writer) == it.count) {
                Some(Stamp { writer, count }) => Stamp {
                    writer,
                    count: count + 1,
                },
                None => Stamp {
                    writer: random_number(),
                    count: 1,
                },
            };
            let (known, now_ms) = (self.peers.names(), self.clock.now_ms());
            let planned = Arc::clone(&edit);
            let plan = move |it: &Region| it.plan_edit(&planned, &known, next, now_ms);
            let (before, after) = region.run_blocking(plan).await?;
            let effect = |it: &Entry| (it.digest.clone(), it.regions.clone(), it.replaces.clone());
            let has_content = region.content(&edit.key)?.is_some();
            if before.as_ref().map(effect) == after.as_ref().map(effect)
                && has_content == after.is_some()
            {
                return Ok(before.map(|it| it.stamp));
            }

            let mut head = Head {
                home: Some(region.name.clone()),
                ..head
            };
            head.version.add(next);
            let content = edit.content.clone().map(|it| it.0);
            let writes = vec![
                (Table::Entry.key(&edit.key), after.as_ref().map(encode)),
                (Table::Content.key(&edit.key), content),
            ];
            (stamp, *last_edit) = (Some(next), Some(next));
            if region.commit_head(bytes, &head, writes).await?.is_some() {
                return Ok(stamp);
            }
        }
        Err(conflict())
    }
}

fn check_kind_is_shared(config: &crate::Config, key: &Key) -> Result<(), Failure> {
    match key.kind() {
        Some(kind) if config.shares(kind) => Ok(()),
        Some(_) => Err(Failure::invalid(
            "sharing an Alertmanager configuration requires isobar.federation.definitions.alertmanager_configs",
        )),
        None => Err(Failure::invalid(format!(
            "sharing a definition of the kind {:?} needs a newer version of Isobar",
            key.kind
        ))),
    }
}

impl Region {
    /// Whether this region's API shows the shared definition in `slot`. A follower leaves the names
    /// of those for other regions free for local ones.
    fn lists(&self, head: &Head, slot: &Slot) -> bool {
        let is_home = head.home(&self.config.homes) == self.name;
        is_home && slot.entry.value.is_some() || slot.entry_for(&self.name).is_some()
    }

    fn read_contents(
        &self,
        pattern: &Key,
        first_lines: bool,
    ) -> Result<Vec<(Key, Content)>, Failure> {
        let mut found = Vec::new();
        for Entry { key, .. } in self.list(Table::Entry, Some(&pattern.tenant))? {
            let matches = |wanted: &str, name: &str| wanted.is_empty() || wanted == name;
            if key.kind == pattern.kind
                && matches(&pattern.namespace, &key.namespace)
                && matches(&pattern.name, &key.name)
                && let Some(mut content) = self.content(&key)?
            {
                let end = content.iter().position(|it| first_lines && *it == b'\n');
                content.truncate(end.map_or(usize::MAX, |at| at + 1));
                found.push((key, Content(content)));
            }
        }
        found.sort_by(|(a, _), (b, _)| a.cmp(b));
        Ok(found)
    }

    /// Returns the entry before and after `edit`. Fails if it is invalid, or would be so as a local
    /// edit. `known` has the names of the other regions.
    fn plan_edit(
        &self,
        edit: &Edit,
        known: &[String],
        stamp: Stamp,
        now_ms: i64,
    ) -> Result<(Option<Entry>, Option<Entry>), Failure> {
        let key = &edit.key;
        let entries: Vec<Entry> = self.list(Table::Entry, Some(&key.tenant))?;
        let before = entries.iter().find(|it| it.key == *key).cloned();
        let Some(Content(content)) = &edit.content else {
            if let (Some(entry), Some(named)) = (&before, &edit.regions)
                && !named.includes(&entry.regions)
            {
                return Err(Failure::invalid(format!(
                    "the {key} is for other regions too, and a deletion applies to all; to remove it from some, store it with the remaining regions"
                )));
            }
            return Ok((before, None));
        };

        let former = before.as_ref().map(|it| &it.regions);
        let regions = edit.regions.as_ref().or(former).ok_or_else(|| {
            Failure::invalid(format!(
                "the {key} is new, so name its regions: add the parameter regions=all or regions=NAME,NAME, or the header X-Isobar-Regions"
            ))
        })?;
        let is_known = |name: &&String| {
            let mut former = former.into_iter().flat_map(Regions::names);
            **name == self.name || known.contains(name) || former.any(|it| it == *name)
        };
        if let Some(name) = regions.names().find(|name| !is_known(name)) {
            let name = model::text::truncate_for_message(name);
            return Err(Failure::invalid(format!(
                "it lists no Isobar region {name:?}"
            )));
        }

        let others = Vec::from_iter(entries.iter().filter(|it| it.key != *key));
        let bytes = content.len() + others.iter().map(|it| it.size).sum::<usize>();
        if others.len() >= MAX_DEFINITIONS || bytes > MAX_TOTAL_MIB << 20 {
            return Err(Failure::invalid(format!(
                "tenant {} can share at most {MAX_DEFINITIONS} definitions, of {MAX_TOTAL_MIB} MiB in total",
                key.tenant
            )));
        }
        let plan = (self.store).plan_local(&[(key.clone(), Some(content.clone()))])?;
        if let Some(reason) = plan.rejections.into_iter().flatten().next() {
            return Err(Failure::invalid(reason));
        }

        let after = Entry {
            key: key.clone(),
            regions: regions.clone(),
            digest: digest_of(content),
            size: content.len(),
            format: CONTENT_FORMAT,
            stamp,
            author: model::text::first_chars(&edit.author, MAX_AUTHOR_CHARS).to_owned(),
            edited_at: now_ms,
            replaces: (edit.replaces.clone()).or_else(|| before.as_ref()?.replaces.clone()),
        };
        Ok((before, Some(after)))
    }
}
