//! Object storage configuration files in the format of Thanos.

use std::path::Path;

use bucket::{Destination, Encryption, S3Config};
use http_client::auth::environment::EnvLookup;
use http_client::{HttpConfig, Secret};

use super::objstore_cloud::{read_azure_config, read_gcs_config};
use crate::section::{Reader, Section, parse_yaml};
use crate::{ConfigError, read_text_file};

/// Keys of an S3 configuration, and of its `http_config`, that tune Thanos's client and have no
/// effect here.
const TUNING_KEYS: [&str; 4] = [
    "disable_dualstack",
    "disable_multipart",
    "part_size",
    "trace",
];
const HTTP_TUNING_KEYS: [&str; 8] = [
    "disable_compression",
    "expect_continue_timeout",
    "idle_conn_timeout",
    "max_conns_per_host",
    "max_idle_conns",
    "max_idle_conns_per_host",
    "response_header_timeout",
    "tls_handshake_timeout",
];

/// Loads an object storage configuration file. Returns the destination and the keys that have no
/// effect.
pub(super) fn load_objstore_file(
    path: &Path,
    env: EnvLookup<'_>,
) -> Result<(Destination, Vec<String>), ConfigError> {
    let file = path.to_string_lossy().into_owned();
    let text = read_text_file(path)
        .and_then(|text| expand_environment_variables(&text, env))
        .map_err(|message| ConfigError::without_line_position(&file, message))?;
    let tree = parse_yaml(&text).map_err(|problem| ConfigError {
        file: file.clone(),
        problems: vec![problem],
    })?;
    let reader = Reader::new(path.parent().unwrap_or(Path::new("")), &|_| None);
    let mut top = Section::new(&reader, &tree, "");

    let kind = top.read_text_or("type", "");
    let prefix = top.read_text_or("prefix", "");
    let mut config = top
        .subsection("config")
        .unwrap_or_else(|| top.empty_subsection("config"));
    let destination = match kind.to_uppercase().as_str() {
        "S3" => Destination::S3(Box::new(read_s3_config(&mut config, prefix))),
        "FILESYSTEM" if config.has_value("directory") => Destination::Directory(
            reader
                .resolve_path(&config.read_text_or("directory", ""))
                .join(prefix.trim_start_matches('/')),
        ),
        "GCS" => Destination::Cloud(Box::new(read_gcs_config(&mut config, prefix))),
        "AZURE" => Destination::Cloud(Box::new(read_azure_config(&mut config, prefix))),
        _ => {
            return Err(ConfigError::without_line_position(
                &file,
                format!(
                    "type {kind:?}: expected S3, GCS, AZURE, or FILESYSTEM with config.directory"
                ),
            ));
        }
    };

    config.into_effective_config();
    mark_config_keys_as_ignored(&mut top, &["hedging_config"]);
    top.into_effective_config();
    let (problems, ignored, _) = reader.into_diagnostics_and_files();
    if problems.is_empty() {
        Ok((destination, ignored))
    } else {
        Err(ConfigError { file, problems })
    }
}

/// Replaces each `$(NAME)` with the value of that environment variable, before the text is parsed.
fn expand_environment_variables(text: &str, env: EnvLookup<'_>) -> Result<String, String> {
    let is_name = |name: &str| {
        !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    };
    let mut expanded = String::new();
    for (number, line) in (1..).zip(text.split_inclusive('\n')) {
        let is_comment = line.trim_start().starts_with('#');
        let mut parts = line.split("$(");
        expanded.extend(parts.next());

        for part in parts {
            match part
                .split_once(')')
                .filter(|(name, _)| is_name(name) && !is_comment)
            {
                Some((name, rest)) => {
                    let value = env(name).ok_or_else(|| {
                        format!("line {number}: the environment variable {name} is not set")
                    })?;
                    expanded.extend([value.trim_end_matches('\n'), rest]);
                }
                None => expanded.extend(["$(", part]),
            }
        }
    }
    Ok(expanded)
}

pub(super) fn mark_config_keys_as_ignored(section: &mut Section<'_>, keys: &[&str]) {
    for key in keys {
        section.record_key_without_effect(key);
        section.consume_non_null_yaml_value(key);
    }
}

fn read_s3_config(config: &mut Section<'_>, prefix: String) -> S3Config {
    // Trim the values, because one from a Kubernetes Secret often ends in a newline, which is
    // invalid in an HTTP header.
    let [
        bucket,
        endpoint,
        region,
        access_key,
        secret_key,
        session_token,
        sts_endpoint,
    ] = [
        "bucket",
        "endpoint",
        "region",
        "access_key",
        "secret_key",
        "session_token",
        "sts_endpoint",
    ]
    .map(|key| {
        config
            .read_raw_text(key)
            .map(|text| text.trim().to_owned())
            .filter(|text| !text.is_empty())
    });
    let endpoint = endpoint.map(|endpoint| endpoint.trim_end_matches('/').to_owned());

    if access_key.is_some() != secret_key.is_some() {
        config.report_validation_error(
            "access_key",
            "access_key and secret_key must be set together",
        );
    }
    if endpoint.as_ref().is_some_and(|endpoint| {
        !endpoint
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || ".-_:[]".contains(c))
    }) {
        config.report_validation_error(
            "endpoint",
            "endpoint must be HOST or HOST:PORT; `insecure: true` selects HTTP",
        );
    }
    if config.read_bool_or_false("signature_version2") {
        config
            .report_validation_error("signature_version2", "signature version 2 is not supported");
    }
    // `aws_sdk_auth` is accepted and ignored: without access keys, the AWS SDK's credential chain
    // is always used.
    config.read_bool_or_false("aws_sdk_auth");

    let is_virtual_hosted = match config
        .read_text_or("bucket_lookup_type", "auto")
        .to_lowercase()
        .as_str()
    {
        "virtual-hosted" => Some(true),
        "path" => Some(false),
        "auto" | "" => None,
        _ => {
            config.report_validation_error(
                "bucket_lookup_type",
                "bucket_lookup_type must be auto, virtual-hosted or path",
            );
            None
        }
    };

    let mut s3 = S3Config {
        bucket: bucket.unwrap_or_default(),
        prefix,
        endpoint,
        region,
        insecure: config.read_bool_or_false("insecure"),
        is_virtual_hosted,
        sts_endpoint,
        put_user_metadata: config.read_text_map("put_user_metadata"),
        omit_content_md5: !config.read_bool_or("send_content_md5", true),
        list_objects_v1: config
            .read_enum_string("list_objects_version", &["", "v1", "v2"])
            .as_deref()
            == Some("v1"),
        max_retries: config
            .read_raw_number("max_retries")
            .filter(|retries| *retries > 0),
        session_token: session_token.map(Secret::new),
        ..S3Config::default()
    };
    s3.account.keys = access_key.map(Secret::new).zip(secret_key.map(Secret::new));
    mark_config_keys_as_ignored(config, &TUNING_KEYS);

    s3.http = read_http_config(config);
    if let Some(mut sse) = config.subsection("sse_config") {
        s3.kms_key_id = sse.read_raw_text("kms_key_id").filter(|id| !id.is_empty());
        s3.kms_context = sse.read_text_map("kms_encryption_context");
        s3.encryption = read_server_side_encryption(&mut sse);
        sse.into_effective_config();
    }
    s3
}

pub(super) fn read_http_config(config: &mut Section<'_>) -> HttpConfig {
    let mut settings = HttpConfig::default();
    if let Some(mut http) = config.subsection("http_config") {
        settings.tls = crate::http::read_tls_config(&mut http);
        settings.tls.insecure_skip_verify |= http.read_bool_or_false("insecure_skip_verify");
        mark_config_keys_as_ignored(&mut http, &HTTP_TUNING_KEYS);
        http.into_effective_config();
    }
    settings
}

fn read_server_side_encryption(sse: &mut Section<'_>) -> Option<Encryption> {
    let key_file = sse.read_file_path("encryption_key", "SSE-C key");

    match sse
        .read_enum_string("type", &["", "SSE-S3", "SSE-KMS", "SSE-C"])?
        .as_str()
    {
        "SSE-S3" => Some(Encryption::S3),
        "SSE-KMS" => Some(Encryption::Kms),
        "SSE-C" => {
            if key_file.is_none() {
                sse.report_validation_error("type", "SSE-C requires encryption_key");
            }
            key_file.map(Encryption::CustomerKeyFile)
        }
        _ => None,
    }
}
