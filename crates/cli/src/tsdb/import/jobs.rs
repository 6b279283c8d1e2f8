//! Runs the imports of one or more tenants side by side, a day at a time.
//!
//! The server seals a day once it gets no more samples, and may move it to cold storage. A later
//! write would download and rewrite it, and a later verification would download it too. So all tenants
//! write a day and verify it before the next one begins.

use std::collections::BTreeSet;
use std::sync::Arc;

use promql::quote::escape_for_terminal;

use super::batches::BatchPipeline;
use super::checkpoint::Checkpoint;
use super::client::Client;
use super::progress::Progress;
use super::retention::Retention;
use super::send::Sent;
use super::source::{Plan, Source, Window};
use super::verify::{Verdict, VerificationScope, Verified};

/// The import of one tenant, planned and checked.
pub(super) struct Job {
    /// The tenant's name, if the import has several.
    pub(super) tenant: Option<String>,
    pub(super) source: Box<dyn Source>,
    pub(super) plan: Plan,
    pub(super) client: Arc<Client>,
    pub(super) retention: Retention,
    pub(super) scope: VerificationScope,
    /// `None` if the job only verifies.
    pub(super) checkpoint: Option<Checkpoint>,
}

/// Prefixes an error with the tenant that it concerns.
pub(super) fn name_tenant(tenant: Option<&str>) -> impl Fn(String) -> String {
    move |error| match tenant {
        Some(tenant) => format!("tenant {tenant}: {error}"),
        None => error,
    }
}

impl Job {
    fn unsent_windows(&self) -> impl Iterator<Item = Window> {
        (self.plan.windows.iter()).filter_map(|it| self.checkpoint.as_ref()?.unsent_part(*it))
    }

    fn send_day(
        &mut self,
        day: i64,
        sent: &mut Sent,
        (pipeline, progress): (&BatchPipeline<'_>, &mut Progress),
    ) -> Result<(), String> {
        for window in Vec::from_iter(self.unsent_windows().filter(|it| it.day() == day)) {
            progress.begin_import_time_window(&window);
            let source = (&mut *self.source as _, window.range);
            sent.send_window(source, (pipeline, &self.client), &self.retention, progress)?;
            if let Some(checkpoint) = &mut self.checkpoint {
                checkpoint.record_sent(window)?;
            }
        }
        Ok(())
    }

    fn verify_day(
        &mut self,
        day: i64,
        verified: &mut Verified,
        (pipeline, progress): (&BatchPipeline<'_>, &mut Progress),
    ) -> Result<(), String> {
        let windows = Vec::from_iter(self.plan.windows.iter().filter(|it| it.day() == day));
        for window in &windows {
            progress.begin_import_time_window(window);
            let source = (&mut *self.source as _, window.range);
            verified.verify_window(source, (pipeline, &self.client), progress)?;
        }
        let outcome = verified.outcome_of_day(day).filter(|_| !windows.is_empty());
        match self.checkpoint.as_mut().zip(outcome) {
            Some((checkpoint, outcome)) => checkpoint.record_verified(day, outcome),
            None => Ok(()),
        }
    }

    fn print_result(self, sent: &Sent, verified: Verified) -> Result<Verdict, String> {
        if let Some(tenant) = &self.tenant {
            println!("tenant {}", escape_for_terminal(tenant));
        }
        sent.print_summary();
        verified.print_verdict(self.scope)
    }

    fn verified_by_earlier_runs(&self) -> Verified {
        let mut verified = Verified::default();
        for (day, finished) in self.checkpoint.iter().flat_map(Checkpoint::finished_days) {
            verified.add_finished_day(day, finished);
        }
        verified
    }
}

/// Returns the worst result of all `jobs`.
pub(super) fn run_jobs(
    mut jobs: Vec<Job>,
    pipeline: &BatchPipeline<'_>,
) -> Result<Verdict, String> {
    let mut windows = Vec::new();
    for job in &mut jobs {
        if let Some(checkpoint) = &job.checkpoint {
            checkpoint.create_files(&mut *job.source)?;
        }
        windows.extend(job.unsent_windows().chain(job.plan.windows.iter().copied()));
    }
    let days = BTreeSet::from_iter(windows.iter().map(Window::day));
    let is_writing = jobs.iter().any(|job| job.unsent_windows().next().is_some());
    let activity = if is_writing { "importing" } else { "verifying" };
    let mut progress = Progress::new(activity, &Plan { windows });

    let mut jobs = Vec::from_iter(jobs.into_iter().map(|job| {
        let verified = job.verified_by_earlier_runs();
        (job, Sent::default(), verified)
    }));
    for day in days {
        for (job, sent, _) in &mut jobs {
            let result = job.send_day(day, sent, (pipeline, &mut progress));
            result.map_err(name_tenant(job.tenant.as_deref()))?;
            job.source.close_files();
        }
        // The buffer has the blocks of the last tenants.
        for (job, _, verified) in jobs.iter_mut().rev() {
            let result = job.verify_day(day, verified, (pipeline, &mut progress));
            result.map_err(name_tenant(job.tenant.as_deref()))?;
            job.source.close_files();
        }
    }
    progress.finish_progress_report();

    let (count, mut worst) = (jobs.len(), Verdict::Equal);
    let (mut unverified, mut checkpoints) = (Vec::new(), Vec::new());
    for (mut job, sent, verified) in jobs {
        let tenant = job.tenant.clone();
        checkpoints.extend(job.checkpoint.take());
        let verdict = job
            .print_result(&sent, verified)
            .map_err(name_tenant(tenant.as_deref()))?;
        unverified.extend(tenant.filter(|_| verdict != Verdict::Equal));
        worst = worst.max(verdict);
    }
    match &unverified[..] {
        [] if count > 1 => println!("All {count} tenants are verified."),
        [] => {}
        names => println!(
            "NOT verified: the tenants {}",
            escape_for_terminal(&names.join(", "))
        ),
    }
    // After any other result, the command may be repeated for what is left.
    if worst == Verdict::Equal {
        checkpoints.iter().try_for_each(Checkpoint::remove_files)?;
    }
    Ok(worst)
}
