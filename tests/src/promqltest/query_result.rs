//! The result of a query in a form that a script can compare. An in-process evaluation yields
//! complete histograms, while JSON only has their count, sum and populated buckets.

use std::sync::Arc;

use model::{Histogram, Labels};
use serde_json::Value as Json;

/// A histogram in a query result.
#[derive(Clone, Debug)]
pub(super) enum ResultHistogram {
    Complete(Arc<Histogram>),
    Json(JsonHistogram),
}

/// A histogram as the JSON API represents it.
#[derive(Clone, Debug)]
pub(super) struct JsonHistogram {
    pub(super) count: f64,
    pub(super) sum: f64,
    /// The boundary rule (0 includes the upper bound, 1 the lower, 2 neither, 3 both), lower bound,
    /// upper bound and count of each bucket, in ascending order.
    pub(super) buckets: Vec<(u8, f64, f64, f64)>,
}

/// The value of a sample: a float or a native histogram.
#[derive(Clone, Debug)]
pub(super) enum SampleValue {
    Float(f64),
    Histogram(ResultHistogram),
}

/// A series in a matrix result.
#[derive(Clone, Debug)]
pub(super) struct MatrixSeries {
    pub(super) labels: Labels,
    /// The timestamp in milliseconds and the value of each float sample.
    pub(super) floats: Vec<(i64, f64)>,
    pub(super) histograms: Vec<(i64, ResultHistogram)>,
}

/// The value that a query returns, by PromQL result type.
#[derive(Clone, Debug)]
pub(super) enum Value {
    Matrix(Vec<MatrixSeries>),
    Vector(Vec<(Labels, SampleValue)>),
    Scalar(f64),
    String(String),
}

/// The value of a query, with its warning and info annotations as text.
pub(super) struct QueryResult {
    pub(super) value: Value,
    pub(super) warnings: Vec<String>,
    pub(super) infos: Vec<String>,
}

impl From<engine::Value> for Value {
    fn from(value: engine::Value) -> Self {
        let complete = |h: &Arc<Histogram>| ResultHistogram::Complete(Arc::clone(h));
        match value {
            engine::Value::Matrix(series) => {
                let convert_series = |s: engine::Series| MatrixSeries {
                    floats: s.floats.iter().map(|p| (p.timestamp, p.value)).collect(),
                    histograms: s
                        .histograms
                        .iter()
                        .map(|p| (p.timestamp, complete(&p.histogram)))
                        .collect(),
                    labels: s.labels,
                };
                Self::Matrix(series.into_iter().map(convert_series).collect())
            }
            engine::Value::Vector(samples) => {
                let convert_sample = |s: engine::Sample| match s.value {
                    engine::SampleValue::Float(value) => (s.labels, SampleValue::Float(value)),
                    engine::SampleValue::Histogram(h) => {
                        (s.labels, SampleValue::Histogram(complete(&h)))
                    }
                };
                Self::Vector(samples.into_iter().map(convert_sample).collect())
            }
            engine::Value::Scalar(point) => Self::Scalar(point.value),
            engine::Value::String(text, _) => Self::String(text),
        }
    }
}

/// Parses a response of `/api/v1/query` or `query_range` into the result or the query's error
/// message. The outer error means that the response is malformed.
pub(super) fn parse_query_api_response(body: &Json) -> Result<Result<QueryResult, String>, String> {
    if body["status"] == "error" {
        let text = body["error"].as_str().ok_or("an error without text")?;
        // The API reports a parse error as an invalid parameter.
        let text = text
            .strip_prefix("invalid parameter \"query\": ")
            .unwrap_or(text);
        return Ok(Err(text.to_owned()));
    }

    let string_array = |name: &str| -> Vec<String> {
        let list = body[name].as_array().into_iter().flatten();
        list.filter_map(|text| text.as_str().map(str::to_owned))
            .collect()
    };

    let data = &body["data"];
    let result = &data["result"];
    let result_array = || {
        result
            .as_array()
            .map(Vec::as_slice)
            .ok_or_else(|| format!("no list of results: {result}"))
    };
    let value = match data["resultType"].as_str() {
        Some("matrix") => Value::Matrix(
            result_array()?
                .iter()
                .map(parse_matrix_series)
                .collect::<Result<_, _>>()?,
        ),
        Some("vector") => Value::Vector(
            result_array()?
                .iter()
                .map(parse_vector_sample)
                .collect::<Result<_, _>>()?,
        ),
        Some("scalar") => Value::Scalar(parse_float_from_json_string(&result[1])?),
        Some("string") => Value::String(
            result[1]
                .as_str()
                .ok_or("a string without text")?
                .to_owned(),
        ),
        other => return Err(format!("unknown type of result {other:?}")),
    };
    Ok(Ok(QueryResult {
        value,
        warnings: string_array("warnings"),
        infos: string_array("infos"),
    }))
}

fn parse_matrix_series(series: &Json) -> Result<MatrixSeries, String> {
    let points = |name: &str| series[name].as_array().map_or(&[][..], Vec::as_slice);
    Ok(MatrixSeries {
        labels: parse_labels(&series["metric"])?,
        floats: points("values")
            .iter()
            .map(|p| Ok((parse_timestamp(p)?, parse_float_from_json_string(&p[1])?)))
            .collect::<Result<_, String>>()?,
        histograms: points("histograms")
            .iter()
            .map(|p| {
                Ok((
                    parse_timestamp(p)?,
                    ResultHistogram::Json(parse_histogram(&p[1])?),
                ))
            })
            .collect::<Result<_, String>>()?,
    })
}

fn parse_vector_sample(sample: &Json) -> Result<(Labels, SampleValue), String> {
    let labels = parse_labels(&sample["metric"])?;
    let value = match (&sample["value"], &sample["histogram"]) {
        (Json::Array(point), _) => SampleValue::Float(parse_float_from_json_string(&point[1])?),
        (_, Json::Array(point)) => {
            SampleValue::Histogram(ResultHistogram::Json(parse_histogram(&point[1])?))
        }
        _ => return Err(format!("a sample without a value: {sample}")),
    };
    Ok((labels, value))
}

fn parse_labels(metric: &Json) -> Result<Labels, String> {
    let pairs = metric
        .as_object()
        .ok_or_else(|| format!("labels that are no object: {metric}"))?;
    let pairs = pairs
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str().unwrap_or("")));
    Labels::from_pairs(pairs).map_err(|e| e.to_string())
}

fn parse_timestamp(point: &Json) -> Result<i64, String> {
    let seconds = point[0]
        .as_f64()
        .ok_or_else(|| format!("a point without a time: {point}"))?;
    Ok((seconds * 1000.0).round() as i64)
}

fn parse_float_from_json_string(text: &Json) -> Result<f64, String> {
    let text = text
        .as_str()
        .ok_or_else(|| format!("a number that is no string: {text}"))?;
    model::number::parse_float(text).map_err(|e| format!("{text}: {e}"))
}

fn parse_histogram(json: &Json) -> Result<JsonHistogram, String> {
    let buckets = json["buckets"].as_array().map_or(&[][..], Vec::as_slice);
    let bucket = |b: &Json| -> Result<(u8, f64, f64, f64), String> {
        let boundary_rule = b[0]
            .as_u64()
            .ok_or_else(|| format!("a bucket without bounds: {b}"))?;
        Ok((
            boundary_rule as u8,
            parse_float_from_json_string(&b[1])?,
            parse_float_from_json_string(&b[2])?,
            parse_float_from_json_string(&b[3])?,
        ))
    };
    Ok(JsonHistogram {
        count: parse_float_from_json_string(&json["count"])?,
        sum: parse_float_from_json_string(&json["sum"])?,
        buckets: buckets.iter().map(bucket).collect::<Result<_, _>>()?,
    })
}

/// Converts a complete histogram to the JSON API's representation, which has only the populated
/// buckets.
pub(super) fn to_json_histogram(h: &Histogram) -> JsonHistogram {
    let mut buckets = Vec::new();
    let mut push_bucket = |rule: u8, lower: f64, upper: f64, count: f64| {
        if count != 0.0 {
            buckets.push((rule, lower, upper, count));
        }
    };

    let with_indexes = |spans: &[model::histogram::Span], counts: &[f64]| -> Vec<(i64, f64)> {
        let mut indexes = Vec::new();
        let mut next = 0i64;
        for span in spans {
            next += i64::from(span.offset);
            indexes.extend(next..next + i64::from(span.length));
            next += i64::from(span.length);
        }
        indexes.into_iter().zip(counts.iter().copied()).collect()
    };

    let positive = with_indexes(&h.positive_spans, &h.positive_buckets);
    if h.has_custom_buckets() {
        let bounds = h.custom_values.as_deref().unwrap_or(&[]);
        let bound = |index: i64| {
            usize::try_from(index)
                .ok()
                .and_then(|index| bounds.get(index))
                .copied()
        };
        for (index, count) in positive {
            let lower = if index == 0 {
                f64::NEG_INFINITY
            } else {
                bound(index - 1).unwrap_or(f64::INFINITY)
            };
            let rule = if index == 0 { 3 } else { 0 };
            push_bucket(rule, lower, bound(index).unwrap_or(f64::INFINITY), count);
        }
    } else {
        let bound = |index: i64| f64::exp2(index as f64 * f64::exp2(-f64::from(h.schema)));
        let bound_outside_zero_bucket = |index: i64| bound(index).max(h.zero_threshold);
        for (index, count) in with_indexes(&h.negative_spans, &h.negative_buckets)
            .into_iter()
            .rev()
        {
            push_bucket(
                1,
                -bound(index),
                -bound_outside_zero_bucket(index - 1),
                count,
            );
        }
        if h.zero_count > 0.0 {
            push_bucket(3, -h.zero_threshold, h.zero_threshold, h.zero_count);
        }
        for (index, count) in positive {
            push_bucket(0, bound_outside_zero_bucket(index - 1), bound(index), count);
        }
    }
    JsonHistogram {
        count: h.count,
        sum: h.sum,
        buckets,
    }
}
