//! [`DurationHistogram`] as a histogram of Prometheus.

use std::fmt::{Debug, Error};
use std::ops::Deref;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::{MetricType, TypedMetric};

use aspen_base::telemetry::counters::DurationHistogram;

/// Exports an owned or borrowed `DurationHistogram` in seconds.
#[derive(Clone, Debug, Default)]
pub(crate) struct HistogramMetric<T>(pub(crate) T);

impl<T: Deref<Target = DurationHistogram> + Debug> EncodeMetric for HistogramMetric<T> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> Result<(), Error> {
        let all = self.0.histogram();
        encoder.encode_histogram::<NoLabelSet>(all.sum, all.count, &all.buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

impl<T> TypedMetric for HistogramMetric<T> {
    const TYPE: MetricType = MetricType::Histogram;
}
