//! The results of rule expressions.

use std::sync::Arc;

use engine::Value;
use model::{Code, Failure};
use model::{Histogram, Labels};

/// The value of a sample.
#[derive(Clone, Debug)]
pub enum SampleValue {
    /// A float.
    Float(f64),
    /// A native histogram.
    Histogram(Arc<Histogram>),
}

impl SampleValue {
    /// The float; 0 for a histogram, as alerts have it.
    pub fn float(&self) -> f64 {
        match self {
            Self::Float(value) => *value,
            Self::Histogram(_) => 0.0,
        }
    }
}

/// One element of an instant vector. A scalar counts as one without labels.
#[derive(Clone, Debug)]
pub struct Sample {
    /// Its labels.
    pub labels: Labels,
    /// Its value.
    pub value: SampleValue,
}

/// What a value is to a rule.
pub fn vector(value: Value) -> Result<Vec<Sample>, Failure> {
    let of = |value| match value {
        engine::SampleValue::Float(value) => SampleValue::Float(value),
        engine::SampleValue::Histogram(histogram) => SampleValue::Histogram(histogram),
    };
    match value {
        Value::Vector(samples) => Ok(samples
            .into_iter()
            .map(|sample| Sample { labels: sample.labels, value: of(sample.value) })
            .collect()),
        Value::Scalar(point) => {
            Ok(vec![Sample { labels: Labels::empty(), value: SampleValue::Float(point.value) }])
        }
        Value::String(..) | Value::Matrix(_) => {
            Err(Failure::new(Code::Invalid, "rule result is not a vector or scalar"))
        }
    }
}
