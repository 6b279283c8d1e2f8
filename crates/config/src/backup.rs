//! Backup destinations: `isobar.backup`, `isobar.restore`, destination URLs, and object storage configuration files
//! in the format of Thanos.

mod objstore;
mod objstore_cloud;

use std::path::Path;

use backup::{BackupSchedule, RestoreSettings};
use bucket::Destination;
use http_client::auth::environment::EnvLookup;

use crate::section::Section;

pub(crate) fn read_backup_schedule(block: &mut Section<'_>) -> Option<BackupSchedule> {
    let mut section = block.subsection("backup")?;
    let schedule = BackupSchedule {
        destination: section
            .read_text("destination")
            .filter(|url| !url.is_empty()),
        objstore_config_file: section
            .read_file_path("objstore_config_file", "object storage configuration"),
        interval_ms: section.read_exact_duration_or("interval", 86_400_000),
        keep: section.read_number_or("keep", 7) as usize,
        verify_percent: section
            .read_number_or("verify_percent", 10)
            .try_into()
            .unwrap_or(u8::MAX),
    };

    if schedule.verify_percent > 100 {
        section
            .report_validation_error("verify_percent", "verify_percent must be between 0 and 100");
    }
    if schedule.interval_ms < 1000 {
        section.report_validation_error("interval", "the interval of backups must be at least 1s");
    }

    let (url, file) = (&schedule.destination, &schedule.objstore_config_file);
    check_destination(&section, ("destination", url.as_deref()), file.as_deref());
    block.record_effective_value("backup", section.into_effective_config());
    Some(schedule)
}

pub(crate) fn read_restore_settings(block: &mut Section<'_>) -> Option<RestoreSettings> {
    let mut section = block.subsection("restore")?;
    let settings = RestoreSettings {
        source: section.read_text("source").filter(|url| !url.is_empty()),
        objstore_config_file: section
            .read_file_path("objstore_config_file", "object storage configuration"),
        skip_corrupt: section.read_bool_or("skip_corrupt", false),
    };
    let (url, file) = (&settings.source, &settings.objstore_config_file);
    if url.is_some() || file.is_some() {
        check_destination(&section, ("source", url.as_deref()), file.as_deref());
    }
    block.record_effective_value("restore", section.into_effective_config());
    Some(settings)
}

/// A missing object storage configuration file is not an error here, because it may exist on storage
/// nodes only. `check config` reports it.
fn check_destination(section: &Section<'_>, (key, url): (&str, Option<&str>), file: Option<&Path>) {
    if file.is_none_or(Path::is_file)
        && let Err(error) = load_backup_destination(url, file)
    {
        section.report_validation_error(file.map_or(key, |_| "objstore_config_file"), error);
    }
}

/// Builds a destination from a URL, a configuration file, or both. Also returns the keys of the
/// file that have no effect. An `s3://` URL overrides the file's bucket and prefix.
pub fn load_backup_destination(
    url: Option<&str>,
    file: Option<&Path>,
) -> Result<(Destination, Vec<String>), String> {
    #[allow(
        clippy::disallowed_methods,
        reason = "configuration comes from the environment"
    )]
    let env = |name: &str| std::env::var(name).ok();
    load_backup_destination_with_env(url, file, &env)
}

/// Like [`load_backup_destination`], but looks up environment variables with `env`.
fn load_backup_destination_with_env(
    url: Option<&str>,
    file: Option<&Path>,
    env: EnvLookup<'_>,
) -> Result<(Destination, Vec<String>), String> {
    let (configured, ignored) = file
        .map(|file| objstore::load_objstore_file(file, env))
        .transpose()
        .map_err(|error| error.to_string())?
        .unzip();

    let destination = Destination::from_url_config_and_env(url, configured, env)?;
    Ok((destination, ignored.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use bucket::{Encryption, S3Config};
    use http_client::Secret;

    use super::*;

    fn parse_backup_destination(
        url: Option<&str>,
        yaml: &str,
    ) -> Result<(String, Vec<String>), String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, yaml).unwrap();
        let result = load_backup_destination(url, (!yaml.is_empty()).then(|| file.path()));
        result.map(|(destination, ignored)| (destination.to_string(), ignored))
    }

    #[test]
    fn backup_destinations_are_parsed_from_urls_and_thanos_objstore_configs() {
        let s3 = "{type: s3, prefix: p, config: {bucket: b, endpoint: 'h:1', part_size: 5, sse_config: {type: ''}}}";
        assert_eq!(
            parse_backup_destination(None, s3),
            Ok(("s3://b/p".into(), vec!["config.part_size".into()]))
        );
        assert_eq!(
            parse_backup_destination(Some("s3://c/d/e"), s3).unwrap().0,
            "s3://c/d/e"
        );
        let with_hedging = "{type: S3, hedging_config: {enabled: true}, config: {bucket: b, endpoint: 'h/', bucket_lookup_type: Path}}";
        assert_eq!(
            parse_backup_destination(None, with_hedging),
            Ok(("s3://b/".into(), vec!["hedging_config".into()]))
        );
        assert_eq!(
            parse_backup_destination(Some("file:///a b"), "").unwrap().0,
            "/a b"
        );
        assert_eq!(
            parse_backup_destination(
                None,
                "{type: FILESYSTEM, prefix: p, config: {directory: /d}}"
            )
            .unwrap()
            .0,
            "/d/p"
        );
    }

    /// Loads a file of type S3 with `settings`, in an environment that has only `KEY=expanded`.
    fn load_s3_config(settings: &str) -> S3Config {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(
            &file,
            format!("{{type: S3, config: {{bucket: b, {settings}}}}}"),
        )
        .unwrap();

        let env = |name: &str| (name == "KEY").then(|| "expanded".to_owned());
        match load_backup_destination_with_env(None, Some(file.path()), &env)
            .unwrap()
            .0
        {
            Destination::S3(config) => *config,
            other => panic!("{other}"),
        }
    }

    #[test]
    fn thanos_objstore_config_sets_the_s3_client_options() {
        let config = load_s3_config(
            "endpoint: 'h:1', insecure: true, access_key: $(KEY), secret_key: s, session_token: t, max_retries: 2, \
             put_user_metadata: {X-Amz-Acl: private, Team: db}",
        );
        assert_eq!(config.endpoint.as_deref(), Some("h:1"));
        assert!(config.insecure && config.is_virtual_hosted.is_none() && !config.omit_content_md5);
        assert_eq!(config.max_retries, Some(2));
        assert_eq!(config.put_user_metadata["X-Amz-Acl"], "private");
        assert_eq!(config.put_user_metadata["Team"], "db");

        let (access_key, secret_key) = config.account.keys.as_ref().unwrap();
        assert_eq!(
            [access_key.expose(), secret_key.expose()],
            ["expanded", "s"]
        );
        assert_eq!(config.session_token.as_ref().map(Secret::expose), Some("t"));

        assert!(load_s3_config("").account.keys.is_none());
        assert!(load_s3_config("list_objects_version: v1").list_objects_v1);
        assert!(!load_s3_config("list_objects_version: v2").list_objects_v1);
    }

    #[test]
    fn thanos_objstore_config_sets_s3_server_side_encryption() {
        let kms = load_s3_config(
            "sse_config: {type: SSE-KMS, kms_key_id: k, kms_encryption_context: {a: b}}",
        );
        assert!(matches!(kms.encryption, Some(Encryption::Kms)));
        assert_eq!(kms.kms_key_id.as_deref(), Some("k"));
        assert_eq!(kms.kms_context["a"], "b");

        let only_type = load_s3_config("sse_config: {type: SSE-S3}");
        assert!(matches!(only_type.encryption, Some(Encryption::S3)));
        assert_eq!(only_type.kms_key_id, None);

        let only_key = load_s3_config("sse_config: {kms_key_id: k}");
        assert!(only_key.encryption.is_none());
        assert_eq!(only_key.kms_key_id.as_deref(), Some("k"));
    }

    #[test]
    fn backup_destination_errors_describe_the_problem_without_leaking_secrets() {
        for (url, yaml, expected) in [
            (Some("file://relative"), "", "expected file:///"),
            (Some("s3://key:hunter2@b"), "", "bucket"),
            (
                None,
                "type: $(ISOBAR_UNSET)",
                "line 1: the environment variable ISOBAR_UNSET is not set",
            ),
            (None, "type: GCS", "bucket is missing"),
            (None, "type: SWIFT", "expected S3, GCS, AZURE"),
            (
                None,
                "{type: AZURE, config: {container: c}}",
                "storage_account is required",
            ),
            (
                None,
                "{type: AZURE, config: {container: c, storage_account: a, client_secret: hunter2}}",
                "must be set together",
            ),
            (
                None,
                "{type: AZURE, config: {container: c, storage_connection_string: 'AccountName=a;Key=hunter2'}}",
                "needs AccountKey",
            ),
            (
                None,
                "{type: S3, config: {bucket: b, secret_key: hunter2}}",
                "must be set together",
            ),
            (
                None,
                "{type: S3, config: {bucket: b, endpoint: 'http://h'}}",
                "HOST:PORT",
            ),
            (
                None,
                "{type: S3, config: {bucket: b, sse_config: {type: SSE-C}}}",
                "SSE-C",
            ),
            (None, "{type: S3, config: {buckit: b}}", "buckit"),
        ] {
            let error = parse_backup_destination(url, yaml).unwrap_err();
            assert!(
                error.contains(expected) && !error.contains("hunter2"),
                "{error}"
            );
        }
    }
}
