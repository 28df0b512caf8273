//! Both libraries and `aspenctl lock` share a lock and a counter, on three nodes with TLS and a token
//! for one prefix, while leaders are killed and paused. Python's asyncio holders are cancelled at random
//! moments. curl keeps a second counter by `If-Match`.
//!
//! A holder reads the counter and writes it back without comparing it, so only the lock keeps it exact.

use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use aspen_client::{Batch, Client, ErrorKind, Snapshot};
use common::authority::Authority;
use common::client::{eventually, wait_for};
use common::cluster::Cluster;
use common::fixture::{Scratch, scratch};
use common::paths::{ctl_program, repository};
use common::{has, python};

use super::proxies::{self, HAPROXY, Proxy, start_with_tls, wait_until_ready_with_tls};

const APP_TOKEN: &str = "the-token-of-the-application";
/// Of each worker, for each fault.
const INCREMENTS: usize = 4;
/// The TTL and the time limit: a busy machine must not cost a lock.
const LONG: Duration = Duration::from_secs(120);

#[derive(Clone, Copy)]
enum Fault {
    Kill,
    Pause,
}

struct Application {
    endpoints: Vec<String>,
    ca_file: PathBuf,
    /// Has the file `token`, and `holders`, to which each holder appends its fencing token.
    dir: Scratch,
}

impl Application {
    fn client(&self) -> Client {
        let builder = Client::builder().endpoints(&self.endpoints).timeout(LONG);
        let builder = builder.ca_file(&self.ca_file).token(APP_TOKEN);
        builder.build().unwrap()
    }

    fn run(&self, command: &mut Command) {
        command
            .current_dir(&*self.dir)
            .env("ASPENCTL_ENDPOINTS", self.endpoints.join(","))
            .env("ASPENCTL_CACERT", &self.ca_file)
            .env("ASPENCTL_TOKEN_FILE", "token");
        assert!(command.status().unwrap().success(), "{command:?}");
    }

    fn fencing_tokens(&self) -> Vec<u64> {
        let text = std::fs::read_to_string(self.dir.join("holders")).unwrap();
        text.lines().map(|line| line.parse().unwrap()).collect()
    }

    fn count_in_rust(&self) {
        let assert_whole =
            |copy: &Snapshot| assert_eq!(copy.get("app/copy/a"), copy.get("app/copy/z"));
        let client = self.client();
        let mut mirror = client.mirror("app/copy/").unwrap();
        let mut holders = File::options()
            .append(true)
            .open(self.dir.join("holders"))
            .unwrap();
        for _ in 0..INCREMENTS {
            let lock = client.lock("app/lock", LONG).unwrap();
            let count: u64 = client.get("app/counter").unwrap().unwrap().parse().unwrap();
            let mut batch = Batch::new();
            for key in ["app/counter", "app/copy/a", "app/copy/z"] {
                batch = batch.put(key, (count + 1).to_string());
            }
            let index = lock.commit(&batch).unwrap();
            holders
                .write_all(format!("{}\n", lock.fencing_token()).as_bytes())
                .unwrap();
            lock.release().unwrap();
            assert_whole(&client.snapshot("app/copy/").unwrap());
            while mirror.current().index() < index {
                match mirror.next().unwrap() {
                    Ok(copy) => assert_whole(&copy),
                    Err(error) => assert_eq!(error.kind(), ErrorKind::Unavailable),
                }
            }
        }
    }

    fn count_in_python(&self) {
        let script = repository().join("tests/node/api/shared_lock.py");
        self.run(
            python::with_library()
                .arg(script)
                .arg(INCREMENTS.to_string()),
        );
    }

    fn count_with_cancelled_tasks(&self) {
        let script = repository().join("tests/node/api/shared_lock_async.py");
        let arguments = [INCREMENTS.to_string(), common::seed::seed().to_string()];
        self.run(python::with_library().arg(script).args(arguments));
    }

    fn count_with_aspenctl(&self) {
        let job = r#"count=$("$0" get app/counter); "$0" put app/counter $((count + 1))
                     echo "$ASPENCTL_LOCK_INDEX" >>holders"#;
        let lock = ["lock", "--ttl", "120", "app/lock", "--", "sh", "-ec", job];
        for _ in 0..INCREMENTS {
            self.run(Command::new(ctl_program()).args(lock).arg(ctl_program()));
        }
    }

    /// Returns the status, the ETag and the body. The status is 0 if there is no response.
    fn curl(&self, url: &str, token: &str, options: &[&str]) -> (u16, String, String) {
        let output = Command::new("curl")
            .args([
                "-s",
                "--noproxy",
                "*",
                "--max-time",
                "3",
                "--oauth2-bearer",
                token,
                url,
            ])
            .args(["-w", "%{stderr}%{http_code} %header{etag}", "--cacert"])
            .arg(&self.ca_file)
            .args(options)
            .output()
            .unwrap();
        if !output.status.success() {
            return Default::default();
        }
        let [head, body] =
            [output.stderr, output.stdout].map(|bytes| String::from_utf8(bytes).unwrap());
        let (status, etag) = head.split_once(' ').unwrap();
        (status.parse().unwrap(), etag.to_owned(), body)
    }

    fn count_by_if_match(&self) {
        let mut endpoints = self.endpoints.iter().cycle().peekable();
        let mut fetch = |options: &[&str]| loop {
            let url = format!("{}/api/raw/app/raw-counter", endpoints.peek().unwrap());
            let response = self.curl(&url, APP_TOKEN, options);
            if (200..500).contains(&response.0) {
                return response;
            }
            endpoints.next();
            std::thread::sleep(Duration::from_millis(100));
        };
        let mut done = 0;
        while done < INCREMENTS {
            let (_, etag, count) = fetch(&[]);
            let next = (count.parse::<u64>().unwrap() + 1).to_string();
            let condition = format!("If-Match: {etag}");
            let name = format!("Idempotency-Key: \"{}\"", rand::random::<u128>());
            let put = ["-X", "PUT", "-d", &next, "-H", &condition, "-H", &name];
            let (status, _, body) = fetch(&put);
            assert!(matches!(status, 200 | 412), "{status} {body}");
            // As if the response had been lost.
            assert_eq!(fetch(&put).0, status);
            done += usize::from(status == 200);
        }
    }

    fn leader(&self, cluster: &Cluster) -> u64 {
        wait_for("a leader", || {
            cluster.ids().into_iter().find(|id| {
                let url = format!("https://{}/status", cluster.address(*id));
                let (_, _, status) = self.curl(&url, proxies::TOKEN, &[]);
                status.contains(r#""role":"leader""#)
            })
        })
    }

    /// Calls `inject` once the workers have begun, and waits for them.
    fn count_through(&self, inject: impl FnOnce()) {
        let before = self.fencing_tokens().len();
        std::thread::scope(|scope| {
            scope.spawn(|| self.count_in_rust());
            scope.spawn(|| self.count_in_python());
            scope.spawn(|| self.count_with_cancelled_tasks());
            scope.spawn(|| self.count_with_aspenctl());
            eventually("a holder", || self.fencing_tokens().len() > before);
            scope.spawn(|| self.count_by_if_match());
            scope.spawn(|| self.count_by_if_match());
            eventually("more holders", || self.fencing_tokens().len() > before + 2);
            inject();
        });
    }
}

fn secure_cluster(ca: &Authority) -> Cluster {
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    cluster.environment = vec![
        ("ASPEN_HTTP__CLIENTS__APP__TOKEN", APP_TOKEN.to_owned()),
        ("ASPEN_HTTP__CLIENTS__APP__WRITE", r#"["app/"]"#.to_owned()),
    ];
    (1..=3).for_each(|id| start_with_tls(&mut cluster, ca, id));
    (1..=3).for_each(|id| wait_until_ready_with_tls(cluster.address(id), ca));
    cluster
}

fn assert_counters_are_exact(cluster: &mut Cluster, ca: &Authority, endpoints: Vec<String>) {
    let app = Application {
        endpoints,
        ca_file: ca.ca_file(),
        dir: scratch(),
    };
    std::fs::write(app.dir.join("token"), APP_TOKEN).unwrap();
    std::fs::write(app.dir.join("holders"), "").unwrap();
    let client = app.client();
    let mut batch = Batch::new()
        .put("app/counter", "0")
        .put("app/raw-counter", "0");
    // These put the two keys of a holder's batch on different pages of a listing.
    for number in 0..1000 {
        batch = batch.put(format!("app/copy/filler-{number}"), "");
    }
    client.commit(&batch).unwrap();

    let faults = [Fault::Kill, Fault::Pause, Fault::Kill, Fault::Pause];
    for fault in faults {
        let leader = app.leader(cluster);
        match fault {
            Fault::Kill => {
                app.count_through(|| drop(cluster.kill(leader)));
                start_with_tls(cluster, ca, leader);
            }
            Fault::Pause => {
                app.count_through(|| cluster.pause(leader));
                cluster.resume(leader);
            }
        }
        wait_until_ready_with_tls(cluster.address(leader), ca);
        assert_eq!(client.get("app/lock").unwrap(), None);
    }

    let each = faults.len() * INCREMENTS;
    assert_eq!(
        client.get("app/counter").unwrap(),
        Some((4 * each).to_string())
    );
    assert_eq!(
        client.get("app/raw-counter").unwrap(),
        Some((2 * each).to_string())
    );
    let tokens = app.fencing_tokens();
    assert_eq!(tokens.len(), 4 * each);
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
}

#[test(slow)]
fn the_counters_are_exact_while_leaders_fail() {
    if !has(&["curl"]) || !python::is_provided() {
        return;
    }
    let ca = Authority::new();
    let mut cluster = secure_cluster(&ca);
    let endpoints = [1, 2, 3].map(|id| format!("https://{}", cluster.address(id)));
    assert_counters_are_exact(&mut cluster, &ca, endpoints.into());
}

#[test(slow)]
fn the_counters_are_exact_through_haproxy() {
    if !has(&["curl", "haproxy"]) || !python::is_provided() {
        return;
    }
    let ca = Authority::new();
    let mut cluster = secure_cluster(&ca);
    let proxy = Proxy::trusting(&HAPROXY, &ca, &cluster);
    assert_counters_are_exact(&mut cluster, &ca, vec![format!("http://{}", proxy.address)]);
}
