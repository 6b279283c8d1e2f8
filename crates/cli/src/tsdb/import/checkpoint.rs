//! The progress file: how far one particular import has come with each day.
//!
//! A day's record counts only while the same blocks overlap the day. So a repeated import does a day
//! again if one of its blocks was skipped before, or is new. A file that is truncated or belongs to
//! another import is ignored.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, ErrorKind};
use std::path::PathBuf;

use aws_lc_rs::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::isolated_samples::IsolatedSamples;
use super::source::{DAY_MS, Plan, Source, Window};
use super::verify::{DayOutcome, FinishedDay};

#[derive(Debug, Default, Serialize, Deserialize)]
struct DayRecord {
    /// See [`Source::fingerprint_of_day`].
    blocks: String,
    /// The time of the day's last window.
    end: i64,
    /// The time until which the server has acknowledged the day's samples.
    sent_until: Option<i64>,
    finished: Option<FinishedDay>,
}

pub(super) struct Checkpoint {
    path: PathBuf,
    /// The ID of the import: a hash of the source, the selection and the server. They are hashed
    /// because they may include passwords.
    id: String,
    days: BTreeMap<i64, DayRecord>,
}

pub(super) fn short_hash(text: &str) -> String {
    let hash = digest(&SHA256, text.as_bytes());
    let bytes = hash.as_ref()[..6].iter();
    bytes.map(|byte| format!("{byte:02x}")).collect()
}

fn none_if_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl Checkpoint {
    pub(super) fn load(path: Option<PathBuf>, identity: &str) -> Result<Self, String> {
        let id = short_hash(identity);
        let mut checkpoint = Self {
            path: path.unwrap_or_else(|| format!("isobar-import-{id}.progress").into()),
            id,
            days: BTreeMap::new(),
        };
        let text = none_if_missing(std::fs::read_to_string(&checkpoint.path));
        let Some(text) = text.map_err(|error| checkpoint.describe_error(error))? else {
            return Ok(checkpoint);
        };
        match text
            .strip_prefix(&checkpoint.header())
            .map(serde_json::from_str)
        {
            Some(Ok(days)) => checkpoint.days = days,
            _ if text.is_empty() || text.starts_with("isobar-import ") => eprintln!(
                "starting from the beginning: {checkpoint} is incomplete, or of another source, selection or server"
            ),
            _ => return Err(checkpoint.describe_error("not a progress file")),
        }
        Ok(checkpoint)
    }

    fn header(&self) -> String {
        format!("isobar-import {}\n", self.id)
    }

    /// The file with the [`IsolatedSamples`], which are too many to be written after each window.
    fn samples_path(&self) -> PathBuf {
        self.path.with_added_extension("samples")
    }

    fn describe_error(&self, problem: impl fmt::Display) -> String {
        format!("{self}: {problem}; choose another file with --progress-file")
    }

    /// Returns the time until which all samples have been sent.
    pub(super) fn sent_until(&self) -> Option<i64> {
        let mut until = None;
        for record in self.days.values() {
            until = record.sent_until.or(until);
            if record.sent_until < Some(record.end) {
                break;
            }
        }
        until
    }

    /// Forgets the progress of the finished days that `is_still_stored` rejects, and returns their number.
    pub(super) fn forget_lost_days(
        &mut self,
        mut is_still_stored: impl FnMut(&FinishedDay) -> Result<bool, String>,
    ) -> Result<usize, String> {
        let mut lost = 0;
        for record in self.days.values_mut() {
            if let Some(finished) = &record.finished
                && !is_still_stored(finished)?
            {
                (record.sent_until, record.finished) = (None, None);
                lost += 1;
            }
        }
        Ok(lost)
    }

    /// Tells `source`, before it is planned, what it need not read. Returns the argument for
    /// [`Checkpoint::begin`]: each recorded day, with whether it is finished.
    pub(super) fn resume(&self, source: &mut dyn Source) -> Result<BTreeMap<i64, bool>, String> {
        let days = BTreeMap::from_iter(self.days.iter().map(|(day, record)| {
            let is_current = record.blocks == source.fingerprint_of_day(*day);
            (*day, is_current && record.finished.is_some())
        }));
        source.leave_out_finished_days(&days);

        if let Some(samples) = source.isolated_samples().filter(|_| !days.is_empty()) {
            let bytes = none_if_missing(std::fs::read(self.samples_path()));
            if let Some(bytes) = bytes.map_err(|error| self.describe_error(error))? {
                let is_finished = |time: i64| days.get(&time.div_euclid(DAY_MS)) == Some(&true);
                let stored = IsolatedSamples::decode(&bytes, is_finished);
                samples
                    .append(stored.ok_or_else(|| self.describe_error("its samples are corrupt"))?);
            }
        }
        Ok(days)
    }

    /// Records the days of `plan`, once `source` has skipped its unusable blocks, and removes the
    /// finished ones from it.
    pub(super) fn begin(
        &mut self,
        source: &dyn Source,
        plan: &mut Plan,
        earlier: &BTreeMap<i64, bool>,
    ) {
        let ends = BTreeMap::from_iter(plan.windows.iter().map(|it| (it.day(), it.range.until)));
        self.days.retain(|day, record| {
            // A finished day must not vouch for a block that is skipped now, whose other days are dropped.
            let blocks = std::mem::replace(&mut record.blocks, source.fingerprint_of_day(*day));
            earlier.get(day) == Some(&true) || ends.contains_key(day) && blocks == record.blocks
        });
        for (day, end) in ends {
            self.days.entry(day).or_insert_with(|| DayRecord {
                blocks: source.fingerprint_of_day(day),
                end,
                ..DayRecord::default()
            });
        }
        (plan.windows).retain(|window| self.days[&window.day()].finished.is_none());
    }

    pub(super) fn finished_days(&self) -> impl Iterator<Item = (i64, &FinishedDay)> {
        (self.days.iter()).filter_map(|(day, record)| Some((*day, record.finished.as_ref()?)))
    }

    /// Returns the part of `window` that has not been sent.
    pub(super) fn unsent_part(&self, window: Window) -> Option<Window> {
        let sent_until = self.days.get(&window.day()).and_then(|it| it.sent_until);
        window.after(sent_until.unwrap_or(i64::MIN))
    }

    pub(super) fn record_sent(&mut self, window: Window) -> Result<(), String> {
        self.days.entry(window.day()).or_default().sent_until = Some(window.range.until);
        self.save()
    }

    pub(super) fn record_verified(&mut self, day: i64, outcome: DayOutcome) -> Result<(), String> {
        let record = self.days.entry(day).or_default();
        match outcome {
            DayOutcome::Finished(finished) => record.finished = Some(finished),
            DayOutcome::VerifyAgain => {}
            DayOutcome::SendAgain => record.sent_until = None,
        }
        self.save()
    }

    /// Writes the files before anything is sent, so that the import fails early if it cannot.
    pub(super) fn create_files(&self, source: &mut dyn Source) -> Result<(), String> {
        let written = match source.isolated_samples().and_then(|it| it.encode()) {
            Some(bytes) => durable_file::replace(&self.samples_path(), &bytes),
            None => none_if_missing(std::fs::remove_file(self.samples_path())).map(drop),
        };
        written.map_err(|error| self.describe_error(error))?;
        self.save()
    }

    fn save(&self) -> Result<(), String> {
        let text = format!("{}{}\n", self.header(), serde_json::json!(self.days));
        durable_file::replace(&self.path, text.as_bytes())
            .map_err(|error| self.describe_error(error))
    }

    pub(super) fn remove_files(&self) -> Result<(), String> {
        std::fs::remove_file(&self.path)
            .and_then(|()| none_if_missing(std::fs::remove_file(self.samples_path())).map(drop))
            .map_err(|error| format!("removing {self}: {error}"))
    }
}

impl fmt::Display for Checkpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.display().fmt(f)
    }
}
