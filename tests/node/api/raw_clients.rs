//! curl, Prometheus, Caddy, Traefik and OpenTofu, set up as docs/develop/plain-http.md says: with TLS,
//! and a token for one prefix. Each test has a network namespace, so the tools can reach only its nodes.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use common::authority::Authority;
use common::client::{eventually, value, wait_for, wait_until_ready};
use common::cluster::Cluster;
use common::fixture::{Scratch, quick_scratch};
use common::needs::skip_until_release;
use common::node::{Node, bare_node};
use common::{Run, finished};
use nix::sched::{CloneFlags, unshare};
use rcgen::ExtendedKeyUsagePurpose::ServerAuth;

use super::proxies::{CADDY, Example, HAPROXY, NGINX, Proxy};
use super::raw_lock::{FOLLOWER, cluster_for_failovers, while_the_leader_hangs};

const TOKEN: &str = "shop-0123456789abcdef";

fn manual(what: &str) -> String {
    let page = include_str!("../../../docs/develop/plain-http.md");
    let block = common::manual::block(page, what);
    block.replace("db1", "127.0.0.1").replace("TOKEN", TOKEN)
}

fn tools() -> PathBuf {
    common::paths::repository().join("target/http-clients/bin")
}

/// A node, and the directory in which its clients run.
struct Site {
    _node: Node,
    _authority: Authority,
    dir: Scratch,
}

impl Site {
    fn with_tool(name: &str) -> Option<Self> {
        if !tools().join(name).exists() {
            skip_until_release("tools from conda-forge");
            return None;
        }
        Self::new()
    }

    fn new() -> Option<Self> {
        if !common::disk::is_root("a network namespace") || !common::has(&["curl", "ip"]) {
            return None;
        }
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let up = Command::new("ip")
            .args(["link", "set", "lo", "up"])
            .status();
        assert!(up.unwrap().success());
        let (dir, authority) = (quick_scratch(), Authority::new());
        let hosts = vec!["127.0.0.1".to_owned()];
        let [certificate, key] = authority.sign_for("api", hosts, &[ServerAuth], 2100);
        std::fs::copy(authority.ca_file(), dir.join("ca.crt")).unwrap();
        std::fs::write(dir.join("shop.token"), format!("{TOKEN}\n")).unwrap();
        let mut node = bare_node()
            .env("ASPEN_DATA_DIR", dir.join("data"))
            .env("ASPEN_HTTP_ADDR", "127.0.0.1:8080")
            .env("ASPEN_HTTP__TLS_CERTIFICATE", certificate)
            .env("ASPEN_HTTP__TLS_KEY", key)
            .env("ASPEN_HTTP__CLIENTS__SHOP__TOKEN", TOKEN)
            .env("ASPEN_HTTP__CLIENTS__SHOP__READ", r#"["common/"]"#)
            .env("ASPEN_HTTP__CLIENTS__SHOP__WRITE", r#"["shop/"]"#)
            .start();
        node.ready();
        Some(Self {
            _node: node,
            _authority: authority,
            dir,
        })
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        std::fs::write(self.dir.join(name), content).unwrap();
    }

    /// A shell with the manual's `url` and `kv`.
    fn shell(&self, script: &str) -> Command {
        let curl = manual("kv()");
        let (definitions, _) = curl.split_once("\n\n").unwrap();
        let path = std::env::var("PATH").unwrap();
        let mut shell = Command::new("bash");
        shell
            .args(["-ec", &format!("{definitions}\n{script}")])
            .current_dir(&*self.dir)
            .env_clear()
            .env("PATH", format!("{}:{path}", tools().display()))
            .env("HOME", &*self.dir)
            .env("CHECKPOINT_DISABLE", "1")
            .env("raw", "https://127.0.0.1:8080/api/raw");
        shell
    }

    fn run(&self, script: &str) -> Run {
        finished(&self.shell(script).output().unwrap())
    }

    fn ok(&self, script: &str) -> String {
        let run = self.run(script);
        assert_eq!(run.code, 0, "{script}: {run:?}");
        run.out
    }

    fn assert_refused(&self, script: &str, status: u16) {
        let run = self.run(script);
        assert!(
            run.err.contains(&format!("error: {status}")),
            "{script}: {run:?}"
        );
    }
}

struct KilledOnDrop(Child);

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test(slow)]
fn curl_uploads_downloads_and_compares_tags() {
    let Some(site) = Site::new() else { return };
    // Large enough for `Expect: 100-continue`.
    let text = "größe = 1\r\n".repeat(100_000);
    site.write("app.conf", &text);
    assert_eq!(site.ok(&manual("kv()")), "");
    assert!(site.ok("kv $url") == text);
    site.ok("echo chunked | kv -T - $url");
    site.assert_refused(r#"kv -T app.conf -H "If-Match: $(cat etag)" $url"#, 412);
    site.assert_refused("kv -T app.conf -H 'If-Match: ,' $url", 412);
    site.assert_refused(r"printf '\377' | kv -T - $url", 400);
    assert_eq!(site.ok("kv --etag-compare etag $url"), "chunked\n");
    site.assert_refused("kv $raw/other", 403);
    site.assert_refused("kv -T etag $raw/other?absent=true", 403);
    site.assert_refused("kv -T etag -H 'If-Match: *' $raw/common/k", 403);
}

#[test(slow)]
fn prometheus_discovers_the_targets_in_a_key() {
    if !common::has(&["prometheus"]) {
        return;
    }
    let Some(site) = Site::new() else { return };
    site.write("prometheus.yml", manual("http_sd_configs"));
    site.write(
        "targets",
        manual(r#""targets""#).replace("web1", "127.0.0.2"),
    );
    site.ok("kv -T targets $raw/shop/");
    let prometheus = site
        .shell("exec prometheus --config.file=prometheus.yml --storage.tsdb.path=tsdb")
        .spawn();
    let _prometheus = KilledOnDrop(prometheus.unwrap());
    eventually("the target", || {
        let targets = site.run("curl 127.0.0.1:9090/api/v1/targets").out;
        targets.contains("http://127.0.0.2:9100/metrics")
    });
}

#[test(slow)]
fn caddy_loads_its_configuration_from_a_key() {
    if !common::has(&["caddy"]) {
        return;
    }
    let Some(site) = Site::new() else { return };
    site.write("caddy.json", manual("root_ca_pem_files"));
    let route = r#"{"handle": [{"handler": "static_response", "body": "loaded"}]}"#;
    let server = format!(r#"{{"listen": ["127.0.0.1:8000"], "routes": [{route}]}}"#);
    site.write(
        "caddy",
        format!(r#"{{"apps": {{"http": {{"servers": {{"shop": {server}}}}}}}}}"#),
    );
    site.ok("kv -T caddy $raw/shop/");
    let caddy = site.shell("exec caddy run --config caddy.json").spawn();
    let _caddy = KilledOnDrop(caddy.unwrap());
    eventually("the route", || {
        site.run("curl 127.0.0.1:8000").out == "loaded"
    });
}

#[test(slow)]
fn traefik_follows_the_routes_in_a_key() {
    let Some(site) = Site::with_tool("traefik") else {
        return;
    };
    let rest = "global: {checkNewVersion: false, sendAnonymousUsage: false}\n\
                entryPoints: {web: {address: '127.0.0.1:8000'}}\n\
                ping: {manualRouting: true}\n";
    site.write("traefik.yml", manual("providers:") + rest);
    let traefik = site.shell("exec traefik --configFile=traefik.yml").spawn();
    let _traefik = KilledOnDrop(traefik.unwrap());
    for path in ["first", "second"] {
        let router = format!("{{rule: 'Path(`/{path}`)', service: ping@internal}}");
        site.write("routes", format!("http:\n  routers:\n    shop: {router}\n"));
        site.ok("kv -T routes $raw/shop/");
        eventually("the route", || {
            site.run(&format!("curl 127.0.0.1:8000/{path}")).out == "OK"
        });
    }
    site.assert_refused("curl -fsS 127.0.0.1:8000/first", 404);
}

#[test(slow)]
fn opentofu_keeps_its_state_and_its_lock_excludes_a_second_run() {
    let Some(site) = Site::with_tool("tofu") else {
        return;
    };
    // The second run begins within the first.
    let resource = r#"
resource "terraform_data" "greeting" {
  provisioner "local-exec" {
    command = "! tofu plan -no-color 2>second-run"
  }
}
"#;
    site.write("main.tf", manual("backend") + resource);
    let init = manual("tofu init");
    site.ok(&format!("{init}tofu apply -auto-approve"));
    let second = site.ok("cat second-run");
    assert!(
        second.contains("already locked") && second.contains("OperationTypeApply"),
        "{second}"
    );
    assert!(site.ok("kv $raw/shop/state").contains("greeting"));
    site.assert_refused("kv $raw/shop/lock", 404);
    site.ok(r#"echo '{"ID": "left"}' | kv -T - $raw/shop/lock"#);
    site.ok(&format!(
        "rm -r .terraform\n{init}tofu force-unlock -force other 2>&1 | grep 409\n\
         tofu force-unlock -force left\ntofu force-unlock -force left\ntofu plan -detailed-exitcode"
    ));
}

#[test(slow)]
fn opentofu_leaves_the_token_in_no_file() {
    let Some(site) = Site::with_tool("tofu") else {
        return;
    };
    site.write("main.tf", manual("backend"));
    site.ok(&format!("{}tofu plan -out saved", manual("tofu init")));
    site.ok("python3 -m zipfile -e saved plan");
    // A plan holds the settings of the backend.
    assert!(site.ok("grep -rl shop/state plan").contains("tfplan"));
    let found = site.ok(&format!("grep -rl --exclude-dir=data {TOKEN} ."));
    assert_eq!(found, "./shop.token\n");
}

#[test(slow)]
fn opentofu_locks_and_unlocks_while_the_leader_fails() {
    let Some(site) = Site::with_tool("tofu").filter(|_| common::has(&["strace"])) else {
        return;
    };
    let mut cluster = cluster_for_failovers();
    let follower = cluster.address(FOLLOWER);
    let backend =
        manual("backend").replace("https://127.0.0.1:8080", &format!("http://{follower}"));
    site.write("main.tf", backend);
    site.ok("tofu init");
    // The console holds the lock until its input ends.
    let mut console = while_the_leader_hangs(&mut cluster, "shop/lock", || {
        let mut shell = site.shell("exec tofu console");
        let console = shell.stdin(Stdio::piped()).spawn();
        KilledOnDrop(console.unwrap())
    });
    assert!(value(follower, "shop/lock").is_some());
    let status = while_the_leader_hangs(&mut cluster, "shop/lock", || {
        drop(console.0.stdin.take());
        console.0.wait().unwrap()
    });
    assert!(status.success());
    assert_eq!(value(follower, "shop/lock"), None);
}

/// The bytes that wait in the sockets of the node `id`, in the socket that has the most.
fn unread_bytes(cluster: &Cluster, id: u64) -> usize {
    let address = cluster.address(id).to_string();
    let mut ss = Command::new("ss");
    ss.args(["-Htn", "state", "connected", "src", &address]);
    let sockets = finished(&ss.output().unwrap()).out;
    let unread = |line: &str| line.split_whitespace().nth(1).unwrap().parse().unwrap();
    sockets.lines().map(unread).max().unwrap_or(0)
}

fn check_late_upload(example: &Example) {
    /// More than HAProxy repeats by itself, and than any other request has.
    const PADDING_BYTES: usize = 20_000;
    let Some(site) = Site::with_tool("tofu") else {
        return;
    };
    let cluster = cluster_for_failovers();
    let Some(proxy) = Proxy::without_tls(example, &cluster) else {
        return;
    };
    let backend = manual("backend");
    let backend = backend.replace(
        "https://127.0.0.1:8080",
        &format!("http://{}", proxy.address),
    );
    // The provisioner runs between the lock and the upload.
    let resource = r#"
variable "run" {}
resource "terraform_data" "run" {
  triggers_replace = [var.run, file("padding")]
  provisioner "local-exec" {
    command = "touch locked; until rm go; do sleep 0.05; done 2>/dev/null"
  }
}
"#;
    site.write("main.tf", backend + resource);
    site.write("padding", "x".repeat(PADDING_BYTES));
    site.ok("tofu init");
    let apply = |run: &str| format!("tofu apply -auto-approve -var run={run}");
    let hung = FOLLOWER;

    // The proxy chooses the node, so runs follow each other until the paused node gets an upload.
    let is_caught = (0..30).any(|run| {
        let _ = std::fs::remove_file(site.dir.join("locked"));
        let child = site
            .shell(&format!("exec {}", apply(&run.to_string())))
            .spawn();
        let mut tofu = KilledOnDrop(child.unwrap());
        eventually("the provisioner", || site.dir.join("locked").exists());
        for _ in 0..run % 3 {
            value(proxy.address, "shop/lock");
        }
        cluster.pause(hung);
        site.write("go", "");
        let mut is_caught = false;
        let status = wait_for("the end of the run", || {
            is_caught |= unread_bytes(&cluster, hung) > PADDING_BYTES;
            tofu.0.try_wait().unwrap()
        });
        assert!(status.success());
        if !is_caught {
            cluster.resume(hung);
            wait_until_ready(cluster.address(hung));
        }
        is_caught
    });
    assert!(is_caught);
    site.ok(&format!(
        "tofu state pull >earlier; touch go; {}",
        apply("later")
    ));
    let state = || value(cluster.address(3), "shop/state").unwrap();
    let later = state();
    assert!(later.contains("later"));

    cluster.resume(hung);
    wait_until_ready(cluster.address(hung));
    eventually("the node has handled the upload", || {
        let mut ss = Command::new("ss");
        let address = cluster.address(hung).to_string();
        ss.args(["-Htn", "state", "close-wait", "src", &address]);
        ss.output().unwrap().stdout.is_empty() && unread_bytes(&cluster, hung) == 0
    });
    assert!(state() == later, "the late upload has replaced the state");
    site.ok("tofu state push -force earlier");
    assert!(!state().contains("later"));
}

#[test(slow)]
fn behind_haproxy_a_late_upload_of_opentofu_leaves_the_later_state() {
    check_late_upload(&HAPROXY);
}

#[test(slow)]
fn behind_nginx_a_late_upload_of_opentofu_leaves_the_later_state() {
    check_late_upload(&NGINX);
}

#[test(slow)]
fn behind_caddy_a_late_upload_of_opentofu_leaves_the_later_state() {
    check_late_upload(&CADDY);
}
