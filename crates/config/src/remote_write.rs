//! The `remote_write` section: the endpoints that samples are forwarded to.

use std::time::Duration;

use http_client::{HttpConfig, Secret, redact_url_and_path_tokens};
use model::Labels;
use remote::{Compression, Settings, Version};

use crate::alerting_and_remote_read::{
    read_required_url, read_secret_headers, read_unique_remote_config_name,
};
use crate::effective::EffectiveValue;
use crate::relabel::read_relabel_rules;
use crate::scrape_job::Global;
use crate::sd_configs::duration_from_ms;
use crate::section::Section;
use crate::{cloud_auth, http};

/// A remote write endpoint and its connection settings.
#[derive(Clone, Debug, PartialEq)]
pub struct RemoteWrite {
    /// The settings that decide which data is sent to the remote write endpoint, and how it is
    /// queued.
    pub settings: Settings,
    /// The URL of the remote write endpoint. It is a secret because it may contain credentials.
    pub url: Secret,
    /// The HTTP client settings for the remote write endpoint: authentication, TLS and proxy.
    pub http: HttpConfig,
    /// Additional headers that are sent with every remote write request.
    pub headers: Vec<(String, Secret)>,
    /// The timeout of each remote write request (`remote_timeout`).
    pub timeout: Duration,
}

pub(crate) fn read_remote_write(top: &mut Section<'_>, global: &Global) -> Vec<RemoteWrite> {
    let mut names: Vec<String> = Vec::new();
    let mut endpoints: Vec<RemoteWrite> = Vec::new();
    let external_labels = Labels::from_pairs(global.external_labels.iter()).unwrap_or_default();

    top.read_subsections(
        "remote_write",
        "empty or null remote write config section",
        |mut item| {
            let url = read_required_url(&mut item, "remote_write");
            let timeout = duration_from_ms(item.read_duration_or("remote_timeout", 30_000));
            let headers = read_secret_headers(&mut item);
            let relabel = read_relabel_rules(
                &mut item,
                "write_relabel_configs",
                "relabeling rule in remote write config",
                global.name_validation_scheme(),
            );
            let name = read_unique_remote_config_name(&mut item, &mut names, "remote write");
            let send_exemplars = item.read_bool_or_false("send_exemplars");
            let send_native_histograms = item.read_bool_or_false("send_native_histograms");
            let send_nhcb_in_v1 = item.read_bool_or_false("send_nhcb_in_v1");
            let any_address = item.read_bool_or_false("round_robin_dns");
            let convert_nhcb_to_classic = item.read_bool_or_false("convert_nhcb_to_classic");

            let versions = [Version::V1, Version::V2];
            let message = item.read_enum_string(
                "protobuf_message",
                &versions.map(Version::protobuf_message_name),
            );
            let version = versions
                .into_iter()
                .find(|version| Some(version.protobuf_message_name()) == message.as_deref());
            if message.is_none() {
                item.record_effective_value(
                    "protobuf_message",
                    EffectiveValue::Text(Version::V1.protobuf_message_name().into()),
                );
            }
            let name_of_compression =
                item.read_enum_string("compression", &["auto", "snappy", "zstd"]);
            let compression = [Compression::Snappy, Compression::Zstd]
                .into_iter()
                .find(|compression| Some(compression.name()) == name_of_compression.as_deref());
            let log_failed = item.read_bool_or_false("failed_request_logging");

            let mut http = HttpConfig {
                any_address,
                ..http::read_http_client_config(&mut item, false)
            };
            let mut settings = Settings {
                name: name.unwrap_or_default(),
                url: String::new(),
                version: version.unwrap_or_default(),
                compression,
                external_labels: external_labels.clone(),
                relabel,
                send_exemplars,
                send_native_histograms,
                send_nhcb_in_v1,
                convert_nhcb_to_classic,
                log_failed,
                ..Settings::default()
            };
            read_remote_write_queue_config(&mut item, &mut settings);
            read_metadata_config(&mut item, &mut settings);
            cloud_auth::read_remote_write_auth(&mut item, &mut http);

            if let Some(url) = url {
                settings.url = redact_url_and_path_tokens(url.expose());
                if settings.name.is_empty() {
                    settings.name = default_remote_write_endpoint_name(url.expose(), &endpoints);
                }
                endpoints.push(RemoteWrite {
                    settings,
                    url,
                    http,
                    headers,
                    timeout,
                });
            }
            item.into_effective_config()
        },
    );
    endpoints
}

/// Derives the name of an unnamed endpoint from its URL. The name must survive changes to other
/// keys, because the queue identifies endpoints by it.
fn default_remote_write_endpoint_name(url: &str, others: &[RemoteWrite]) -> String {
    let same_url_count = others
        .iter()
        .filter(|other| other.url.expose() == url)
        .count()
        .to_string();
    let hash = Labels::from_pairs([("url", url), ("nth", &same_url_count)])
        .unwrap_or_default()
        .hash128();
    format!("{:06x}", hash >> 104)
}

fn read_remote_write_queue_config(item: &mut Section<'_>, settings: &mut Settings) {
    let Some(mut queue) = item.subsection("queue_config") else {
        return;
    };
    let fields = [
        ("capacity", &mut settings.capacity),
        ("max_shards", &mut settings.max_shards),
        ("min_shards", &mut settings.min_shards),
        ("max_samples_per_send", &mut settings.max_samples_per_send),
    ];
    for (key, field) in fields {
        if let Some(value) = queue.read_raw_number(key) {
            if value == 0 {
                queue.report_validation_error(
                    key,
                    format!("remote write queue {key} must be positive"),
                );
            }
            *field = usize::try_from(value).unwrap_or(usize::MAX);
        }
        queue.record_effective_value(key, EffectiveValue::Number(*field as u64));
    }
    if settings.min_shards > settings.max_shards {
        queue.report_validation_error(
            "min_shards",
            "remote write queue min_shards must not be greater than max_shards",
        );
    }

    settings.batch_send_deadline =
        duration_from_ms(queue.read_duration_or("batch_send_deadline", 5000));
    let min_backoff = queue.read_duration_or("min_backoff", 30);
    let max_backoff = queue.read_duration_or("max_backoff", 5000);
    if max_backoff < min_backoff {
        queue.report_validation_error(
            "max_backoff",
            "remote write queue max_backoff must not be less than min_backoff",
        );
    }
    settings.backoff = (duration_from_ms(min_backoff), duration_from_ms(max_backoff));
    settings.retry_on_429 = queue.read_bool_or_false("retry_on_http_429");
    settings.max_age = queue.read_duration_or("sample_age_limit", 0);

    let effective = queue.into_effective_config();
    item.record_effective_value("queue_config", effective);
}

fn read_metadata_config(item: &mut Section<'_>, settings: &mut Settings) {
    let Some(mut metadata) = item.nullable_subsection("metadata_config") else {
        return;
    };
    // `metadata_config: null` zeroes the defaults, so `send` is then false.
    let send = metadata.read_bool_or("send", item.has_value("metadata_config"));
    let interval = duration_from_ms(metadata.read_duration_or("send_interval", 60_000));
    let max_per_send = metadata.read_number_or("max_samples_per_send", 2000);
    settings.metadata = send.then(|| {
        (
            interval,
            usize::try_from(max_per_send).unwrap_or(usize::MAX),
        )
    });
    let effective = metadata.into_effective_config();
    item.record_effective_value("metadata_config", effective);
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::{LoadedConfig, load_config_from_str};
    use super::*;

    fn load_config_text(text: &str) -> LoadedConfig {
        load_config_from_str(text, "prometheus.yml", Path::new(""), &|_| None).unwrap()
    }

    #[test]
    fn a_null_metadata_config_sends_no_metadata() {
        let sends = |value: &str| {
            let loaded = load_config_text(&format!(
                "remote_write: [{{url: 'http://h/', metadata_config: {value}}}]"
            ));
            loaded.to_yaml().contains("send: true")
        };
        assert_eq!(["null", "{}"].map(sends), [false, true]);
    }

    #[test]
    fn every_remote_write_key_sets_its_endpoint_setting() {
        let loaded = load_config_text(
            "global: {external_labels: {site: north}}
remote_write:
- url: http://u:geheim@h/w
- url: http://h/2
  name: two
  remote_timeout: 7s
  headers: {X-Scope-OrgID: team}
  send_exemplars: true
  send_native_histograms: true
  send_nhcb_in_v1: true
  convert_nhcb_to_classic: true
  failed_request_logging: true
  round_robin_dns: true
  compression: zstd
  protobuf_message: io.prometheus.write.v2.Request
  write_relabel_configs: [{regex: a, action: labeldrop}]
  queue_config: {capacity: 5, max_shards: 4, min_shards: 3, max_samples_per_send: 2, batch_send_deadline: 1s,
                 min_backoff: 1s, max_backoff: 2s, retry_on_http_429: true, sample_age_limit: 1h}
  metadata_config: {send: false}
",
        );

        let [minimal, full] = &loaded.remote_write[..] else {
            panic!("{:?}", loaded.remote_write)
        };
        let external = Labels::from_pairs([("site", "north")]).unwrap();
        let defaults = Settings {
            external_labels: external.clone(),
            ..Settings::default()
        };
        let expected_minimal = Settings {
            name: minimal.settings.name.clone(),
            url: "http://u:xxxxx@h/w".into(),
            ..defaults.clone()
        };
        assert_eq!(minimal.settings, expected_minimal);
        assert_eq!(
            (minimal.settings.name.len(), minimal.timeout),
            (6, duration_from_ms(30_000))
        );

        let relabel = full.settings.relabel.clone();
        assert_eq!(relabel.len(), 1);
        let expected_full = Settings {
            name: "two".into(),
            url: "http://h/2".into(),
            version: Version::V2,
            compression: Some(Compression::Zstd),
            relabel,
            send_exemplars: true,
            send_native_histograms: true,
            send_nhcb_in_v1: true,
            convert_nhcb_to_classic: true,
            log_failed: true,
            capacity: 5,
            max_shards: 4,
            min_shards: 3,
            max_samples_per_send: 2,
            batch_send_deadline: duration_from_ms(1000),
            backoff: (duration_from_ms(1000), duration_from_ms(2000)),
            retry_on_429: true,
            max_age: 3_600_000,
            metadata: None,
            external_labels: external,
        };
        assert_eq!(full.settings, expected_full);
        assert_eq!(
            (full.timeout, full.headers[0].1.expose()),
            (duration_from_ms(7000), "team")
        );
        assert!(full.http.any_address && !minimal.http.any_address);
        assert!(loaded.inactive_keys.is_empty());
    }

    #[test]
    fn default_endpoint_names_are_stable_and_unique() {
        let names = |text: &str| -> Vec<String> {
            load_config_text(text)
                .remote_write
                .iter()
                .map(|endpoint| endpoint.settings.name.clone())
                .collect()
        };
        let before = names("remote_write: [{url: 'http://h/'}, {url: 'http://h/'}]");
        assert_ne!(before[0], before[1]);
        assert_eq!(
            names("remote_write: [{url: 'http://h/', send_exemplars: true}]"),
            before[..1]
        );
    }
}
