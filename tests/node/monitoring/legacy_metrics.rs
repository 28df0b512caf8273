//! Dashboards of the legacy release find their series, or the manual names what replaces them.

use common::client::put;
use common::fixture::quick_scratch;
use common::node::{get, node_on, send};
use common::recorded;

#[test]
fn each_recorded_series_is_exported_with_its_labels_or_is_listed_as_gone() {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    put(address, "key", "value");
    let snapshot = send(address, "POST", "/trigger-snapshot", "").json();
    let ours = get(address, "/metrics").body;
    let manual = include_str!("../../../docs/reference/metrics.md");
    let (_, gone) = manual.split_once("\n| not exported |").unwrap();
    let theirs = std::fs::read_to_string(recorded::file("metrics.txt")).unwrap();
    let mut exported = 0;
    for family in theirs.split("# TYPE ").skip(1) {
        let (name, _) = family.split_once(' ').unwrap();
        if gone.contains(&format!("`{name}`")) {
            continue;
        }
        let (name_and_type, sample) = family.split_once('\n').unwrap();
        // `aspen_node_info` has a further label.
        let (series, _) = sample.split_once('}').unwrap();
        let expected = format!("# TYPE {name_and_type}\n{series}");
        assert!(ours.contains(&expected), "{expected}\n{ours}");
        exported += 1;
    }
    assert_eq!(exported, 12);
    let position = &snapshot["snapshot"];
    for (name, value) in [
        ("current_leader", &1.into()),
        ("current_term", &position["term"]),
        ("snapshot_index", &position["index"]),
    ] {
        let line = format!("\naspen_{name}{{node_id=\"1\"}} {value}\n");
        assert!(ours.contains(&line), "{line}{ours}");
    }
    node.stop().with(0);
}
