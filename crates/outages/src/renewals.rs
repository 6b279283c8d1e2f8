//! Knows for how long external Alertmanagers have had the firing alerts without interruption. Only
//! such alerts may be sent again without an evaluation. Times are in ms.

use std::io::{Error, ErrorKind};
use std::path::{Path, PathBuf};

use alert::Alert;
use model::seam::KeyValueStore;
use ruler::built_in::{ALERT_VALIDITY_MS, CHECK_INTERVAL};
use serde::{Deserialize, Serialize};

use crate::records;

/// How far the shared record may lag.
const RECORD_INTERVAL: i64 = ALERT_VALIDITY_MS / 8;

/// What a node needs to continue its renewals after a restart without a quorum. Its replica of the
/// meta group may be outdated then.
#[derive(Serialize, Deserialize)]
struct Note {
    period: [i64; 2],
    alerts: Vec<Alert>,
}

pub(crate) struct Renewals {
    file: PathBuf,
    /// The last period in which the alerts are known to be valid.
    period: Option<[i64; 2]>,
    /// The time until which this node has renewed them, unless the rules know of that.
    renewed_until: Option<i64>,
    /// The alerts that this node renewed before its restart, until it has a quorum again.
    pub(crate) inherited_alerts: Option<Vec<Alert>>,
}

fn read_note(file: &Path) -> Option<Note> {
    let decode = |bytes: Vec<u8>| serde_json::from_slice(&bytes).map_err(Error::other);
    match std::fs::read(file).and_then(decode) {
        Ok(note) => Some(note),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(file = %file.display(), %error, "failed to read the renewed alerts; only an evaluation sends them again");
            None
        }
    }
}

impl Renewals {
    pub(crate) fn open(file: PathBuf) -> Self {
        let note = read_note(&file);
        Self {
            file,
            period: note.as_ref().map(|it| it.period),
            renewed_until: note.as_ref().map(|it| it.period[1]),
            inherited_alerts: note.map(|it| it.alerts),
        }
    }

    fn period_at(&self, now: i64) -> Option<[i64; 2]> {
        self.period.filter(|[_, end]| now < *end)
    }

    pub(crate) fn are_alerts_valid(&self, now: i64) -> bool {
        self.period_at(now).is_some()
    }

    /// Notes that the alerts are valid for `validity` from `now`.
    pub(crate) fn extend(&mut self, now: i64, validity: i64) -> [i64; 2] {
        let start = self.period_at(now).map_or(now, |[start, _]| start);
        *self.period.insert([start, now + validity])
    }

    /// Notes that this node has sent `alerts` in place of their rules.
    pub(crate) fn note_renewal(&mut self, alerts: Vec<Alert>, now: i64) {
        let (period, file) = (self.extend(now, ALERT_VALIDITY_MS), self.file.clone());
        self.renewed_until = Some(period[1]);
        // The disk may be what has failed.
        tokio::task::spawn_blocking(move || {
            let bytes = serde_json::to_vec(&Note { period, alerts }).map_err(Error::other);
            if let Err(error) = bytes.and_then(|bytes| std::fs::write(&file, bytes)) {
                tracing::warn!(file = %file.display(), %error, "failed to note the renewed alerts; a restart would end the renewals");
            }
        });
    }

    /// Tells the rules of this node's renewals, or else that they have resent the alerts until
    /// `resent_until`, which the next owner of a group cannot know. A later call repeats a failed one.
    pub(crate) async fn share(
        &mut self,
        records: &dyn KeyValueStore,
        resent_until: Option<i64>,
        now: i64,
    ) {
        if let Some(([mut start, _], end)) =
            self.period_at(now).zip(self.renewed_until.or(resent_until))
            && ruler::add_renewals(records, start) < end - RECORD_INTERVAL
        {
            // Other nodes may have been running for longer.
            let recorded: Option<[i64; 2]> = records::read(records, ruler::RENEWED_KEY, None);
            if let Some([earlier, _]) = recorded.filter(|[_, until]| start <= *until) {
                start = start.min(earlier);
            }
            let period = [start, end];
            let write = records::write(records, ruler::RENEWED_KEY, &period);
            if tokio::time::timeout(CHECK_INTERVAL, write).await != Ok(true) {
                return;
            }
        }
        if self.renewed_until.take().is_some() {
            let file = self.file.clone();
            tokio::task::spawn_blocking(move || {
                if let Err(error) = std::fs::remove_file(&file) {
                    tracing::warn!(file = %file.display(), %error, "failed to delete the renewed alerts");
                }
            });
        }
    }
}
