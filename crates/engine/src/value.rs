//! The result of an evaluation: scalar, string, vector, matrix.

use std::sync::Arc;

use model::{Histogram, Labels};
use promql::ast::ValueType;

/// A float with its timestamp.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Point {
    /// The sample's timestamp in ms.
    pub timestamp: i64,
    /// The sample's value, which can be any bit pattern except the staleness marker.
    pub value: f64,
}

/// A native histogram with its timestamp.
#[derive(Clone, Debug)]
pub struct HistogramPoint {
    /// The sample's timestamp in ms.
    pub timestamp: i64,
    /// The native histogram that is the sample's value.
    pub histogram: Arc<Histogram>,
}

/// The value of a sample in an instant vector.
#[derive(Clone, Debug)]
pub enum SampleValue {
    /// The value of a float sample.
    Float(f64),
    /// The value of a native histogram sample.
    Histogram(Arc<Histogram>),
}

/// One element of an instant vector.
#[derive(Clone, Debug)]
pub struct Sample {
    /// The labels of the sample's series.
    pub labels: Labels,
    /// The evaluation time in ms.
    pub timestamp: i64,
    /// The sample's value: a float or a native histogram.
    pub value: SampleValue,
}

/// One series of a matrix.
#[derive(Clone, Debug, Default)]
pub struct Series {
    /// The labels that identify the series.
    pub labels: Labels,
    /// The float samples, ascending by time.
    pub floats: Vec<Point>,
    /// The histogram samples, ascending by time. Their timestamps differ from those of the floats.
    pub histograms: Vec<HistogramPoint>,
}

/// The value of an expression.
#[derive(Clone, Debug)]
pub enum Value {
    /// A scalar at the evaluation time.
    Scalar(Point),
    /// A string result and its evaluation time in ms.
    String(String, i64),
    /// An instant vector, in the order produced by a `sort` function or `topk`, or else sorted by
    /// labels.
    Vector(Vec<Sample>),
    /// A matrix, sorted by labels, without empty series.
    Matrix(Vec<Series>),
}

impl Value {
    /// Returns the PromQL type of the value.
    pub fn value_type(&self) -> ValueType {
        match self {
            Self::Scalar(_) => ValueType::Scalar,
            Self::String(..) => ValueType::String,
            Self::Vector(_) => ValueType::Vector,
            Self::Matrix(_) => ValueType::Matrix,
        }
    }
}
