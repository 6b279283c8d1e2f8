//! The `remote_write` section: the endpoints that samples are forwarded to.

use std::collections::BTreeMap;
use std::time::Duration;

use http_client::{Auth, HttpConfig, OAuth2, Secret, Source, TlsConfig};
use model::Labels;
use remote::{Settings, Version};

use crate::effective::EffectiveValue;
use crate::http;
use crate::outgoing::{headers, sigv4, unique_name, url};
use crate::relabel::rules;
use crate::scrape_job::Global;
use crate::sd_configs::ms;
use crate::section::Section;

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
    /// Who signs the requests, if anybody does.
    pub sigv4: Option<http_client::Sigv4>,
    /// How long a request may take.
    pub timeout: Duration,
}

/// Ways to prove who sends, of which one may be configured beside those of every HTTP client.
const SIGNED: [&str; 3] = ["sigv4", "azuread", "google_iam"];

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
        let http = HttpConfig { any_address, ..http::client(&mut item, false) };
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
        let (sigv4, http, is_known) = signer(&mut item, http);
        if let Some(url) = url.filter(|_| is_known) {
            settings.url = http_client::redact_url(url.expose());
            if settings.name.is_empty() {
                settings.name = unnamed(url.expose(), &all);
            }
            all.push(RemoteWrite { settings, url, http, headers, sigv4, timeout });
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
    let Some(mut metadata) = item.section("metadata_config") else { return };
    let send = metadata.bool_or("send", true);
    let interval = ms(metadata.duration_or("send_interval", 60_000));
    let most = metadata.number_or("max_samples_per_send", 2000);
    settings.metadata = send.then(|| (interval, usize::try_from(most).unwrap_or(usize::MAX)));
    let out = metadata.finish();
    item.put("metadata_config", out);
}

/// Who signs, and the client with what Azure wants; false for a way that is not there: then nothing is sent, since no receiver
/// would take it.
fn signer(item: &mut Section<'_>, mut http: HttpConfig) -> (Option<http_client::Sigv4>, HttpConfig, bool) {
    let given: Vec<&str> = SIGNED.into_iter().filter(|key| item.has(key)).collect();
    let refuse = |item: &Section<'_>, key: &str, why: &str| {
        let message = format!("{}: {why}; nothing is sent to this endpoint", item.path_of(key));
        item.reader.unsupported(item.place(key), &message);
        item.not_active(key);
    };
    let signer = sigv4(item);
    if let Some(last) = given.last()
        && (given.len() > 1 || http.auth != Auth::None)
    {
        item.opaque("azuread");
        item.opaque("google_iam");
        refuse(
            item,
            last,
            "at most one of basic_auth, authorization, oauth2, sigv4, azuread and google_iam may be configured",
        );
        return (None, http, false);
    }
    if given == ["sigv4"] && signer.is_none() {
        refuse(item, "sigv4", "only a region with access_key and secret_key is supported");
        return (None, http, false);
    }
    if let Some(oauth2) = azure(item) {
        http.auth = Auth::OAuth2(Box::new(oauth2));
    } else if given == ["azuread"] {
        refuse(item, "azuread", "only oauth with client_id, client_secret and tenant_id is supported");
        return (None, http, false);
    }
    item.opaque("google_iam");
    if given == ["google_iam"] {
        refuse(item, "google_iam", "it is not supported");
        return (None, http, false);
    }
    (signer, http, true)
}

/// Azure's way is OAuth 2 with addresses of its own.
fn azure(item: &mut Section<'_>) -> Option<OAuth2> {
    item.opaque("azuread");
    let mut azure = item.section("azuread")?;
    let cloud = azure.raw("cloud").filter(|cloud| !cloud.is_empty());
    let (login, audience) = match cloud.as_deref() {
        None | Some("AzurePublic") => ("https://login.microsoftonline.com", "https://monitor.azure.com"),
        Some("AzureChina") => ("https://login.chinacloudapi.cn", "https://monitor.azure.cn"),
        Some("AzureGovernment") => ("https://login.microsoftonline.us", "https://monitor.azure.us"),
        Some(_) => {
            azure.problem(
                "cloud",
                "must provide a cloud in the Azure AD config: AzurePublic, AzureChina, AzureGovernment",
            );
            return None;
        }
    };
    let scope = azure.raw("scope").filter(|scope| !scope.is_empty());
    let mut oauth = azure.section("oauth")?;
    let mut text = |key| oauth.raw(key).filter(|text| !text.is_empty());
    let (client_id, secret, tenant) = (text("client_id")?, text("client_secret")?, text("tenant_id")?);
    Some(OAuth2 {
        client_id,
        client_secret: Source::Inline(Secret::new(secret)),
        scopes: vec![scope.unwrap_or_else(|| format!("{audience}//.default"))],
        token_url: Secret::new(format!("{login}/{tenant}/oauth2/v2.0/token")),
        endpoint_params: BTreeMap::new(),
        tls: TlsConfig::default(),
        proxy: None,
    })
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

    #[test]
    fn a_signer_that_is_not_there_keeps_samples_from_being_refused() {
        for (keys, is_sent) in [
            ("google_iam: {credentials_file: x}", false),
            ("sigv4: {region: r}", false),
            ("sigv4: {region: r, access_key: a, secret_key: s}", true),
            ("azuread: {managed_identity: {client_id: a}}", false),
            ("azuread: {oauth: {client_id: a, client_secret: b, tenant_id: c}}", true),
            ("azuread: {oauth: {client_id: a, client_secret: b, tenant_id: c}}, bearer_token: t", false),
        ] {
            let loaded = load(&format!("remote_write: [{{url: 'http://h/', {keys}}}]"));
            assert_eq!(loaded.remote_write.len(), usize::from(is_sent), "{keys}");
            assert_eq!(
                (loaded.unsupported.len(), loaded.not_active.len()),
                if is_sent { (0, 0) } else { (1, 1) },
                "{keys}"
            );
        }
    }
}
