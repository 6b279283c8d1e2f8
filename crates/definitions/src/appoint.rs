//! Makes a region the home.

use model::{Code, Failure};

use crate::catalog::{Head, Index};
use crate::peers::heads_of;
use crate::records::conflict;
use crate::status::REPORT_TIMEOUT;
use crate::{Request, Sharing};

const MAX_LISTED_EDITS: usize = 20;

impl Sharing {
    /// Makes this region the home, so that its catalog replaces those of all others. Returns what
    /// that loses or may lose, and fails if there is any such loss unless `accept_loss` is set.
    pub async fn appoint(&self, accept_loss: bool) -> Result<Vec<String>, Failure> {
        let region = self.region()?;
        if !region.config.homes.contains(&region.name) {
            return Err(Failure::invalid(format!(
                "region {} is not in isobar.federation.definitions.homes; add it there in all regions first",
                region.name
            )));
        }
        let _turns = (self.last_edit.lock().await, self.sync_lock.lock().await);
        let survey = self.survey().await;
        if let Err(error) = self.follow(&region, &survey).await {
            // The comparison below finds what it then lacks.
            tracing::warn!(%error, "failed to catch up before an appointment");
        }
        let mut losses = Vec::new();
        let own = region.index().await?;
        if own.value.head.is_partial {
            losses.push("this region has not finished copying the definitions".to_owned());
        }

        for (name, head) in &survey {
            let theirs: Result<Index, _> = match head {
                Ok(head) if own.value.head.covers(head) => continue,
                Ok(_) => self.request(name, &Request::Index).await,
                // The region itself has said that it does not share definitions.
                Err(error) if error.code == Code::Invalid => continue,
                Err(error) => Err(error.clone()),
            };
            let theirs = match theirs {
                Ok(theirs) => theirs,
                Err(error) => {
                    losses.push(format!("region {name} may have newer edits: {error}"));
                    continue;
                }
            };
            let missing = theirs.edits_missing_from(&own.value);
            for (key, entry) in missing.iter().take(MAX_LISTED_EDITS) {
                let edit = entry.map_or("deletion", |_| "last edit");
                losses.push(format!("region {name} loses the {edit} of the {key}"));
            }
            if let more @ 1.. = missing.len().saturating_sub(MAX_LISTED_EDITS) {
                losses.push(format!("region {name} loses {more} more edits"));
            }
        }
        if !losses.is_empty() && !accept_loss {
            return Err(Failure::invalid(format!(
                "region {} is not appointed, because:\n{}\nAppoint a region that has these edits, or repeat with --accept-loss.",
                region.name,
                losses.join("\n")
            )));
        }

        let heads = heads_of(&survey).map(|(_, it)| it).chain([&own.value.head]);
        let latest = heads.map(|it| it.appointed_at).max().unwrap_or(0);
        let head = Head {
            home: Some(region.name.clone()),
            appointed_at: self.clock.now_ms().max(latest.saturating_add(1)),
            version: own.value.head.version.clone(),
            is_partial: false,
            behind: None,
        };
        let committed = region.commit_head(own.bytes, &head, Vec::new()).await?;
        committed.ok_or_else(conflict)?;
        tracing::warn!(?losses, "this region is now the home of shared definitions");

        for (name, theirs) in self.request_all(&Request::Sync, REPORT_TIMEOUT).await {
            let has_seen = |theirs: &Head| theirs.covers(&head) || theirs.behind.is_some();
            if region.config.homes.contains(&name) && !theirs.as_ref().is_ok_and(has_seen) {
                losses.push(format!(
                    "region {name} has not seen the appointment; until it does, it may accept edits that will be lost"
                ));
            }
        }
        Ok(losses)
    }
}
