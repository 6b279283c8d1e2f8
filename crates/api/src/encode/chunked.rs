//! Writes responses in chunks, so that a large one is never in memory twice.

use model::number;
use query::{NetworkStats, QueryStats, Sample, Series, StepSamples, Value};

use super::{
    ELEMENT_BYTES, push_list, push_missing, push_notes, push_sample, push_series, push_string, push_time,
    push_unsigned, push_value,
};

/// Something that is written piece by piece.
pub(crate) trait ChunkedEncoder {
    /// Appends to `out` until it holds at least `target` bytes or nothing is left; true when nothing is left.
    fn fill(&mut self, out: &mut String, target: usize) -> bool;

    /// How many series or elements are not written yet.
    fn left(&self) -> usize;
}

/// Writes the answer to a query piece by piece.
pub(crate) struct ResultEncoder {
    rest: Rest,
    begun: bool,
    /// Everything after the result.
    tail: String,
}

enum Rest {
    Text(String),
    Vector(std::vec::IntoIter<Sample>),
    Matrix(std::vec::IntoIter<Series>),
    Done,
}

impl ResultEncoder {
    /// The encoder of `value` with the figures of `stats`, if given, and the texts of warnings and infos.
    pub(crate) fn new(
        value: Value,
        stats: Option<&QueryStats>,
        warnings: &[String],
        infos: &[String],
    ) -> Self {
        let scalar = |kind: &str, timestamp: i64, write: &dyn Fn(&mut String)| {
            let mut text = format!(r#""{kind}","result":["#);
            push_time(&mut text, timestamp);
            text.push(',');
            write(&mut text);
            text.push(']');
            Rest::Text(text)
        };
        let rest = match value {
            Value::Scalar(point) => scalar("scalar", point.timestamp, &|out| push_value(out, point.value)),
            Value::String(text, timestamp) => scalar("string", timestamp, &|out| push_string(out, &text)),
            Value::Vector(samples) => Rest::Vector(samples.into_iter()),
            Value::Matrix(series) => Rest::Matrix(series.into_iter()),
        };
        let mut tail = String::new();
        if let Some(stats) = stats {
            push_stats(&mut tail, stats);
        }
        tail.push('}');
        push_notes(&mut tail, warnings, infos);
        tail.push('}');
        Self { rest, begun: false, tail }
    }

    /// The same, saying that it is without these regions.
    pub(crate) fn lacking(mut self, regions: &[String]) -> Self {
        self.tail.pop();
        push_missing(&mut self.tail, regions);
        self.tail.push('}');
        self
    }
}

impl ChunkedEncoder for ResultEncoder {
    fn left(&self) -> usize {
        match &self.rest {
            Rest::Vector(samples) => samples.len(),
            Rest::Matrix(all) => all.len(),
            Rest::Text(_) | Rest::Done => 0,
        }
    }

    fn fill(&mut self, out: &mut String, target: usize) -> bool {
        if !self.begun {
            out.push_str(r#"{"status":"success","data":{"resultType":"#);
            out.push_str(match &self.rest {
                Rest::Text(text) => text,
                Rest::Vector(_) => r#""vector","result":["#,
                Rest::Matrix(_) | Rest::Done => r#""matrix","result":["#,
            });
        }
        let comma = |begun: &mut bool, out: &mut String| {
            if *begun {
                out.push(',');
            }
            *begun = true;
        };
        match &mut self.rest {
            Rest::Done => return true,
            Rest::Text(_) => {}
            Rest::Vector(samples) => {
                for sample in samples {
                    comma(&mut self.begun, out);
                    push_sample(out, &sample);
                    if out.len() >= target {
                        return false;
                    }
                }
                out.push(']');
            }
            Rest::Matrix(all) => {
                for series in all {
                    comma(&mut self.begun, out);
                    push_series(out, &series);
                    if out.len() >= target {
                        return false;
                    }
                }
                out.push(']');
            }
        }
        self.begun = true;
        self.rest = Rest::Done;
        out.push_str(&self.tail);
        true
    }
}

/// Writes an answer that is a list piece by piece.
pub(crate) struct ListEncoder<I, F> {
    rest: I,
    one: F,
    begun: bool,
    /// Everything after the last element.
    tail: String,
}

impl<I: ExactSizeIterator, F: Fn(&mut String, &I::Item)> ListEncoder<I, F> {
    /// The encoder of `all`, whose elements `one` writes, of an answer that is without these `regions`.
    pub(crate) fn new(
        all: impl IntoIterator<IntoIter = I>,
        one: F,
        warnings: &[String],
        regions: &[String],
    ) -> Self {
        let mut tail = String::from("]");
        push_missing(&mut tail, regions);
        push_notes(&mut tail, warnings, &[]);
        tail.push('}');
        Self { rest: all.into_iter(), one, begun: false, tail }
    }
}

impl<I: ExactSizeIterator, F: Fn(&mut String, &I::Item)> ChunkedEncoder for ListEncoder<I, F> {
    fn left(&self) -> usize {
        self.rest.len()
    }

    fn fill(&mut self, out: &mut String, target: usize) -> bool {
        if !self.begun {
            out.reserve((self.rest.len() * ELEMENT_BYTES).min(target));
            out.push_str(r#"{"status":"success","data":["#);
        }
        for element in &mut self.rest {
            if std::mem::replace(&mut self.begun, true) {
                out.push(',');
            }
            (self.one)(out, &element);
            if out.len() >= target {
                return false;
            }
        }
        out.push_str(&self.tail);
        true
    }
}

fn push_stats(out: &mut String, stats: &QueryStats) {
    let timings = &stats.timings;
    out.push_str(r#","stats":{"timings":{"#);
    let all = [
        ("evalTotalTime", timings.eval_total),
        ("resultSortTime", timings.result_sort),
        ("queryPreparationTime", timings.preparation),
        ("innerEvalTime", timings.inner_eval),
        ("execQueueTime", timings.queue),
        ("execTotalTime", timings.exec_total),
    ];
    for (at, (name, seconds)) in all.into_iter().enumerate() {
        if at > 0 {
            out.push(',');
        }
        push_string(out, name);
        out.push(':');
        number::push_api_float(out, seconds);
    }
    out.push_str(r#"},"samples":{"#);
    let of_steps = |of: fn(&StepSamples) -> u64| {
        if stats.steps.is_empty() { stats.samples } else { stats.steps.iter().map(of).sum() }
    };
    push_steps(out, "totalQueryableSamplesPerStep", &stats.steps, |step| step.all);
    out.push_str(r#""totalQueryableSamples":"#);
    push_unsigned(out, of_steps(|step| step.all));
    out.push(',');
    push_steps(out, "samplesReadPerStep", &stats.steps, |step| step.new);
    out.push_str(r#""samplesRead":"#);
    push_unsigned(out, of_steps(|step| step.new));
    out.push_str(r#","peakSamples":"#);
    push_unsigned(out, stats.peak_bytes / 16);
    out.push_str(r#"},"isobar":{"shards":"#);
    push_unsigned(out, stats.shards);
    out.push_str(r#","peakBytes":"#);
    push_unsigned(out, stats.peak_bytes);
    push_between(out, &stats.between);
    out.push_str("}}");
}

/// Appends `"name":[[time,samples],…],`, unless there are no steps.
fn push_steps(out: &mut String, name: &str, steps: &[StepSamples], of: fn(&StepSamples) -> u64) {
    if steps.is_empty() {
        return;
    }
    push_string(out, name);
    out.push_str(":[");
    for (at, step) in steps.iter().enumerate() {
        out.push_str(if at > 0 { ",[" } else { "[" });
        push_time(out, step.time);
        out.push(',');
        push_unsigned(out, of(step));
        out.push(']');
    }
    out.push_str("],");
}

/// Appends what went between nodes for a query, when anything did.
fn push_between(out: &mut String, between: &NetworkStats) {
    if *between == NetworkStats::default() {
        return;
    }
    let all = [
        ("nodes", between.nodes),
        ("fragments", between.fragments),
        ("fragmentBytes", between.fragment_bytes),
        ("partialBytes", between.partial_bytes),
        ("movedSeries", between.moved_series),
        ("movedBytes", between.moved_bytes),
        ("retries", between.retries),
        ("evaluations", 1 + u64::from(between.again)),
    ];
    for (name, value) in all {
        out.push(',');
        push_string(out, name);
        out.push(':');
        push_unsigned(out, value);
    }
    if !between.regions.is_empty() {
        out.push_str(r#","regions":"#);
        push_list(out, &between.regions, |out, (name, cost)| {
            let one = serde_json::json!({
                "name": name,
                "fragmentBytes": cost.fragment_bytes,
                "partialBytes": cost.partial_bytes,
                "seconds": cost.waited.as_secs_f64(),
            });
            out.push_str(&one.to_string());
        });
    }
}

#[cfg(test)]
mod tests {
    use model::Labels;
    use query::{Point, SampleValue};

    use super::*;
    use crate::encode::tests::text;

    #[test]
    fn lists_are_the_same_in_pieces_of_any_size() {
        let whole = |all: &[&'static str], target| {
            let one = |out: &mut String, text: &&str| push_string(out, text);
            let mut list = ListEncoder::new(all.to_vec(), one, &["cut".into()], &["eu".into()]);
            text(|out| while !list.fill(out, target) {})
        };
        let around = |data| {
            format!(r#"{{"status":"success","data":{data},"missingRegions":["eu"],"warnings":["cut"]}}"#)
        };
        for target in [1, 1000] {
            assert_eq!(whole(&[], target), around("[]"));
            assert_eq!(whole(&["a", "b"], target), around(r#"["a","b"]"#));
        }
    }

    fn encode(value: Value, target: usize) -> (String, usize) {
        let mut encoder = ResultEncoder::new(value, None, &["w".into()], &[]);
        let (mut whole, mut pieces) = (String::new(), 0);
        loop {
            let mut piece = String::new();
            let done = encoder.fill(&mut piece, target);
            whole.push_str(&piece);
            pieces += 1;
            if done {
                return (whole, pieces);
            }
        }
    }

    #[test]
    fn results_are_the_same_in_one_piece_or_many() {
        let labels = |job: &str| Labels::from_pairs([("__name__", "up"), ("job", job)]).unwrap();
        let series = |job: &str| Series {
            labels: labels(job),
            floats: vec![Point { timestamp: 1_000, value: 1.0 }, Point { timestamp: 2_500, value: f64::NAN }],
            histograms: Vec::new(),
        };
        let matrix = || Value::Matrix(vec![series("a"), series("b")]);
        let expected = concat!(
            r#"{"status":"success","data":{"resultType":"matrix","result":["#,
            r#"{"metric":{"__name__":"up","job":"a"},"values":[[1,"1"],[2.500,"NaN"]]},"#,
            r#"{"metric":{"__name__":"up","job":"b"},"values":[[1,"1"],[2.500,"NaN"]]}"#,
            r#"]},"warnings":["w"]}"#
        );
        assert_eq!(encode(matrix(), 1 << 20), (expected.to_owned(), 1));
        assert_eq!(encode(matrix(), 1), (expected.to_owned(), 3));
        let sample = Sample { labels: labels("a"), timestamp: 5, value: SampleValue::Float(2.0) };
        assert_eq!(
            encode(Value::Vector(vec![sample]), 1 << 20).0,
            r#"{"status":"success","data":{"resultType":"vector","result":[{"metric":{"__name__":"up","job":"a"},"value":[0.005,"2"]}]},"warnings":["w"]}"#
        );
        assert_eq!(
            encode(Value::Scalar(Point { timestamp: 0, value: 2.0 }), 1).0,
            r#"{"status":"success","data":{"resultType":"scalar","result":[0,"2"]},"warnings":["w"]}"#
        );
        assert_eq!(
            encode(Value::Matrix(Vec::new()), 1).0,
            r#"{"status":"success","data":{"resultType":"matrix","result":[]},"warnings":["w"]}"#
        );
        assert_eq!(
            encode(Value::String("x\"".into(), 1_000), 1).0,
            r#"{"status":"success","data":{"resultType":"string","result":[1,"x\""]},"warnings":["w"]}"#
        );
    }
}
