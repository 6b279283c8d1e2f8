//! The results of rule expressions.

use std::sync::Arc;

use engine::Value;
use model::{Code, Failure};
use model::{Histogram, Labels};

/// The value of a sample in a query result: a float or a native histogram.
#[derive(Clone, Debug)]
pub enum SampleValue {
    /// The value of a float sample.
    Float(f64),
    /// The value of a native histogram sample.
    Histogram(Arc<Histogram>),
}

impl SampleValue {
    /// Returns the sample value as alerts use it: the float, or 0 for a histogram.
    pub fn float_or_zero(&self) -> f64 {
        match self {
            Self::Float(value) => *value,
            Self::Histogram(_) => 0.0,
        }
    }
}

/// One sample of an instant vector. A scalar is represented as a sample without labels.
#[derive(Clone, Debug)]
pub struct Sample {
    /// The labels of the series.
    pub labels: Labels,
    /// The sample's value, a float or a native histogram.
    pub value: SampleValue,
}

/// Converts a query result to the samples that a rule uses. Fails unless it is a vector or a
/// scalar.
pub fn to_instant_vector(value: Value) -> Result<Vec<Sample>, Failure> {
    let convert = |value| match value {
        engine::SampleValue::Float(value) => SampleValue::Float(value),
        engine::SampleValue::Histogram(histogram) => SampleValue::Histogram(histogram),
    };
    match value {
        Value::Vector(samples) => Ok(samples
            .into_iter()
            .map(|sample| Sample {
                labels: sample.labels,
                value: convert(sample.value),
            })
            .collect()),
        Value::Scalar(point) => Ok(vec![Sample {
            labels: Labels::empty(),
            value: SampleValue::Float(point.value),
        }]),
        Value::String(..) | Value::Matrix(_) => Err(Failure::new(
            Code::Invalid,
            "rule result is not a vector or scalar",
        )),
    }
}
