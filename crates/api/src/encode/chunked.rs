//! Encodes JSON responses in chunks, so that a large response is never in memory both as a result
//! and as text.

use model::number;
use query::{NetworkStats, QueryStats, Sample, Series, StepSamples, Value};

use super::{
    ELEMENT_BYTES, push_json_array, push_json_string, push_matrix_series_json,
    push_missing_regions, push_sample_value, push_timestamp, push_unsigned,
    push_vector_sample_json, push_warnings_and_infos,
};

/// Encodes a response body in chunks.
pub(crate) trait ChunkedEncoder {
    /// Appends to `out` until it holds at least `target` bytes or the body is complete. Returns
    /// whether the body is complete.
    fn encode_next_chunk(&mut self, out: &mut String, target: usize) -> bool;

    /// Returns the number of series or elements that have not been encoded yet.
    fn unencoded_element_count(&self) -> usize;
}

/// Encodes a query result in chunks.
pub(crate) struct ResultEncoder {
    remaining: RemainingResult,
    has_started: bool,
    /// The end of the response, which follows the query result: the statistics, warnings and infos
    /// as JSON.
    tail: String,
}

enum RemainingResult {
    Text(String),
    Vector(std::vec::IntoIter<Sample>),
    Matrix(std::vec::IntoIter<Series>),
    Done,
}

impl ResultEncoder {
    /// Creates an encoder for `value`, followed by optional query statistics, warnings and infos.
    pub(crate) fn new(
        value: Value,
        stats: Option<&QueryStats>,
        warnings: &[String],
        infos: &[String],
    ) -> Self {
        let scalar = |kind: &str, timestamp: i64, write: &dyn Fn(&mut String)| {
            let mut text = format!(r#""{kind}","result":["#);
            push_timestamp(&mut text, timestamp);
            text.push(',');
            write(&mut text);
            text.push(']');
            RemainingResult::Text(text)
        };
        let remaining = match value {
            Value::Scalar(point) => scalar("scalar", point.timestamp, &|out| {
                push_sample_value(out, point.value)
            }),
            Value::String(text, timestamp) => {
                scalar("string", timestamp, &|out| push_json_string(out, &text))
            }
            Value::Vector(samples) => RemainingResult::Vector(samples.into_iter()),
            Value::Matrix(series) => RemainingResult::Matrix(series.into_iter()),
        };

        let mut tail = String::new();
        if let Some(stats) = stats {
            push_query_stats_json(&mut tail, stats);
        }
        tail.push('}');
        push_warnings_and_infos(&mut tail, warnings, infos);
        tail.push('}');
        Self {
            remaining,
            has_started: false,
            tail,
        }
    }

    /// Adds the regions that are missing from the result to the response.
    pub(crate) fn with_missing_regions(mut self, regions: &[String]) -> Self {
        self.tail.pop();
        push_missing_regions(&mut self.tail, regions);
        self.tail.push('}');
        self
    }
}

impl ChunkedEncoder for ResultEncoder {
    fn unencoded_element_count(&self) -> usize {
        match &self.remaining {
            RemainingResult::Vector(samples) => samples.len(),
            RemainingResult::Matrix(series) => series.len(),
            RemainingResult::Text(_) | RemainingResult::Done => 0,
        }
    }

    fn encode_next_chunk(&mut self, out: &mut String, target: usize) -> bool {
        if !self.has_started {
            out.push_str(r#"{"status":"success","data":{"resultType":"#);
            out.push_str(match &self.remaining {
                RemainingResult::Text(text) => text,
                RemainingResult::Vector(_) => r#""vector","result":["#,
                RemainingResult::Matrix(_) | RemainingResult::Done => r#""matrix","result":["#,
            });
        }

        let comma = |has_started: &mut bool, out: &mut String| {
            if *has_started {
                out.push(',');
            }
            *has_started = true;
        };
        match &mut self.remaining {
            RemainingResult::Done => return true,
            RemainingResult::Text(_) => {}
            RemainingResult::Vector(samples) => {
                for sample in samples {
                    comma(&mut self.has_started, out);
                    push_vector_sample_json(out, &sample);
                    if out.len() >= target {
                        return false;
                    }
                }
                out.push(']');
            }
            RemainingResult::Matrix(matrix) => {
                for series in matrix {
                    comma(&mut self.has_started, out);
                    push_matrix_series_json(out, &series);
                    if out.len() >= target {
                        return false;
                    }
                }
                out.push(']');
            }
        }

        self.has_started = true;
        self.remaining = RemainingResult::Done;
        out.push_str(&self.tail);
        true
    }
}

/// Encodes a list response in chunks.
pub(crate) struct ListEncoder<I, F> {
    remaining: I,
    push_item: F,
    /// The beginning of the response, up to the first list element.
    head: &'static str,
    has_started: bool,
    /// The end of the response, which follows the last list element: the missing regions and
    /// warnings as JSON.
    tail: String,
}

impl<I: ExactSizeIterator, F: Fn(&mut String, &I::Item)> ListEncoder<I, F> {
    /// Creates an encoder that writes each of `items` with `push_item`. `regions` names the regions
    /// that are missing from a partial response.
    pub(crate) fn new(
        items: impl IntoIterator<IntoIter = I>,
        push_item: F,
        warnings: &[String],
        regions: &[String],
    ) -> Self {
        let mut tail = String::from("]");
        push_missing_regions(&mut tail, regions);
        push_warnings_and_infos(&mut tail, warnings, &[]);
        tail.push('}');
        Self {
            remaining: items.into_iter(),
            push_item,
            head: r#"{"status":"success","data":["#,
            has_started: false,
            tail,
        }
    }

    /// Replaces the beginning of the response.
    pub(crate) fn with_head(self, head: &'static str) -> Self {
        Self { head, ..self }
    }
}

impl<I: ExactSizeIterator, F: Fn(&mut String, &I::Item)> ChunkedEncoder for ListEncoder<I, F> {
    fn unencoded_element_count(&self) -> usize {
        self.remaining.len()
    }

    fn encode_next_chunk(&mut self, out: &mut String, target: usize) -> bool {
        if !self.has_started {
            out.reserve((self.remaining.len() * ELEMENT_BYTES).min(target));
            out.push_str(self.head);
        }

        for element in &mut self.remaining {
            if std::mem::replace(&mut self.has_started, true) {
                out.push(',');
            }
            (self.push_item)(out, &element);
            if out.len() >= target {
                return false;
            }
        }

        out.push_str(&self.tail);
        true
    }
}

fn push_query_stats_json(out: &mut String, stats: &QueryStats) {
    let timings = &stats.timings;
    out.push_str(r#","stats":{"timings":{"#);
    let fields = [
        ("evalTotalTime", timings.eval_total),
        ("resultSortTime", timings.result_sort),
        ("queryPreparationTime", timings.preparation),
        ("innerEvalTime", timings.inner_eval),
        ("execQueueTime", timings.queue),
        ("execTotalTime", timings.exec_total),
    ];
    for (index, (name, seconds)) in fields.into_iter().enumerate() {
        if index > 0 {
            out.push(',');
        }
        push_json_string(out, name);
        out.push(':');
        number::append_float_in_api_format(out, seconds);
    }

    out.push_str(r#"},"samples":{"#);
    let sum_steps = |count: fn(&StepSamples) -> u64| {
        if stats.steps.is_empty() {
            stats.samples
        } else {
            stats.steps.iter().map(count).sum()
        }
    };
    push_step_sample_counts_json(out, "totalQueryableSamplesPerStep", &stats.steps, |step| {
        step.total
    });
    out.push_str(r#""totalQueryableSamples":"#);
    push_unsigned(out, sum_steps(|step| step.total));
    out.push(',');
    push_step_sample_counts_json(out, "samplesReadPerStep", &stats.steps, |step| step.new);
    out.push_str(r#""samplesRead":"#);
    push_unsigned(out, sum_steps(|step| step.new));
    out.push_str(r#","peakSamples":"#);
    push_unsigned(out, stats.peak_bytes / 16);

    out.push_str(r#"},"isobar":{"shards":"#);
    push_unsigned(out, stats.shards);
    out.push_str(r#","peakBytes":"#);
    push_unsigned(out, stats.peak_bytes);
    push_network_stats(out, &stats.network);
    if let (requests @ 1.., bytes) = stats.cold_reads {
        out.push_str(r#","coldStorage":{"requests":"#);
        push_unsigned(out, requests);
        out.push_str(r#","bytes":"#);
        push_unsigned(out, bytes);
        out.push('}');
    }
    if let Some(cache) = stats.cache {
        out.push_str(r#","cache":"#);
        out.push_str(&cache.to_json().to_string());
    }
    out.push_str("}}");
}

/// Appends the sample count of each evaluation step as `"name":[[time,samples],…],`, unless there
/// are no steps.
fn push_step_sample_counts_json(
    out: &mut String,
    name: &str,
    steps: &[StepSamples],
    count: fn(&StepSamples) -> u64,
) {
    if steps.is_empty() {
        return;
    }
    push_json_string(out, name);
    out.push_str(":[");
    for (index, step) in steps.iter().enumerate() {
        out.push_str(if index > 0 { ",[" } else { "[" });
        push_timestamp(out, step.time);
        out.push(',');
        push_unsigned(out, count(step));
        out.push(']');
    }
    out.push_str("],");
}

/// Appends the statistics of a query's traffic between nodes, if there was any.
fn push_network_stats(out: &mut String, network: &NetworkStats) {
    if *network == NetworkStats::default() {
        return;
    }

    let fields = [
        ("nodes", network.nodes),
        ("fragments", network.fragments),
        ("fragmentBytes", network.fragment_bytes),
        ("partialBytes", network.partial_bytes),
        ("movedSeries", network.moved_series),
        ("movedBytes", network.moved_bytes),
        ("retries", network.retries),
        ("evaluations", 1 + u64::from(network.was_reevaluated)),
    ];
    for (name, value) in fields {
        out.push(',');
        push_json_string(out, name);
        out.push(':');
        push_unsigned(out, value);
    }

    if !network.regions.is_empty() {
        out.push_str(r#","regions":"#);
        push_json_array(out, &network.regions, |out, (name, cost)| {
            let region = serde_json::json!({
                "name": name,
                "fragmentBytes": cost.fragment_bytes,
                "partialBytes": cost.partial_bytes,
                "seconds": cost.waited.as_secs_f64(),
            });
            out.push_str(&region.to_string());
        });
    }
}

#[cfg(test)]
mod tests {
    use model::Labels;
    use query::{Point, SampleValue};

    use super::*;
    use crate::encode::tests::capture_written_string;

    #[test]
    fn json_list_response_is_the_same_for_every_chunk_size() {
        let encode_list = |items: &[&'static str], target| {
            let push_item = |out: &mut String, text: &&str| push_json_string(out, text);
            let mut list =
                ListEncoder::new(items.to_vec(), push_item, &["cut".into()], &["eu".into()]);
            capture_written_string(|out| while !list.encode_next_chunk(out, target) {})
        };
        let envelope = |data| {
            format!(
                r#"{{"status":"success","data":{data},"missingRegions":["eu"],"warnings":["cut"]}}"#
            )
        };
        for target in [1, 1000] {
            assert_eq!(encode_list(&[], target), envelope("[]"));
            assert_eq!(encode_list(&["a", "b"], target), envelope(r#"["a","b"]"#));
        }
    }

    fn encode_query_result_in_json_chunks(value: Value, target: usize) -> (String, usize) {
        let mut encoder = ResultEncoder::new(value, None, &["w".into()], &[]);
        let mut whole = String::new();
        let mut chunk_count = 0;
        loop {
            let mut chunk = String::new();
            let done = encoder.encode_next_chunk(&mut chunk, target);
            whole.push_str(&chunk);
            chunk_count += 1;
            if done {
                return (whole, chunk_count);
            }
        }
    }

    #[test]
    fn json_query_response_is_the_same_for_every_chunk_size() {
        let labels = |job: &str| Labels::from_pairs([("__name__", "up"), ("job", job)]).unwrap();
        let series = |job: &str| Series {
            labels: labels(job),
            floats: vec![
                Point {
                    timestamp: 1_000,
                    value: 1.0,
                },
                Point {
                    timestamp: 2_500,
                    value: f64::NAN,
                },
            ],
            histograms: Vec::new(),
        };
        let matrix = || Value::Matrix(vec![series("a"), series("b")]);
        let expected = concat!(
            r#"{"status":"success","data":{"resultType":"matrix","result":["#,
            r#"{"metric":{"__name__":"up","job":"a"},"values":[[1,"1"],[2.500,"NaN"]]},"#,
            r#"{"metric":{"__name__":"up","job":"b"},"values":[[1,"1"],[2.500,"NaN"]]}"#,
            r#"]},"warnings":["w"]}"#
        );

        assert_eq!(
            encode_query_result_in_json_chunks(matrix(), 1 << 20),
            (expected.to_owned(), 1)
        );
        assert_eq!(
            encode_query_result_in_json_chunks(matrix(), 1),
            (expected.to_owned(), 3)
        );

        let sample = Sample {
            labels: labels("a"),
            timestamp: 5,
            value: SampleValue::Float(2.0),
        };
        assert_eq!(
            encode_query_result_in_json_chunks(Value::Vector(vec![sample]), 1 << 20).0,
            r#"{"status":"success","data":{"resultType":"vector","result":[{"metric":{"__name__":"up","job":"a"},"value":[0.005,"2"]}]},"warnings":["w"]}"#
        );
        assert_eq!(
            encode_query_result_in_json_chunks(
                Value::Scalar(Point {
                    timestamp: 0,
                    value: 2.0
                }),
                1
            )
            .0,
            r#"{"status":"success","data":{"resultType":"scalar","result":[0,"2"]},"warnings":["w"]}"#
        );
        assert_eq!(
            encode_query_result_in_json_chunks(Value::Matrix(Vec::new()), 1).0,
            r#"{"status":"success","data":{"resultType":"matrix","result":[]},"warnings":["w"]}"#
        );
        assert_eq!(
            encode_query_result_in_json_chunks(Value::String("x\"".into(), 1_000), 1).0,
            r#"{"status":"success","data":{"resultType":"string","result":[1,"x\""]},"warnings":["w"]}"#
        );
    }
}
