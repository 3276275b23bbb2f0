//! Prometheus metrics in the text format, version 0.0.4.
//!
//! There is no global registry, because a simulation runs many daemons in one process. A daemon builds a [`Scrape`] for
//! each request. It computes gauges from its state at that time, and adds the counters and histograms that it keeps.
//! The texts of two scrapes can be concatenated if they have no metric name in common.

mod process;
mod reference;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Metric, Registry};
use tokio::sync::Mutex;

use crate::http_server::{self, text_response};
use crate::net::limiter::LimitedListener;

pub use prometheus_text::CONTENT_TYPE;

/// Time within which a scraper must send its request and read the response. This is Prometheus's default timeout.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);
/// The upper bounds of the buckets of a latency histogram, in seconds.
const LATENCY_BUCKETS: [f64; 12] = [
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0,
];

/// Creates a histogram for latencies from 1 ms to 10 s. Its unit is seconds.
pub fn latency_histogram() -> Histogram {
    Histogram::new(LATENCY_BUCKETS)
}

/// The metrics of one daemon at one time.
///
/// Each method takes a metric's full name, which ends in `_total` for a counter, and a help text without the final period.
/// Declare a metric even if it has no samples, so that it appears on the reference page.
#[derive(Debug, Default)]
pub struct Scrape {
    registry: Registry,
    declarations: Vec<reference::MetricDeclaration>,
}

impl Scrape {
    /// Adds a gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl SampleValue) {
        self.gauges(name, help, [], [([""; 0], value)]);
    }

    /// Adds a counter without labels.
    pub fn counter(&mut self, name: &str, help: &str, value: impl SampleValue) {
        self.counters(name, help, [], [([""; 0], value)]);
    }

    /// Adds a gauge with labels. Samples with the same label values are summed.
    pub fn gauges<const N: usize, L: AsRef<str> + Ord>(
        &mut self,
        name: &str,
        help: &str,
        labels: [&'static str; N],
        samples: impl IntoIterator<Item = ([L; N], impl SampleValue)>,
    ) {
        self.register(
            name,
            help,
            &labels,
            Samples::sum(MetricType::Gauge, labels, samples),
        );
    }

    /// Adds a counter with labels. Samples with the same label values are summed.
    pub fn counters<const N: usize, L: AsRef<str> + Ord>(
        &mut self,
        name: &str,
        help: &str,
        labels: [&'static str; N],
        samples: impl IntoIterator<Item = ([L; N], impl SampleValue)>,
    ) {
        self.register(
            name,
            help,
            &labels,
            Samples::sum(MetricType::Counter, labels, samples),
        );
    }

    /// Adds a metric that the daemon keeps between scrapes, such as a histogram. `labels` has the names of its labels.
    pub fn register(&mut self, name: &str, help: &str, labels: &[&str], metric: impl Metric) {
        let declaration = reference::MetricDeclaration {
            name: name.to_owned(),
            kind: metric.metric_type(),
            labels: labels.iter().map(|label| (*label).to_owned()).collect(),
            help: help.to_owned(),
        };
        self.declarations.push(declaration);
        // The encoder appends the suffix to the name of a counter.
        self.registry
            .register(name.trim_end_matches("_total"), help, metric);
    }

    /// Returns the metrics in the text format. Metrics without samples are omitted.
    pub fn encode(&self) -> String {
        let mut text = String::new();
        prometheus_text::encode(&mut text, &self.registry).expect("writing to a string does not fail");
        text
    }
}

/// The value of a sample. A `Duration` is in seconds, and `None` omits the sample.
pub trait SampleValue {
    /// Converts the value to the floating-point number that Prometheus stores.
    fn to_sample(self) -> Option<f64>;
}

macro_rules! numeric_sample_values {
    ($($number:ty),*) => {$(
        impl SampleValue for $number {
            fn to_sample(self) -> Option<f64> {
                Some(self as f64)
            }
        }
    )*};
}
numeric_sample_values!(u32, u64, usize, i32, i64, f64);

impl SampleValue for bool {
    fn to_sample(self) -> Option<f64> {
        Some(f64::from(self))
    }
}

impl SampleValue for Duration {
    fn to_sample(self) -> Option<f64> {
        Some(self.as_secs_f64())
    }
}

impl<V: SampleValue> SampleValue for Option<V> {
    fn to_sample(self) -> Option<f64> {
        self?.to_sample()
    }
}

/// The samples of a gauge or a counter that were computed for one scrape, sorted by their label values.
#[derive(Debug)]
struct Samples {
    kind: MetricType,
    samples: Vec<(Vec<(&'static str, String)>, f64)>,
}

impl Samples {
    fn sum<const N: usize, L: AsRef<str> + Ord>(
        kind: MetricType,
        labels: [&'static str; N],
        samples: impl IntoIterator<Item = ([L; N], impl SampleValue)>,
    ) -> Self {
        let mut sums = BTreeMap::<[L; N], f64>::new();
        for (label_values, value) in samples {
            if let Some(value) = value.to_sample() {
                *sums.entry(label_values).or_default() += value;
            }
        }
        let samples = sums.into_iter().map(|(label_values, sum)| {
            let label_values = label_values.map(|value| value.as_ref().to_owned());
            (labels.into_iter().zip(label_values).collect(), sum)
        });
        Self {
            kind,
            samples: samples.collect(),
        }
    }
}

impl EncodeMetric for Samples {
    fn encode(&self, mut encoder: MetricEncoder) -> fmt::Result {
        self.samples.iter().try_for_each(|(labels, value)| {
            let mut sample = encoder.encode_family(labels)?;
            match (self.kind == MetricType::Counter, to_integer(*value)) {
                (true, Some(integer)) => sample.encode_counter::<NoLabelSet, _, u64>(&integer, None),
                (true, None) => sample.encode_counter::<NoLabelSet, _, u64>(value, None),
                (false, Some(integer)) => sample.encode_gauge(&integer),
                (false, None) => sample.encode_gauge(value),
            }
        })
    }

    fn metric_type(&self) -> MetricType {
        self.kind
    }

    fn is_empty(&self) -> bool {
        self.samples.is_empty()
    }
}

/// Returns `value` as an integer if that is exact, so that it is encoded without a fraction.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the result is compared with the input"
)]
fn to_integer(value: f64) -> Option<u64> {
    Some(value as u64).filter(|integer| *integer as f64 == value)
}

/// Returns the HTTP response that carries the metrics `text`.
pub fn response(text: String) -> Response<Bytes> {
    http_server::response(StatusCode::OK, CONTENT_TYPE, text)
}

/// Serves the text that `scrape` returns at `/metrics`, without authentication. Never returns.
///
/// Only one call of `scrape` runs at a time, so clients can keep at most one CPU busy.
pub async fn serve<F>(listener: LimitedListener, scrape: impl Fn() -> F + Send + Sync + 'static)
where
    F: Future<Output = String> + Send + 'static,
{
    let scrape = Arc::new(Mutex::new(scrape));
    http_server::serve(listener, SCRAPE_TIMEOUT, move |request| {
        let scrape = scrape.clone();
        async move {
            if request.uri.path() != "/metrics" {
                return text_response(StatusCode::NOT_FOUND, "not found; use /metrics\n");
            }
            let scrape = scrape.lock().await;
            response(scrape().await)
        }
    })
    .await;
}
