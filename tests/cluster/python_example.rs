//! The Python library's own tests, the example application, `examples/python/app.py`, and the manual's
//! FastAPI service.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};

use common::client::{Client, eventually, put, value, wait_for};
use common::cluster::Cluster;
use common::events::Events;
use common::fixture::scratch;
use common::node::reserved_address;
use common::paths::{node_program, repository};
use common::previous_release::previous_release;
use common::python;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// One copy of the application. Dropping it kills it.
struct App {
    process: Child,
    output: PathBuf,
}

impl App {
    /// Its TTL is so long that a busy machine does not make it step down.
    fn start(endpoints: &[String], output: &Path) -> Self {
        let process = Command::new(python::program())
            .arg(repository().join("examples/python/app.py"))
            .args(["--ttl", "60"])
            .args(endpoints)
            .stdout(std::fs::File::create(output).unwrap())
            .spawn()
            .unwrap();
        Self {
            process,
            output: output.to_owned(),
        }
    }

    fn printed(&self) -> String {
        std::fs::read_to_string(&self.output).unwrap()
    }

    /// Waits for a whole line that contains `event`, and returns the rest of that line.
    fn until_event(&self, event: &str) -> String {
        wait_for(&format!("never printed: {event}"), || {
            let printed = self.printed();
            let (_, rest) = printed.split_once(event)?;
            rest.split_once('\n').map(|(rest, _)| rest.to_owned())
        })
    }

    fn fencing_token(&self) -> u64 {
        let token = self.until_event("leading with fencing token ");
        token.parse().unwrap()
    }

    fn stop(&mut self) -> ExitStatus {
        let id = Pid::from_raw(self.process.id().cast_signed());
        kill(id, Signal::SIGTERM).unwrap();
        self.process.wait().unwrap()
    }
}

impl Drop for App {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test(slow)]
fn the_example_reloads_renews_and_releases_after_the_leader_of_the_cluster_dies() {
    if !python::is_provided() {
        return;
    }
    let (mut cluster, dir) = (Cluster::all(&["sqlite"; 3]), scratch());
    put(cluster.address(1), "config/myapp/color", "blue");
    let leader = cluster.leader();
    let others = cluster.others(leader);
    let survivor = cluster.address(others[0]);
    // The leader comes first, so that both copies have to fail over.
    let endpoints = [leader, others[0], others[1]];
    let endpoints = endpoints.map(|id| format!("http://{}", cluster.address(id)));

    let mut first = App::start(&endpoints, &dir.join("first"));
    let token = first.fencing_token();
    let mut second = App::start(&endpoints, &dir.join("second"));
    let holder = second.until_event("waiting for ");
    for app in [&first, &second] {
        assert_eq!(app.until_event("config color="), "blue");
    }

    cluster.kill(leader);
    let index = put(survivor, "config/myapp/color", "green");
    for app in [&first, &second] {
        app.until_event("config color=green");
    }
    let query = format!("key=leaders/myapp&after={index}");
    eventually("a renewal", || {
        let event = Events::open(survivor, &query, "").next();
        event.is_some_and(|event| event["changes"][0]["value"] == holder)
    });
    assert!(!first.printed().contains("stepped down"));
    assert!(!second.printed().contains("leading"));

    assert!(first.stop().success());
    assert!(first.printed().ends_with("stepped down\nreleased\n"));
    assert!(second.fencing_token() > token);
    assert!(second.stop().success());
    assert_eq!(value(survivor, "leaders/myapp"), None);
}

/// Starts the manual's FastAPI service in `dir`.
fn start_service(cluster: &Cluster, dir: &Path) -> (App, SocketAddr) {
    let page = include_str!("../../docs/develop/libraries.md");
    let source = common::manual::block(page, "FastAPI(");
    std::fs::write(dir.join("service.py"), source).unwrap();
    let address = reserved_address();
    let output = dir.join("output");
    let process = python::with_library()
        .args(["-m", "uvicorn", "service:app"])
        .arg(format!("--host={}", address.ip()))
        .arg(format!("--port={}", address.port()))
        .env("ASPENCTL_ENDPOINTS", cluster.address(1).to_string())
        .current_dir(dir)
        .stdout(std::fs::File::create(&output).unwrap())
        .spawn()
        .unwrap();
    (App { process, output }, address)
}

#[test(slow)]
fn the_fastapi_service_of_the_manual_follows_its_configuration() {
    if !python::is_provided() {
        return;
    }
    let cluster = Cluster::all(&["sqlite"]);
    let dir = scratch();
    let (_service, address) = start_service(&cluster, &dir);
    for color in ["blue", "green"] {
        put(cluster.address(1), "config/myapp/color", color);
        eventually(color, || {
            let response = Client::new(address).request("GET", "/color", None);
            response.is_ok_and(|response| response.json()["color"] == color)
        });
    }
}

#[test(slow)]
fn the_fastapi_service_of_the_manual_releases_its_leadership_before_it_exits() {
    if !python::is_provided() {
        return;
    }
    let cluster = Cluster::all(&["sqlite"]);
    let node = cluster.address(1);
    let leads = |app: &App| {
        let id = format!(" {} ", app.process.id());
        value(node, "leaders/myapp").is_some_and(|holder| holder.contains(&id))
    };
    let dirs = [scratch(), scratch()];
    let (mut first, _) = start_service(&cluster, &dirs[0]);
    eventually("a leader", || leads(&first));
    let (mut second, _) = start_service(&cluster, &dirs[1]);
    eventually("its work", || value(node, "myapp/last-run").is_some());

    first.stop();
    assert!(!leads(&first));
    eventually("its successor", || leads(&second));
    second.stop();
    assert_eq!(value(node, "leaders/myapp"), None);
}

fn run_tests_of_library(node: &Path) {
    if !python::is_provided() {
        return;
    }
    let status = python::with_library()
        .args(["-m", "unittest", "discover", "-s"])
        .arg(repository().join("clients/python/tests"))
        .env("NODE_PROGRAM", node)
        .status();
    assert!(status.unwrap().success());
}

#[test(slow)]
fn the_library_passes_its_tests() {
    run_tests_of_library(Path::new(node_program()));
}

#[test(slow)]
fn the_library_passes_its_tests_with_the_previous_release() {
    if let Some(previous) = previous_release() {
        run_tests_of_library(&previous);
    }
}
