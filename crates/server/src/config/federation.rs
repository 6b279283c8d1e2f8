//! `isobar.federation`: the regions that the queries of this node are about.

use std::time::Duration;

use scrape::{HttpConfig, Secret, redact_url};

use super::discovery::ms;
use super::http;
use super::out::Out;
use super::section::Section;

/// Of a region that names no timeout, or zero.
const TIMEOUT_MS: i64 = 30_000;

/// What answers for a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreKind {
    /// A cluster like this one.
    Isobar,
    /// A node of Isobar with regions of its own.
    Federation,
    /// Prometheus, or what has its remote read.
    Prometheus,
    /// Mimir: the same, and it has tenants.
    Mimir,
    /// Thanos's querier, which has no remote read.
    Thanos,
    /// VictoriaMetrics, which has none either.
    VictoriaMetrics,
}

impl StoreKind {
    const NAMES: [(&'static str, Self); 6] = [
        ("isobar", Self::Isobar),
        ("federation", Self::Federation),
        ("prometheus", Self::Prometheus),
        ("mimir", Self::Mimir),
        ("thanos", Self::Thanos),
        ("victoriametrics", Self::VictoriaMetrics),
    ];

    /// As the configuration writes it.
    pub fn name(self) -> &'static str {
        Self::NAMES.iter().find(|(_, kind)| *kind == self).map_or("", |(name, _)| name)
    }

    /// Whether it evaluates fragments.
    pub fn is_isobar(self) -> bool {
        matches!(self, Self::Isobar | Self::Federation)
    }
}

/// A region, and how it is reached.
#[derive(Clone, Debug, PartialEq)]
pub struct RegionConfig {
    /// Its name.
    pub name: String,
    /// What answers there.
    pub kind: StoreKind,
    /// URLs of its nodes, of which one is asked and the others when that does not answer.
    pub endpoints: Vec<Secret>,
    /// How to connect and authenticate.
    pub http: HttpConfig,
    /// The longest time for an answer.
    pub timeout: Duration,
    /// Whether an answer without it is an error.
    pub required: bool,
    /// The value of the region label that its series get; none leaves them as they come.
    pub label: Option<String>,
    /// How long an endpoint may be silent before it is probed, and how long the probe may take before the next one is asked too.
    pub hedge_after: Duration,
    /// For how long a digest of its labels may spare it a question; zero = never.
    pub digest_max_age: Duration,
}

/// Reads the section.
pub(super) fn regions(block: &mut Section<'_>) -> Vec<RegionConfig> {
    let mut all: Vec<RegionConfig> = Vec::new();
    let Some(mut federation) = block.section("federation") else { return all };
    let region_label = federation.text_or("region_label", query::REGION_LABEL);
    if !["", query::REGION_LABEL].contains(&region_label.as_str()) {
        // Stored series may have any other name.
        federation.not_active("region_label");
    }
    federation.sections("regions", "empty or null section in regions", |mut region| {
        region.not_active("policy");
        let name = region.text("name").unwrap_or_default();
        if name.is_empty() {
            region.problem("name", "a region needs a name");
        } else if all.iter().any(|other| other.name == name) {
            region.problem("name", format!("found multiple regions with the name {name:?}"));
        }
        let kind = region.one_of("kind", &StoreKind::NAMES.map(|(name, _)| name));
        let kind = StoreKind::NAMES.into_iter().find(|(name, _)| kind.as_deref() == Some(name));
        let endpoints = region.raw_texts("endpoints");
        region.put("endpoints", Out::texts(endpoints.iter().map(|url| redact_url(url))));
        if endpoints.is_empty() {
            region.problem("endpoints", "a region needs endpoints");
        }
        for endpoint in &endpoints {
            if !["http://", "https://"].iter().any(|scheme| endpoint.starts_with(scheme)) {
                let shown = redact_url(endpoint);
                region.problem(
                    "endpoints",
                    format!("{shown:?} is no URL: it begins with neither http:// nor https://"),
                );
            }
        }
        let timeout =
            ms(Some(region.duration_or("timeout", TIMEOUT_MS)).filter(|ms| *ms > 0).unwrap_or(TIMEOUT_MS));
        let required = region.bool_or("required", true);
        region.text("policy");
        let hedge_after = ms(region.duration_or("hedge_after", 500));
        let digest_max_age = ms(region.duration_or("digest_max_age", 0));
        let kind = kind.map_or(StoreKind::Isobar, |(_, kind)| kind);
        if hedge_after.is_zero() {
            region.problem("hedge_after", "hedge_after must be longer than 0s");
        }
        if !digest_max_age.is_zero() && (!kind.is_isobar() || digest_max_age < Duration::from_secs(1)) {
            region.problem("digest_max_age", "digest_max_age is for regions of Isobar, and at least 1s");
        }
        let label = original(&mut region, kind, &all).unwrap_or_else(|| name.clone());
        let label = (kind != StoreKind::Federation && !region_label.is_empty()).then_some(label);
        let http = http::client(&mut region, true);
        let endpoints = endpoints.iter().map(|url| Secret::new(url.as_str())).collect();
        all.push(RegionConfig {
            name,
            kind,
            endpoints,
            http,
            timeout,
            required,
            label,
            hedge_after,
            digest_max_age,
        });
        region.finish()
    });
    let out = federation.finish();
    block.put("federation", out);
    all
}

/// The label of the region that `copies_of` names. It is not active unless that is one of those `before`: of a copy it cannot be told
/// from which of several it is.
fn original(region: &mut Section<'_>, kind: StoreKind, before: &[RegionConfig]) -> Option<String> {
    let names = region.texts("copies_of");
    let named = before.iter().find(|other| names == [other.name.as_str()]);
    let named = named.filter(|other| ![kind, other.kind].contains(&StoreKind::Federation));
    if named.is_none() && !names.is_empty() {
        region.not_active("copies_of");
    }
    named?.label.clone()
}
