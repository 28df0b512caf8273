//! curl, Prometheus, Caddy, Traefik and OpenTofu, set up as docs/develop/plain-http.md says: with TLS,
//! and a token for one prefix. Each test has a network namespace, so the tools can reach only its nodes.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use common::authority::Authority;
use common::client::{eventually, value};
use common::fixture::{Scratch, quick_scratch};
use common::needs::skip_until_release;
use common::node::{Node, bare_node};
use common::{Run, finished};
use nix::sched::{CloneFlags, unshare};
use rcgen::ExtendedKeyUsagePurpose::ServerAuth;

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
    let Some(site) = Site::with_tool("tofu") else {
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
