//! Scrapes real nodes, and has `promtool` evaluate the shipped rules on the result.
//!
//! Time is scaled: each scrape is a minute, and each request stands for [`REQUEST_WEIGHT`].

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use common::client::{Client, eventually};
use common::fixture::scratch;
use common::paths::repository;
use serde_json::json;

use crate::node::api::rights::header;

const REQUEST_WEIGHT: f64 = 100.0;
/// The metrics that count requests, or their entries in the Raft log.
const REQUEST_COUNTERS: [&str; 5] = [
    "aspen_http_requests_total",
    "aspen_http_errors_total",
    "aspen_raft_member_lag_entries",
    "aspen_raft_committed_index",
    "aspen_raft_applied_index",
];
/// A busy or full machine sets these off rightly. They count only in a test that expects them.
const OF_THE_MACHINE: [&str; 4] = [
    "AspenDiskStalled",
    "AspenDiskFillsUp",
    "AspenLogSyncSlow",
    "AspenWritesSlow",
];

/// Values by the name and labels of their series.
type Samples = BTreeMap<String, f64>;

/// `None` if the node does not answer.
fn scrape(address: SocketAddr) -> Option<Samples> {
    let response = Client::new(address).request_with("GET", "/metrics", &header("monitor"), None);
    let response = response.ok()?;
    assert_eq!(response.status, 200, "{response:?}");
    Some(parse(&response.body))
}

fn parse(metrics: &str) -> Samples {
    let lines = metrics.lines().filter(|line| !line.starts_with('#'));
    let samples = lines.map(|line| line.rsplit_once(' ').unwrap());
    samples
        .map(|(series, value)| (series.to_owned(), value.parse().unwrap()))
        .collect()
}

pub(super) fn value_of(address: SocketAddr, series: &str) -> Option<f64> {
    scrape(address)?.remove(series)
}

pub(super) fn wait_for(address: SocketAddr, series: &str, wanted: impl Fn(f64) -> bool) {
    eventually(series, || value_of(address, series).is_some_and(&wanted));
}

pub(super) struct Recording {
    job: &'static str,
    nodes: Vec<SocketAddr>,
    /// The time of the first minute, in seconds since 1970. For `promtool` it is 0.
    pub(super) began: f64,
    /// Of each minute, the scrape of each node.
    minutes: Vec<Vec<Option<Samples>>>,
}

impl Recording {
    /// Records the first minute.
    pub(super) fn of(nodes: &[SocketAddr]) -> Self {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let mut recording = Self {
            job: "aspen",
            nodes: nodes.to_vec(),
            began: now.as_secs_f64(),
            minutes: Vec::new(),
        };
        recording.idle(1);
        recording
    }

    /// One minute of another exporter, which has answered `metrics` at `address`.
    pub(super) fn of_exporter(job: &'static str, address: SocketAddr, metrics: &str) -> Self {
        Self {
            job,
            nodes: vec![address],
            began: 0.0,
            minutes: vec![vec![Some(parse(metrics))]],
        }
    }

    /// Records so many minutes. `work` is what happens in each.
    pub(super) fn record(&mut self, minutes: usize, mut work: impl FnMut()) -> &mut Self {
        for _ in 0..minutes {
            work();
            self.minutes
                .push(self.nodes.iter().copied().map(scrape).collect());
        }
        self
    }

    /// Records so many minutes in which nothing changes, with one scrape.
    pub(super) fn idle(&mut self, minutes: usize) -> &mut Self {
        let scrapes = Vec::from_iter(self.nodes.iter().copied().map(scrape));
        self.minutes.extend(vec![scrapes; minutes]);
        self
    }

    /// The series that `rules` name, as Prometheus would store them, with a value for each minute.
    fn series(&self, rules: &str) -> BTreeMap<String, Vec<String>> {
        let job = self.job;
        let mut all = BTreeMap::new();
        for (minute, scrapes) in self.minutes.iter().enumerate() {
            for (node, samples) in self.nodes.iter().zip(scrapes) {
                let mut add = |name: &str, labels: &str, value: f64| {
                    let series = format!("{name}{{job=\"{job}\",instance=\"{node}\",{labels}");
                    let absent = || vec!["stale".to_owned(); self.minutes.len()];
                    all.entry(series).or_insert_with(absent)[minute] = value.to_string();
                };
                add("up", "}", f64::from(u8::from(samples.is_some())));
                for (series, value) in samples.iter().flatten() {
                    let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
                    if rules.contains(name) {
                        add(name, labels, self.scaled(name, *value));
                    }
                }
            }
        }
        all
    }

    fn scaled(&self, name: &str, value: f64) -> f64 {
        if name.ends_with("_timestamp_seconds") || name == "process_start_time_seconds" {
            return value - self.began;
        }
        if REQUEST_COUNTERS.contains(&name) {
            return value * REQUEST_WEIGHT;
        }
        value
    }

    /// Asserts that exactly these alerts have fired at some time.
    #[track_caller]
    pub(super) fn assert_fired(&self, expected: &[&str], what: &str) {
        let rules = repository().join("packaging/prometheus/aspen.rules.yml");
        let series = self.series(&std::fs::read_to_string(&rules).unwrap());
        let input = series
            .iter()
            .map(|(series, values)| json!({"series": series, "values": values.join(" ")}));
        let ignored = OF_THE_MACHINE
            .into_iter()
            .filter(|it| !expected.contains(it));
        let ignored = Vec::from_iter(ignored).join("|");
        let minutes = self.minutes.len();
        let firing = format!("ALERTS{{alertstate=\"firing\",alertname!~\"{ignored}\"}}");
        let samples = expected
            .iter()
            .map(|name| json!({"labels": format!("{{alertname=\"{name}\"}}"), "value": 1}));
        // JSON is YAML.
        let test = json!({
            "rule_files": [rules],
            "evaluation_interval": "1m",
            "tests": [{
                "interval": "1m",
                "input_series": Vec::from_iter(input),
                "promql_expr_test": [{
                    "expr": format!("max by (alertname) (max_over_time({firing}[{minutes}m]))"),
                    "eval_time": format!("{}m", minutes - 1),
                    "exp_samples": Vec::from_iter(samples),
                }],
            }],
        });
        let dir = scratch();
        let file = dir.join("test.yml");
        std::fs::write(&file, format!("{test:#}")).unwrap();
        let output = Command::new("promtool")
            .args(["test", "rules"])
            .arg(file)
            .output();
        let run = common::finished(&output.unwrap());
        assert!(run.code == 0, "{what}: {}{}", run.out, run.err);
    }
}
