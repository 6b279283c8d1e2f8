//! Content negotiation: `Accept` of an outgoing scrape, `Content-Type` of its response, `Accept` of
//! an incoming scrape, and `Content-Type` of a remote write. Media types and weights are upstream's
//! (`config/config.go`, `scrape/scrape.go`, `model/textparse/interface.go`).

use model::text::first_chars;

use crate::DecodeError;

/// A format that a scrape can request, named as in `scrape_protocols` in the configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ScrapeProtocol {
    /// The delimited protobuf exposition format, configured as `PrometheusProto`.
    PrometheusProto,
    /// Version 0.0.4 of Prometheus's text format, configured as `PrometheusText0.0.4`.
    PrometheusText0_0_4,
    /// Version 1.0.0 of Prometheus's text format, configured as `PrometheusText1.0.0`.
    PrometheusText1_0_0,
    /// Version 0.0.1 of the OpenMetrics text format, configured as `OpenMetricsText0.0.1`.
    OpenMetricsText0_0_1,
    /// Version 1.0.0 of the OpenMetrics text format, configured as `OpenMetricsText1.0.0`.
    OpenMetricsText1_0_0,
}

impl ScrapeProtocol {
    /// All scrape protocols, in the order in which Prometheus lists them in error messages.
    pub const ALL: [Self; 5] = [
        Self::OpenMetricsText0_0_1,
        Self::OpenMetricsText1_0_0,
        Self::PrometheusProto,
        Self::PrometheusText0_0_4,
        Self::PrometheusText1_0_0,
    ];

    /// Prometheus's default scrape protocols, in order of preference.
    pub const DEFAULT: [Self; 4] = [
        Self::OpenMetricsText1_0_0,
        Self::OpenMetricsText0_0_1,
        Self::PrometheusText1_0_0,
        Self::PrometheusText0_0_4,
    ];

    /// The default protocols for a job that scrapes native histograms, which only protobuf
    /// supports.
    pub const PROTOBUF_FIRST: [Self; 5] = [
        Self::PrometheusProto,
        Self::OpenMetricsText1_0_0,
        Self::OpenMetricsText0_0_1,
        Self::PrometheusText1_0_0,
        Self::PrometheusText0_0_4,
    ];

    /// Looks up a scrape protocol by its name in `scrape_protocols`.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|protocol| protocol.name() == name)
    }

    /// Returns the scrape protocol's name as it is written in `scrape_protocols`.
    pub fn name(self) -> &'static str {
        match self {
            Self::PrometheusProto => "PrometheusProto",
            Self::PrometheusText0_0_4 => "PrometheusText0.0.4",
            Self::PrometheusText1_0_0 => "PrometheusText1.0.0",
            Self::OpenMetricsText0_0_1 => "OpenMetricsText0.0.1",
            Self::OpenMetricsText1_0_0 => "OpenMetricsText1.0.0",
        }
    }

    fn media_range(self) -> &'static str {
        match self {
            Self::PrometheusProto => {
                "application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;encoding=delimited"
            }
            Self::PrometheusText0_0_4 => "text/plain;version=0.0.4",
            Self::PrometheusText1_0_0 => "text/plain;version=1.0.0",
            Self::OpenMetricsText0_0_1 => "application/openmetrics-text;version=0.0.1",
            Self::OpenMetricsText1_0_0 => "application/openmetrics-text;version=1.0.0",
        }
    }

    /// Returns the exposition format of a response in this protocol.
    pub fn exposition_format(self) -> ExpositionFormat {
        match self {
            Self::PrometheusProto => ExpositionFormat::Protobuf,
            Self::PrometheusText0_0_4 | Self::PrometheusText1_0_0 => ExpositionFormat::Prometheus,
            Self::OpenMetricsText0_0_1 | Self::OpenMetricsText1_0_0 => {
                ExpositionFormat::OpenMetrics
            }
        }
    }
}

/// The format of an exposition, which determines its parser.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ExpositionFormat {
    /// Prometheus's text exposition format, served as `text/plain`.
    Prometheus,
    /// The OpenMetrics text format, served as `application/openmetrics-text`.
    OpenMetrics,
    /// Delimited protobuf (`io.prometheus.client.MetricFamily`).
    Protobuf,
}

/// Builds the `Accept` header of a scrape from `protocols`, in order of preference. `escaping` is
/// the escaping scheme (`allow-utf-8`, `underscores`, …) to request for the formats that support
/// one.
pub fn build_scrape_accept_header(protocols: &[ScrapeProtocol], escaping: &str) -> String {
    let mut weight = ScrapeProtocol::ALL.len() + 1;
    let mut header = String::new();
    for protocol in protocols {
        header.push_str(protocol.media_range());
        if matches!(
            protocol,
            ScrapeProtocol::PrometheusText1_0_0 | ScrapeProtocol::OpenMetricsText1_0_0
        ) {
            header.push_str(";escaping=");
            header.push_str(escaping);
        }
        header.push_str(&format!(";q=0.{weight},"));
        weight = weight.saturating_sub(1);
    }
    header.push_str(&format!("*/*;q=0.{weight}"));
    header
}

/// Returns the format of a scrape response from its `Content-Type` (empty if absent), and a warning
/// if `fallback` was used. Fails if the media type is unknown and there is no fallback.
pub fn detect_scrape_format(
    content_type: &str,
    fallback: Option<ScrapeProtocol>,
) -> Result<(ExpositionFormat, Option<String>), DecodeError> {
    let recognized = match parse_media_type(content_type).as_deref() {
        Some("application/openmetrics-text") => Some(ExpositionFormat::OpenMetrics),
        Some("application/vnd.google.protobuf") => Some(ExpositionFormat::Protobuf),
        Some("text/plain") => Some(ExpositionFormat::Prometheus),
        _ => None,
    };
    if let Some(format) = recognized {
        return Ok((format, None));
    }

    let excerpt = first_chars(content_type, 200);
    let problem = match (content_type.is_empty(), parse_media_type(content_type)) {
        (true, _) => "non-compliant scrape target sending blank Content-Type".to_owned(),
        (false, None) => format!("cannot parse Content-Type {excerpt:?}"),
        (false, Some(_)) => format!("received unsupported Content-Type {excerpt:?}"),
    };
    match fallback {
        Some(protocol) => {
            let warning = format!(
                "{problem}, using fallback_scrape_protocol {:?}",
                protocol.name()
            );
            Ok((protocol.exposition_format(), Some(warning)))
        }
        None => Err(DecodeError::Header(format!(
            "{problem} and no fallback_scrape_protocol specified for target"
        ))),
    }
}

/// Returns the supported text format that the `Accept` header (empty if absent) prefers. Defaults
/// to Prometheus's text format.
pub fn negotiate_text_format(accept: &str) -> ExpositionFormat {
    let mut best = (0.0, ExpositionFormat::Prometheus);
    for range in accept.split(',') {
        let format = match parse_media_type(range).as_deref() {
            Some("application/openmetrics-text") => ExpositionFormat::OpenMetrics,
            Some("text/plain" | "text/*" | "*/*") => ExpositionFormat::Prometheus,
            _ => continue,
        };
        let quality =
            find_header_parameter(range, "q").map_or(1.0, |q| q.parse::<f64>().unwrap_or(0.0));
        if quality > best.0 {
            best = (quality, format);
        }
    }
    best.1
}

/// Returns the `Content-Type` that Isobar sends with an exposition in `format`.
pub fn exposition_content_type(format: ExpositionFormat) -> &'static str {
    match format {
        ExpositionFormat::Prometheus => {
            "text/plain; version=0.0.4; charset=utf-8; escaping=allow-utf-8"
        }
        ExpositionFormat::OpenMetrics => {
            "application/openmetrics-text; version=1.0.0; charset=utf-8; escaping=allow-utf-8"
        }
        ExpositionFormat::Protobuf => {
            "application/vnd.google.protobuf; proto=io.prometheus.client.MetricFamily; encoding=delimited"
        }
    }
}

/// The version of the remote write protocol, which determines the protobuf message of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum WriteProtocol {
    /// `prometheus.WriteRequest` (remote write 1.0).
    V1,
    /// `io.prometheus.write.v2.Request` (remote write 2.0).
    V2,
}

/// Returns the remote write protocol for a `Content-Type`. An empty value means 1.0. Fails on any
/// other media type and on an unknown `proto` parameter, which the caller should report as HTTP
/// 415.
pub fn parse_write_protocol(content_type: &str) -> Result<WriteProtocol, DecodeError> {
    if content_type.is_empty() {
        return Ok(WriteProtocol::V1);
    }

    let excerpt = first_chars(content_type, 200);
    if parse_media_type(content_type).as_deref() != Some("application/x-protobuf") {
        return Err(DecodeError::Header(format!(
            "expected application/x-protobuf as the first (media) part, got {excerpt:?} content-type"
        )));
    }
    if let Some(part) =
        split_header_parameters(content_type).find(|part| !part.is_empty() && !part.contains('='))
    {
        let part = first_chars(part, 200);
        return Err(DecodeError::Header(format!(
            "expected parameters to be key-values, got {part:?} in {excerpt:?} content-type"
        )));
    }

    match find_header_parameter(content_type, "proto").as_deref() {
        None | Some("prometheus.WriteRequest") => Ok(WriteProtocol::V1),
        Some("io.prometheus.write.v2.Request") => Ok(WriteProtocol::V2),
        Some(_) => Err(DecodeError::Header(format!(
            "got unknown remote write protobuf message in {excerpt:?}"
        ))),
    }
}

/// Returns the lower-case media type of a header value without its parameters, or `None` if it is
/// malformed.
pub(crate) fn parse_media_type(header: &str) -> Option<String> {
    let kind = header.split(';').next()?.trim();
    let (top_level_type, subtype) = kind.split_once('/')?;
    let is_token = |text: &str| {
        !text.is_empty()
            && text
                .bytes()
                .all(|b| b.is_ascii_graphic() && !b"()<>@,;:\\\"/[]?=".contains(&b))
    };
    (is_token(top_level_type) && is_token(subtype)).then(|| kind.to_ascii_lowercase())
}

/// Returns the value of the header parameter `name`, without quotes.
pub(crate) fn find_header_parameter(header: &str, name: &str) -> Option<String> {
    split_header_parameters(header).find_map(|part| {
        let (key, value) = part.split_once('=')?;
        key.trim()
            .eq_ignore_ascii_case(name)
            .then(|| value.trim().trim_matches('"').to_owned())
    })
}

/// Returns the parameters after the media type, split at semicolons outside quotes.
fn split_header_parameters(header: &str) -> impl Iterator<Item = &str> {
    let mut quoted = false;
    let mut escaped = false;
    let parts = header.split(move |character| {
        let was_escaped = escaped;
        escaped = quoted && !escaped && character == '\\';
        quoted ^= character == '"' && !was_escaped;
        character == ';' && !quoted
    });
    parts.skip(1).map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrape_accept_headers_match_prometheus() {
        assert_eq!(
            build_scrape_accept_header(&ScrapeProtocol::DEFAULT, "allow-utf-8"),
            "application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.6,\
             application/openmetrics-text;version=0.0.1;q=0.5,\
             text/plain;version=1.0.0;escaping=allow-utf-8;q=0.4,\
             text/plain;version=0.0.4;q=0.3,*/*;q=0.2"
        );
        assert_eq!(build_scrape_accept_header(&[], "underscores"), "*/*;q=0.6");
        for protocol in ScrapeProtocol::ALL {
            assert_eq!(ScrapeProtocol::from_name(protocol.name()), Some(protocol));
        }
        assert_eq!(ScrapeProtocol::from_name("PrometheusText2"), None);
    }

    #[test]
    fn scrape_format_follows_content_type_or_fallback() {
        let check = |header: &str, fallback, expected: &str| {
            let got = match detect_scrape_format(header, fallback) {
                Ok((format, warning)) => format!("{format:?} {}", warning.unwrap_or_default()),
                Err(error) => error.to_string(),
            };
            assert_eq!(got.trim_end(), expected, "{header}");
        };

        let text = Some(ScrapeProtocol::PrometheusText0_0_4);
        check("text/plain; version=0.0.4", None, "Prometheus");
        check("TEXT/plain", None, "Prometheus");
        check(
            "application/openmetrics-text;version=1.0.0; charset=utf-8",
            text,
            "OpenMetrics",
        );
        check("application/vnd.google.protobuf; proto=x", None, "Protobuf");
        check(
            "",
            text,
            "Prometheus non-compliant scrape target sending blank Content-Type, using fallback_scrape_protocol \"PrometheusText0.0.4\"",
        );
        check(
            "",
            None,
            "non-compliant scrape target sending blank Content-Type and no fallback_scrape_protocol specified for target",
        );
        check(
            "text/html",
            None,
            "received unsupported Content-Type \"text/html\" and no fallback_scrape_protocol specified for target",
        );
        check(
            "nonsense",
            None,
            "cannot parse Content-Type \"nonsense\" and no fallback_scrape_protocol specified for target",
        );
    }

    #[test]
    fn text_format_follows_accept_header() {
        let check = |accept: &str, expected| {
            assert_eq!(negotiate_text_format(accept), expected, "{accept}")
        };
        check("", ExpositionFormat::Prometheus);
        check("*/*", ExpositionFormat::Prometheus);
        check("text/html,*/*;q=0.8", ExpositionFormat::Prometheus);
        check(
            &build_scrape_accept_header(&ScrapeProtocol::DEFAULT, "allow-utf-8"),
            ExpositionFormat::OpenMetrics,
        );
        check(
            "text/plain;version=0.0.4;q=0.9,application/openmetrics-text;q=0.1",
            ExpositionFormat::Prometheus,
        );
        check(
            "application/openmetrics-text;q=0,text/plain;q=0.1",
            ExpositionFormat::Prometheus,
        );
    }

    #[test]
    fn write_protocol_follows_content_type() {
        assert_eq!(parse_write_protocol(""), Ok(WriteProtocol::V1));
        assert_eq!(
            parse_write_protocol("application/x-protobuf"),
            Ok(WriteProtocol::V1)
        );
        assert_eq!(
            parse_write_protocol("application/x-protobuf;proto=prometheus.WriteRequest"),
            Ok(WriteProtocol::V1)
        );
        assert_eq!(
            parse_write_protocol("application/x-protobuf; proto=io.prometheus.write.v2.Request"),
            Ok(WriteProtocol::V2)
        );

        for header in [
            "Application/X-Protobuf ; Proto = \"io.prometheus.write.v2.Request\" ;",
            "application/x-protobuf;a=\"b;\\\";proto=c\";proto=io.prometheus.write.v2.Request",
        ] {
            assert_eq!(
                parse_write_protocol(header),
                Ok(WriteProtocol::V2),
                "{header}"
            );
        }

        assert!(parse_write_protocol("application/x-protobuf;proto").is_err());
        assert!(parse_write_protocol("application/json").is_err());
        assert!(parse_write_protocol("application/x-protobuf;proto=foo").is_err());
    }
}
