//! The `remote_write` section: the endpoints that samples are forwarded to.

use std::time::Duration;

use http_client::{HttpConfig, Secret};
use model::Labels;
use remote::{Settings, Version};

use crate::effective::EffectiveValue;
use crate::outgoing::{headers, unique_name, url};
use crate::relabel::rules;
use crate::scrape_job::Global;
use crate::sd_configs::ms;
use crate::section::Section;
use crate::{cloud_auth, http};

/// A receiver, and how it is reached.
#[derive(Clone, Debug, PartialEq)]
pub struct RemoteWrite {
    /// What it gets.
    pub settings: Settings,
    /// Where it is.
    pub url: Secret,
    /// How to connect and authenticate.
    pub http: HttpConfig,
    /// Further headers.
    pub headers: Vec<(String, Secret)>,
    /// How long a request may take.
    pub timeout: Duration,
}

/// Reads the section.
pub(crate) fn remote_write(top: &mut Section<'_>, global: &Global) -> Vec<RemoteWrite> {
    let mut names: Vec<String> = Vec::new();
    let mut all: Vec<RemoteWrite> = Vec::new();
    let external = Labels::from_pairs(global.external_labels.iter()).unwrap_or_default();
    top.sections("remote_write", "empty or null remote write config section", |mut item| {
        let url = url(&mut item, "remote_write");
        let timeout = ms(item.duration_or("remote_timeout", 30_000));
        let headers = headers(&mut item);
        let relabel = rules(
            &mut item,
            "write_relabel_configs",
            "relabeling rule in remote write config",
            global.name_scheme(),
        );
        let name = unique_name(&mut item, &mut names, "remote write");
        let (exemplars, histograms) = (item.flag("send_exemplars"), item.flag("send_native_histograms"));
        let any_address = item.flag("round_robin_dns");
        let classic = item.flag("convert_nhcb_to_classic");
        let versions = [Version::V1, Version::V2];
        let message = item.one_of("protobuf_message", &versions.map(Version::message));
        let version = versions.into_iter().find(|version| Some(version.message()) == message.as_deref());
        if message.is_none() {
            item.put("protobuf_message", EffectiveValue::Text(Version::V1.message().into()));
        }
        let log_failed = item.flag("failed_request_logging");
        let mut http = HttpConfig { any_address, ..http::client(&mut item, false) };
        let mut settings = Settings {
            name: name.unwrap_or_default(),
            url: String::new(),
            version: version.unwrap_or_default(),
            external: external.clone(),
            relabel,
            exemplars,
            histograms,
            classic,
            log_failed,
            ..Settings::default()
        };
        queue(&mut item, &mut settings);
        metadata(&mut item, &mut settings);
        cloud_auth::remote_write(&mut item, &mut http);
        if let Some(url) = url {
            settings.url = http_client::redact_url(url.expose());
            if settings.name.is_empty() {
                settings.name = unnamed(url.expose(), &all);
            }
            all.push(RemoteWrite { settings, url, http, headers, timeout });
        }
        item.finish()
    });
    all
}

/// A name that stays the same whatever else of the section changes, since the queue knows receivers by it.
fn unnamed(url: &str, others: &[RemoteWrite]) -> String {
    let same = others.iter().filter(|other| other.url.expose() == url).count().to_string();
    let hash = Labels::from_pairs([("url", url), ("nth", &same)]).unwrap_or_default().hash128();
    format!("{:06x}", hash >> 104)
}

fn queue(item: &mut Section<'_>, settings: &mut Settings) {
    let Some(mut queue) = item.section("queue_config") else { return };
    let fields = [
        ("capacity", &mut settings.capacity),
        ("max_shards", &mut settings.max_shards),
        ("min_shards", &mut settings.min_shards),
        ("max_samples_per_send", &mut settings.max_samples),
    ];
    for (key, field) in fields {
        if let Some(given) = queue.raw_number(key) {
            if given == 0 {
                queue.problem(key, format!("remote write queue {key} must be positive"));
            }
            *field = usize::try_from(given).unwrap_or(usize::MAX);
        }
        queue.put(key, EffectiveValue::Number(*field as u64));
    }
    if settings.min_shards > settings.max_shards {
        queue.problem("min_shards", "remote write queue min_shards must not be greater than max_shards");
    }
    settings.deadline = ms(queue.duration_or("batch_send_deadline", 5000));
    let min = queue.duration_or("min_backoff", 30);
    let max = queue.duration_or("max_backoff", 5000);
    if max < min {
        queue.problem("max_backoff", "remote write queue max_backoff must not be less than min_backoff");
    }
    settings.backoff = (ms(min), ms(max));
    settings.retry_on_429 = queue.flag("retry_on_http_429");
    settings.max_age = queue.duration_or("sample_age_limit", 0);
    let out = queue.finish();
    item.put("queue_config", out);
}

fn metadata(item: &mut Section<'_>, settings: &mut Settings) {
    let Some(mut metadata) = item.open_section("metadata_config") else { return };
    // `null` zeroes the defaults.
    let send = metadata.bool_or("send", item.has("metadata_config"));
    let interval = ms(metadata.duration_or("send_interval", 60_000));
    let most = metadata.number_or("max_samples_per_send", 2000);
    settings.metadata = send.then(|| (interval, usize::try_from(most).unwrap_or(usize::MAX)));
    let out = metadata.finish();
    item.put("metadata_config", out);
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::{LoadedConfig, load_str};
    use super::*;

    fn load(text: &str) -> LoadedConfig {
        load_str(text, "prometheus.yml", Path::new(""), &|_| None).unwrap()
    }

    #[test]
    fn a_null_metadata_config_sends_no_metadata() {
        let sends = |value: &str| {
            let loaded = load(&format!("remote_write: [{{url: 'http://h/', metadata_config: {value}}}]"));
            loaded.to_yaml().contains("send: true")
        };
        assert_eq!(["null", "{}"].map(sends), [false, true]);
    }

    #[test]
    fn every_key_says_what_a_receiver_gets() {
        let loaded = load(
            "global: {external_labels: {site: north}}
remote_write:
- url: http://u:geheim@h/w
- url: http://h/2
  name: two
  remote_timeout: 7s
  headers: {X-Scope-OrgID: team}
  send_exemplars: true
  send_native_histograms: true
  convert_nhcb_to_classic: true
  failed_request_logging: true
  round_robin_dns: true
  protobuf_message: io.prometheus.write.v2.Request
  write_relabel_configs: [{regex: a, action: labeldrop}]
  queue_config: {capacity: 5, max_shards: 4, min_shards: 3, max_samples_per_send: 2, batch_send_deadline: 1s,
                 min_backoff: 1s, max_backoff: 2s, retry_on_http_429: true, sample_age_limit: 1h}
  metadata_config: {send: false}
",
        );
        let [one, two] = &loaded.remote_write[..] else { panic!("{:?}", loaded.remote_write) };
        let external = Labels::from_pairs([("site", "north")]).unwrap();
        let defaults = Settings { external: external.clone(), ..Settings::default() };
        let shown = Settings {
            name: one.settings.name.clone(),
            url: "http://u:xxxxx@h/w".into(),
            ..defaults.clone()
        };
        assert_eq!(one.settings, shown);
        assert_eq!((one.settings.name.len(), one.timeout), (6, ms(30_000)));
        let relabel = two.settings.relabel.clone();
        assert_eq!(relabel.len(), 1);
        let all = Settings {
            name: "two".into(),
            url: "http://h/2".into(),
            version: Version::V2,
            relabel,
            exemplars: true,
            histograms: true,
            classic: true,
            log_failed: true,
            capacity: 5,
            max_shards: 4,
            min_shards: 3,
            max_samples: 2,
            deadline: ms(1000),
            backoff: (ms(1000), ms(2000)),
            retry_on_429: true,
            max_age: 3_600_000,
            metadata: None,
            external,
        };
        assert_eq!(two.settings, all);
        assert_eq!((two.timeout, two.headers[0].1.expose()), (ms(7000), "team"));
        assert!(two.http.any_address && !one.http.any_address);
        assert!(loaded.not_active.is_empty());
    }

    #[test]
    fn a_name_stays_the_same_while_the_url_does_and_two_have_two() {
        let names = |text: &str| -> Vec<String> {
            load(text).remote_write.iter().map(|to| to.settings.name.clone()).collect()
        };
        let before = names("remote_write: [{url: 'http://h/'}, {url: 'http://h/'}]");
        assert_ne!(before[0], before[1]);
        assert_eq!(names("remote_write: [{url: 'http://h/', send_exemplars: true}]"), before[..1]);
    }
}
