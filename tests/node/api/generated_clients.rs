//! Generates clients from `/openapi.json`, and uses each to write, read and take a backup.
//!
//! `.ci/run` installs the generators into `target/generators`.

use std::path::Path;
use std::process::Command;

use common::fixture::{quick_scratch, scratch};
use common::node::{get, node_on};

/// The configuration of openapi-python-client, with its code formatters turned off. The generator
/// skips content types that it does not know.
const PYTHON_CLIENT_CONFIG: &str = "post_hooks: []
content_type_overrides: {application/vnd.sqlite3: application/octet-stream}
";

/// Runs `commands` in order, in a directory with `files` and a node's `openapi.json`. Arguments
/// must not contain spaces. `{node}` stands for the node's address, `{tools}` for the directory of
/// the generators.
fn assert_client_works(files: &[(&str, &str)], commands: &[&str]) {
    let tools = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/generators");
    // A link to the system's Python, which may have been removed.
    if !tools.join("bin/python").exists() {
        return common::skip("tools from PyPI and npm");
    }
    let path = std::env::var_os("PATH").unwrap();
    let mut path: Vec<_> = std::env::split_paths(&path).collect();
    path.splice(
        0..0,
        ["bin", "node_modules/.bin"].map(|dir| tools.join(dir)),
    );
    for command in commands {
        let program = command.split(' ').next().unwrap();
        if !path.iter().any(|dir| dir.join(program).exists()) {
            return common::skip(program);
        }
    }
    let (data, work) = (quick_scratch(), scratch());
    let mut node = node_on(&data).start();
    let address = node.ready();
    let description = get(address, "/openapi.json").body;
    std::fs::write(work.join("openapi.json"), description).unwrap();
    for (name, text) in files {
        std::fs::write(work.join(name), text).unwrap();
    }
    for command in commands {
        let command = command
            .replace("{node}", &format!("http://{address}/v1"))
            .replace("{tools}", tools.to_str().unwrap());
        let mut words = command.split(' ');
        let ended = Command::new(words.next().unwrap())
            .args(words)
            .current_dir(&*work)
            .env("PATH", std::env::join_paths(&path).unwrap())
            .output()
            .unwrap();
        assert!(ended.status.success(), "{command}: {ended:#?}");
    }
    node.stop().with(0);
}

/// Regression: `backup` was typed as a list of numbers, and the response was decoded as text.
#[test(slow)]
fn a_client_by_openapi_generator_writes_reads_and_takes_a_backup() {
    let script = r#"
import sys, aspen
client = aspen.ApiClient(aspen.Configuration(host=sys.argv[1]))
keys = aspen.KeysApi(client)
assert keys.put("greeting", aspen.Set(value="hello")).value == "hello"
assert keys.get("greeting", consistency="stale").value == "hello"
lock = aspen.Batch(set=[aspen.Pair(key="lock", value="me", ttl=600)], expect=[aspen.Expectation(key="lock", value=None)])
assert keys.watch(key="lock", after=keys.batch(lock).index - 1).changes[0].value == "me"
assert keys.get("lock").ttl == 600
assert keys.put("new", aspen.Set(value="v", absent=True)).index == keys.list().index
assert aspen.RawApi(client).get_raw("greeting") == "hello"
assert aspen.HealthApi(client).readyz(verbose=True).checks.raft.status == "healthy"
assert bytes(aspen.StorageApi(client).backup()).startswith(b"SQLite format 3\0")
"#;
    assert_client_works(
        &[("use.py", script)],
        &[
            "openapi-generator-cli generate -g python -i openapi.json -o . --package-name aspen",
            "python use.py {node}",
        ],
    );
}

#[test(slow)]
fn a_client_by_openapi_python_client_writes_reads_and_takes_a_backup() {
    let script = r#"
import sys
from aspen import Client
from aspen.api.keys import batch, get, put, watch
from aspen.api.storage import backup
from aspen.models import Batch, Expectation, Pair, Set
client = Client(base_url=sys.argv[1], raise_on_unexpected_status=True)
assert put.sync("greeting", client=client, body=Set(value="hello")).value == "hello"
assert get.sync("greeting", client=client).value == "hello"
lock = Batch(set_=[Pair(key="lock", value="me", ttl=600)], expect=[Expectation(key="lock", value=None)])
assert watch.sync(client=client, after=batch.sync(client=client, body=lock).index - 1).changes[0].value == "me"
assert batch.sync(client=client, body=lock).current == "me"
assert backup.sync(client=client).payload.read().startswith(b"SQLite format 3\0")
"#;
    assert_client_works(
        &[("binary.yml", PYTHON_CLIENT_CONFIG), ("use.py", script)],
        &[
            "openapi-python-client generate --config binary.yml --path openapi.json --meta none --output-path aspen",
            "python use.py {node}",
        ],
    );
}

#[test(slow)]
fn a_go_client_by_openapi_generator_writes_reads_and_takes_a_backup() {
    let program = r#"
package main

import (
	"context"
	"os"

	"client/aspen"
)

func main() {
	configuration := aspen.NewConfiguration()
	configuration.Servers[0].URL = os.Args[1]
	client, background := aspen.NewAPIClient(configuration), context.Background()
	put, _, err := client.KeysAPI.Put(background, "greeting").Set(*aspen.NewSet("hello")).Execute()
	if err != nil || put.Value != "hello" {
		panic(err)
	}
	got, _, err := client.KeysAPI.Get(background, "greeting").Consistency("stale").Execute()
	if err != nil || got.Value != "hello" {
		panic(err)
	}
	lock := aspen.Batch{
		Set:    []aspen.Pair{{Key: "lock", Value: "me"}},
		Expect: []aspen.Expectation{{Key: "lock"}},
	}
	lock.Expect[0].SetAbsent(true)
	lock.Set[0].SetTtl(600)
	if _, _, err = client.KeysAPI.Batch(background).Batch(lock).Execute(); err != nil {
		panic(err)
	}
	seen, _, err := client.KeysAPI.Watch(background).After(put.Index).Execute()
	if err != nil || seen.Changes[0].GetValue() != "me" {
		panic(err)
	}
	backup, _, err := client.StorageAPI.Backup(background).Execute()
	if err != nil {
		panic(err)
	}
	start := make([]byte, 15)
	if _, err = backup.Read(start); err != nil || string(start) != "SQLite format 3" {
		panic(err)
	}
}
"#;
    assert_client_works(
        &[
            ("go.mod", "module client\n\ngo 1.19\n"),
            ("use.go", program),
        ],
        &[
            "openapi-generator-cli generate -g go -i openapi.json -o aspen --package-name aspen \
             --additional-properties=withGoMod=false",
            "go run . {node}",
        ],
    );
}

/// Its types are checked as strictly as the compiler can.
#[test(slow)]
fn a_typescript_client_by_openapi_typescript_writes_reads_and_takes_a_backup() {
    let program = r#"
import createClient from "openapi-fetch";
import type { paths } from "./aspen.js";
declare const process: { argv: string[] };
const client = createClient<paths>({ baseUrl: process.argv[2] });
const path = { key: "greeting" };
const put = await client.PUT("/api/kv/{key}", { params: { path }, body: { value: "hello" } });
const got = await client.GET("/api/kv/{key}", { params: { path, query: { consistency: "stale" } } });
const none = await client.GET("/api/kv/{key}", { params: { path: { key: "none" } } });
await client.POST("/api/kv", { body: { set: [{ key: "lock", value: "me", ttl: 600 }], expect: [{ key: "lock", value: null }] } });
const seen = await client.GET("/api/watch", { params: { query: { after: put.data?.index } } });
if (seen.data?.changes[0].value !== "me") throw new Error("no change");
const backup = await client.GET("/admin/backup", { parseAs: "arrayBuffer" });
const start = new TextDecoder().decode(backup.data?.slice(0, 15));
const found: (string | undefined)[] = [put.data?.value, got.data?.value, none.error?.error.code, start];
if (found.join() !== "hello,hello,key_not_found,SQLite format 3") throw new Error(found.join());
"#;
    assert_client_works(
        &[
            ("package.json", r#"{"type": "module"}"#),
            ("use.ts", program),
        ],
        &[
            "openapi-typescript openapi.json -o aspen.ts",
            // Where both the compiler and the program look for libraries.
            "ln -s {tools}/node_modules node_modules",
            "tsc --strict --noEmit --target es2022 --module nodenext --skipLibCheck use.ts",
            "node use.ts {node}",
        ],
    );
}
