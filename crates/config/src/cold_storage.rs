//! The `isobar.cold_storage` section.

use cold_storage::{ColdSettings, MIN_CACHE_BYTES};
use replication::SizeLimit;

use crate::backup::load_backup_destination;
use crate::section::Section;

const DAY_MS: i64 = 86_400_000;

pub(crate) fn read_cold_storage(block: &mut Section<'_>) -> Option<ColdSettings> {
    let mut section = block.subsection("cold_storage")?;
    let file = section.read_file_path("objstore_config_file", "object storage configuration");
    let cache_size = section.read_text_or("cache_size", "20%").parse();
    let settings = ColdSettings {
        objstore_config_file: file.clone().unwrap_or_default(),
        is_enabled: section.read_bool_or("enabled", true),
        after_ms: section.read_exact_duration_or("after", 35 * DAY_MS),
        cache_size: cache_size.unwrap_or_default(),
        deletion_delay_ms: section.read_exact_duration_or("deletion_delay", DAY_MS),
    };

    let report = |key, problem: &str| section.report_validation_error(key, problem);
    if matches!(
        settings.cache_size,
        SizeLimit::None | SizeLimit::Bytes(..MIN_CACHE_BYTES)
    ) {
        report(
            "cache_size",
            "cache_size must be a percentage of the disk, or at least 64MiB",
        );
    }
    if settings.after_ms < DAY_MS {
        report("after", "after must be at least 1d");
    }
    if settings.deletion_delay_ms < 1000 {
        report("deletion_delay", "deletion_delay must be at least 1s");
    }
    // A missing file is not an error here, because it may exist on storage nodes only.
    match file.as_deref() {
        None => report(
            "objstore_config_file",
            "cold_storage requires objstore_config_file",
        ),
        Some(file) if file.is_file() => match load_backup_destination(None, Some(file)) {
            Ok((destination, _)) => (destination.unfit_directory_reason().iter())
                .for_each(|reason| report("objstore_config_file", reason)),
            Err(error) => report("objstore_config_file", &error),
        },
        Some(_) => {}
    }

    block.record_effective_value("cold_storage", section.into_effective_config());
    Some(settings)
}
