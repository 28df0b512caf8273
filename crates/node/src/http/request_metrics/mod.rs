//! How requests are counted and timed, by route, method and status.
//! Of the other modules of `http`, it uses only the paths of `routes::legacy`.

pub(crate) mod histogram;
pub(crate) mod recent_failures;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::http::{Method, StatusCode};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};

use self::histogram::HistogramMetric;
use self::recent_failures::RequestWindow;
use crate::http::routes::legacy::paths as legacy_paths;
use aspen_base::protocol::api::responses::RecentRequests;
use aspen_base::telemetry::counters::DurationHistogram;

/// The methods that have a label value of their own; any other method is `other`.
const METHODS: [&str; 6] = ["GET", "HEAD", "POST", "PUT", "DELETE", "other"];
/// The range of statuses that have a counter.
const STATUSES: std::ops::RangeInclusive<u16> = 200..=511;
/// The prefixes of the key routes.
const KEYS: [&str; 2] = ["/api/kv", "/api/raw"];

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResponseLabels {
    method: &'static str,
    route: Arc<str>,
    status: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    method: &'static str,
    route: Arc<str>,
}

type DurationMetric = HistogramMetric<Arc<DurationHistogram>>;
type DurationsByRequest = Family<RequestLabels, DurationMetric>;

/// All request metrics.
pub(crate) struct RequestMetrics {
    pub(super) registry: Registry,
    requests: Family<ResponseLabels, Counter>,
    seconds: DurationsByRequest,
    write_seconds: DurationMetric,
    pub(super) in_flight: Gauge,
    /// Recent requests for keys.
    recent: Arc<RequestWindow>,
}

impl RequestMetrics {
    /// Registers the metrics. `started` is in seconds since 1970.
    pub(crate) fn new(version: &'static str, started: f64) -> Self {
        let requests = Family::<ResponseLabels, Counter>::default();
        let seconds = DurationsByRequest::default();
        let (write_seconds, in_flight) = (DurationMetric::default(), Gauge::default());
        let mut registry = Registry::default();
        let help = "When the process started, in seconds since 1970";
        let name = "process_start_time";
        registry.register_with_unit(name, help, Unit::Seconds, ConstGauge::new(started));
        let aspen = registry.sub_registry_with_prefix("aspen");
        let build = Info::new([("version", version)]);
        aspen.register("build", "The program that runs", build);
        let http = aspen.sub_registry_with_prefix("http");
        let help = "Requests by the template of their route, or by none if no route matches";
        http.register("requests", help, requests.clone());
        let help = "Time from a request's headers to the headers of its response";
        let name = "request_duration";
        http.register_with_unit(name, help, Unit::Seconds, seconds.clone());
        let help = "Requests under way";
        http.register("requests_in_flight", help, in_flight.clone());
        let help = "Time until a write was durable on a majority and applied, or until it failed \
                    or timed out";
        let name = "write_duration";
        aspen.register_with_unit(name, help, Unit::Seconds, write_seconds.clone());
        Self {
            registry,
            requests,
            seconds,
            write_seconds,
            in_flight,
            recent: Arc::default(),
        }
    }

    /// Makes the series of the route whose path template is `template`.
    pub(crate) fn route(&self, template: &str) -> Series {
        let route = Arc::<str>::from(template);
        let methods = METHODS.map(|method| MethodSeries {
            labels: RequestLabels {
                method,
                route: Arc::clone(&route),
            },
            requests: self.requests.clone(),
            seconds_family: self.seconds.clone(),
            counters: STATUSES.map(|_| OnceLock::new()).collect(),
            seconds: OnceLock::new(),
        });
        let is_for_keys = KEYS.iter().any(|prefix| template.starts_with(prefix))
            || legacy_paths::is_for_keys(template);
        let recent = is_for_keys.then(|| Arc::clone(&self.recent));
        Series { methods, recent }
    }

    /// The requests for keys in the last minutes, and how many got a 5xx status.
    pub(crate) fn recent(&self) -> RecentRequests {
        self.recent.totals()
    }

    /// Records how long a write took, whatever its outcome.
    pub(crate) fn record_write(&self, time: Duration) {
        self.write_seconds.0.observe(time);
    }
}

/// The series of one route.
pub(crate) struct Series {
    methods: [MethodSeries; METHODS.len()],
    /// `None` for a route that neither reads nor writes keys.
    recent: Option<Arc<RequestWindow>>,
}

/// The series of one method of a route. Each is looked up in its family at its first use, and then
/// cached.
struct MethodSeries {
    labels: RequestLabels,
    requests: Family<ResponseLabels, Counter>,
    seconds_family: DurationsByRequest,
    /// One counter for each status in [`STATUSES`].
    counters: Box<[OnceLock<Counter>]>,
    seconds: OnceLock<DurationMetric>,
}

impl Series {
    /// Counts a response. `method` is the [`method_index`] of the request's method.
    pub(crate) fn record_response(&self, method: usize, status: StatusCode, time: Duration) {
        let Some(series) = self.methods.get(method) else {
            return;
        };
        if let Some(recent) = &self.recent {
            recent.count(status.is_server_error());
        }
        series
            .seconds
            .get_or_init(|| series.seconds_family.get_or_create_owned(&series.labels))
            .0
            .observe(time);
        let status = status.as_u16();
        let offset = status.checked_sub(*STATUSES.start()).map(usize::from);
        let Some(counter) = offset.and_then(|offset| series.counters.get(offset)) else {
            return;
        };
        let response_labels = || ResponseLabels {
            method: series.labels.method,
            route: Arc::clone(&series.labels.route),
            status,
        };
        let counter =
            counter.get_or_init(|| series.requests.get_or_create_owned(&response_labels()));
        counter.inc();
    }
}

/// The index of `method` in [`METHODS`].
pub(crate) fn method_index(method: &Method) -> usize {
    match *method {
        Method::GET => 0,
        Method::HEAD => 1,
        Method::POST => 2,
        Method::PUT => 3,
        Method::DELETE => 4,
        _ => 5,
    }
}
