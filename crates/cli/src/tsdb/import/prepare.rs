//! Opens the source of an import, and plans and checks each tenant's part before anything is written.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use config::backup::load_backup_destination;
use model::time::format_rfc3339;
use promql::quote::escape_for_terminal;
use tokio::runtime::Runtime;

use super::batches::BatchPipeline;
use super::bucket::BucketFiles;
use super::catalog::Block;
use super::checkpoint::Checkpoint;
use super::client::{Client, Endpoint, Limits};
use super::files::Files;
use super::jobs::{Job, name_tenant, run_jobs};
use super::label_policy::LabelPolicy;
use super::retention::RetentionCheck;
use super::selection::Selection;
use super::source::{NOTHING_SELECTED, Purpose, Source};
use super::tenants::{SourceTenant, find_tenants};
use super::verify::Verdict;
use super::{Import, blocks, catalog, dry_run, remote};

pub(super) fn import_and_verify_samples(
    command: &Import,
    selection: &Selection,
) -> Result<Verdict, String> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(2).enable_all().build();
    let runtime = runtime.map_err(|error| format!("starting: {error}"))?;
    let (files, root) = open_files(command, &runtime)?;
    let tenants = match command.all_tenants {
        true => Vec::from_iter(
            find_tenants(&files, &root, &command.build_label_policy(None))?
                .into_iter()
                .map(Some),
        ),
        false => vec![None],
    };

    let (mut jobs, mut max_request_bytes, mut has_samples) = (Vec::new(), usize::MAX, false);
    let mut all_blocks = Vec::new();
    for tenant in &tenants {
        let name = tenant.as_ref().map(|tenant| tenant.name.as_str());
        name.inspect(|name| eprintln!("tenant {}", escape_for_terminal(name)));
        let (tenant, blocks) = (tenant.as_ref(), (&files, &*root));
        let part = Part {
            command,
            selection,
            runtime: &runtime,
            blocks,
            tenant,
        };
        let prepared = match command.dry_run {
            true => part.run_dry(),
            false => part.prepare_job(&mut all_blocks).map(|(job, limits)| {
                max_request_bytes = max_request_bytes.min(limits.max_request_bytes);
                jobs.push(job);
            }),
        };
        match prepared {
            Ok(()) => has_samples = true,
            Err(error) if error == NOTHING_SELECTED && name.is_some() => {
                eprintln!("it has no selected samples")
            }
            Err(error) => return Err(name_tenant(name)(error)),
        }
    }
    if !has_samples {
        return Err(NOTHING_SELECTED.to_owned());
    }
    if let Files::Bucket(bucket) = &files {
        bucket.warn_unless_buffer_fits_all_tenants(&all_blocks);
    }
    run_jobs(
        jobs,
        &BatchPipeline::new(&runtime, command.concurrency.into(), max_request_bytes),
    )
}

/// Returns where the blocks are, and the path of the source there.
fn open_files(command: &Import, runtime: &Runtime) -> Result<(Files, PathBuf), String> {
    let (source, file) = (
        command.source.as_str(),
        command.source_objstore_config.as_deref(),
    );
    let (url, directory) = match source.starts_with("s3://") {
        true => (Some(source), ""),
        false if file.is_some() => (None, source.trim_matches('/')),
        false => return Ok((Files::Local, source.into())),
    };
    let (destination, ignored) = load_backup_destination(url, file)?;
    if !ignored.is_empty() {
        let keys = ignored.join(", ");
        eprintln!("warning: these keys of --source.objstore.config-file have no effect: {keys}");
    }
    // The client of the bucket logs its retries.
    crate::logging::init_logging("warn", "logfmt");
    let buffer = (command.buffer_dir.clone(), command.buffer_bytes);
    let (location, runtime) = ((&destination, directory), runtime.handle().clone());
    let bucket = BucketFiles::list(location, buffer, command.retry_timeout, runtime)?;
    let root = bucket.root.join(directory);
    Ok((Files::Bucket(Arc::new(bucket)), root))
}

fn warn_about(omissions: &[String]) {
    for omission in omissions {
        eprintln!("warning: {}", escape_for_terminal(omission));
    }
}

/// The whole source, or one of its tenants.
struct Part<'a> {
    command: &'a Import,
    selection: &'a Selection,
    runtime: &'a Runtime,
    blocks: (&'a Files, &'a Path),
    tenant: Option<&'a SourceTenant>,
}

impl Part<'_> {
    fn label_policy(&self, server: Option<&Limits>) -> LabelPolicy {
        let mut policy = self.command.build_label_policy(server);
        if let Some(tenant) = self.tenant.filter(|tenant| tenant.shares_dir) {
            policy.tenant = Some(tenant.name.clone());
        }
        policy
    }

    fn run_dry(&self) -> Result<(), String> {
        let (mut source, _) = self.open_source(&self.label_policy(None), &mut Vec::new())?;
        let plan = source.plan_import_time_windows(&mut RetentionCheck::default())?;
        source.check_samples_are_decodable(Purpose::Read)?;
        warn_about(&source.take_omissions());
        if plan.windows.is_empty() {
            return Err(NOTHING_SELECTED.to_owned());
        }
        (self.tenant).inspect(|tenant| println!("tenant {}", escape_for_terminal(&tenant.name)));
        dry_run::run_tsdb_import_dry_run(&mut *source, &plan)
    }

    /// Fails unless the requests reach the tenant in `headers`. The verification would not notice another,
    /// because it reads from the same one.
    fn check_tenant(&self, headers: &[String], limits: &Limits) -> Result<(), String> {
        let name = &self.command.tenant_header;
        let pairs = headers.iter().filter_map(|header| header.split_once('='));
        let sent = pairs.rev().find(|(it, _)| it.eq_ignore_ascii_case(name));
        let reached = limits.has_tenants.then_some(limits.tenant.as_str());
        match (sent, reached) {
            (Some((_, sent)), Some(reached)) if sent != reached => Err(format!(
                "the server takes requests with {name}: {sent} for the tenant {reached}. Nothing was written. \
                 Check the header's name, and that no proxy replaces it"
            )),
            (_, None) if self.tenant.is_some() => Err(
                "--all-tenants needs a server with multi-tenancy, or their series would be mixed"
                    .to_owned(),
            ),
            _ => Ok(()),
        }
    }

    fn prepare_job(&self, all_blocks: &mut Vec<Block>) -> Result<(Job, Limits), String> {
        let command = self.command;
        let mut headers = command.headers.clone();
        headers.extend((self.tenant).map(|it| format!("{}={}", command.tenant_header, it.name)));
        let http_config = crate::connection::http_config_file_for(
            &command.server,
            command.http_config.as_deref(),
        );
        let endpoint = Endpoint::new(http_config.as_deref(), &headers, command.retry_timeout)?;
        let client = Arc::new(Client::new(endpoint, &command.server));
        let limits = (self.runtime).block_on(client.fetch_limits_without_retry())?;
        self.check_tenant(&headers, &limits)?;

        let policy = self.label_policy(Some(&limits));
        let (mut source, mut omissions) = self.open_source(&policy, all_blocks)?;
        let identity = format!(
            "{} {headers:?} {} {} {} {}",
            command.server,
            self.blocks.1.display(),
            self.selection.import_checkpoint_identity(),
            policy.progress_file_identity(),
            source.source_id_for_progress_file()
        );
        let (mut checkpoint, mut retention_check) = (None, RetentionCheck::default());
        if !command.verify_only {
            let (loaded, sent_until) = self.load_checkpoint(&identity, &client)?;
            let earlier_days = loaded.resume(&mut *source)?;
            checkpoint = Some((loaded, earlier_days));
            if !command.skip_expired {
                retention_check = RetentionCheck::new(limits.retention.clone(), sent_until);
            }
        }
        let mut plan = source.plan_import_time_windows(&mut retention_check)?;
        retention_check.fail_if_retention_drops_samples()?;
        if command.verify_only {
            source.check_samples_are_decodable(Purpose::Read)?;
        } else {
            source.check_samples_are_decodable(Purpose::Write).map_err(|error| {
                format!(
                    "{}. Nothing was written. --match, --start and --end can leave out a part of the source",
                    error.trim_end_matches('.')
                )
            })?;
        }
        let skipped = source.take_omissions();
        warn_about(&skipped);
        omissions.extend(skipped);
        let checkpoint = checkpoint.map(|(mut checkpoint, earlier_days)| {
            checkpoint.begin(&*source, &mut plan, &earlier_days);
            checkpoint
        });
        // A tenant without samples is passed over, unless that would hide what it leaves out.
        let has_result = checkpoint
            .iter()
            .any(|it| it.finished_days().next().is_some())
            || self.tenant.is_some() && !omissions.is_empty();
        if plan.windows.is_empty() && !has_result {
            return Err(NOTHING_SELECTED.to_owned());
        }
        let job = Job {
            tenant: self.tenant.map(|tenant| tenant.name.clone()),
            source,
            plan,
            client,
            retention: limits.retention.clone(),
            scope: command.build_import_verification_scope(omissions),
            checkpoint,
        };
        Ok((job, limits))
    }

    /// Also returns the time until which earlier runs have sent all samples.
    fn load_checkpoint(
        &self,
        identity: &str,
        client: &Client,
    ) -> Result<(Checkpoint, Option<i64>), String> {
        let mut path = self.command.progress_file.clone();
        if let Some((path, tenant)) = path.as_mut().zip(self.tenant) {
            path.as_mut_os_string().push(format!(".{}", tenant.name));
        }
        let mut checkpoint = Checkpoint::load(path, identity)?;
        let sent_until = checkpoint.sent_until();
        if let Some(until) = sent_until.map(format_rfc3339) {
            eprintln!("resuming after {until}, as recorded in {checkpoint}");
        }
        match checkpoint
            .forget_lost_days(|day| self.runtime.block_on(day.is_still_stored(client)))?
        {
            0 => {}
            lost => eprintln!(
                "warning: the server no longer has {lost} finished days; importing them again"
            ),
        }
        Ok((checkpoint, sent_until))
    }

    /// Opens the TSDB blocks or the remote read endpoint. Also returns descriptions of the source data
    /// that will not be imported. Adds the blocks to `all_blocks`.
    fn open_source(
        &self,
        policy: &LabelPolicy,
        all_blocks: &mut Vec<Block>,
    ) -> Result<(Box<dyn Source>, Vec<String>), String> {
        let (command, selection) = (self.command, self.selection.clone());
        if command.is_remote_read_source() {
            let config = command.source_http_config.as_deref();
            let endpoint = Endpoint::new(config, &command.source_headers, command.retry_timeout)?;
            let (replica_labels, runtime) = (
                policy.configured_replica_labels(),
                self.runtime.handle().clone(),
            );
            let source = remote::RemoteRead::new(
                endpoint,
                &command.source,
                selection,
                replica_labels,
                runtime,
            );
            return Ok((Box::new(source), Vec::new()));
        }

        let (files, root) = self.blocks;
        let dir = self.tenant.map_or(root, |tenant| &tenant.dir);
        let catalog = catalog::find_blocks(files, dir, policy, selection.range)?;
        for note in &catalog.notes {
            eprintln!("{}", escape_for_terminal(note));
        }
        warn_about(&catalog.omissions);
        all_blocks.extend_from_slice(&catalog.blocks);
        Ok((
            Box::new(blocks::BlockSource::new(catalog.blocks, selection)),
            catalog.omissions,
        ))
    }
}
