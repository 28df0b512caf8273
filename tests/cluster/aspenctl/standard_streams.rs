//! `-` is the standard stream and never a file, and output that is lost is an error.

use std::path::Path;
use std::process::{Command, Stdio};

use common::client::{put, value};
use common::cluster::Cluster;
use common::fixture::{self, Scratch, scratch};
use common::node::node_on;
use common::paths::ctl_program;
use common::{Run, finished, listing};

/// A node, and a directory for commands that is also their `$TMPDIR`.
struct Shell(Cluster, Scratch);

impl Shell {
    fn new() -> Self {
        let cluster = Cluster::all(&["sqlite"]);
        put(cluster.address(1), "city", "Köln");
        Self(cluster, scratch())
    }

    fn command(&self, line: &str) -> Command {
        let programs = Path::new(ctl_program()).parent().unwrap().display();
        let mut bash = Command::new("bash");
        bash.args(["-o", "pipefail", "-c", line])
            .current_dir(&*self.1);
        bash.env(
            "PATH",
            format!("{programs}:{}", std::env::var("PATH").unwrap()),
        );
        bash.env(
            "ASPENCTL_ENDPOINTS",
            format!("http://{}", self.0.address(1)),
        );
        bash.env("TMPDIR", &*self.1).stdin(Stdio::null());
        bash
    }

    #[track_caller]
    fn run(&self, line: &str, code: i32) -> Run {
        let run = finished(&self.command(line).output().unwrap());
        assert_eq!(run.code, code, "{line}: {run:?}");
        run
    }
}

#[test(slow)]
fn a_backup_goes_through_pipes_and_leaves_no_file_behind() {
    let shell = Shell::new();
    let made = shell.run("aspenctl backup - --json | cat > saved", 0);
    assert_eq!(made.err.parse::<serde_json::Value>().unwrap()["keys"], 1);
    for line in [
        "aspenctl verify saved",
        "aspenctl verify - < saved",
        "aspenctl verify <(cat saved)",
        "aspenctl backup /dev/stdout | aspenctl verify /dev/stdin",
    ] {
        assert!(shell.run(line, 0).out.contains("the file is intact"));
    }
    let restore = "aspenctl restore --node-id 1 --data-dir";
    shell.run(&format!("cat saved | {restore} a --from -"), 0);
    shell.run(&format!("{restore} b --from <(cat saved)"), 0);
    shell.run(
        &format!("mkfifo pipe; cat saved > pipe & {restore} c --from pipe"),
        0,
    );
    shell.run(&format!("{restore} d --from saved"), 0);
    assert_eq!(listing(&shell.1), ["a", "b", "c", "d", "pipe", "saved"]);
    assert_eq!(listing(&shell.1.join("a")), listing(&shell.1.join("d")));
    let mut node = node_on(&shell.1.join("a")).start();
    assert_eq!(value(node.ready(), "city").unwrap(), "Köln");
}

#[test(slow)]
fn a_stream_that_is_cut_short_or_compressed_is_refused_by_its_name() {
    let shell = Shell::new();
    shell.run("aspenctl backup saved", 0);
    for command in ["verify -", "restore --node-id 1 --data-dir data --from -"] {
        for bytes in ["0", "5000", "-4096"] {
            let run = shell.run(&format!("head -c {bytes} saved | aspenctl {command}"), 65);
            assert!(run.err.contains("standard input"), "{run:?}");
        }
    }
    let packed = shell.run(r"printf '\37\213 and more' | aspenctl verify -", 65);
    assert!(
        packed
            .err
            .contains("standard input is compressed with gzip")
    );
    assert_eq!(listing(&shell.1), ["data", "saved"]);
    assert_eq!(listing(&shell.1.join("data")), ["aspen.lock"]);
}

#[test(slow)]
fn only_a_complete_stream_replaces_the_data_in_a_directory() {
    let shell = Shell::new();
    let restore = "aspenctl restore --node-id 1 --data-dir data --from -";
    shell.run(&format!("aspenctl backup - | {restore}"), 0);
    shell.run("aspenctl put city Bonn && aspenctl backup saved", 0);
    let data = shell.1.join("data");
    let before = listing(&data);
    let cut = shell.run(&format!("head -c 5000 saved | {restore} --replace -y"), 65);
    assert!(cut.err.contains("standard input"), "{cut:?}");
    let planned = shell.run(&format!("{restore} --replace --dry-run <saved"), 0);
    assert!(
        planned.out.contains("Verified standard input"),
        "{planned:?}"
    );
    shell.run(&format!("{restore} --replace <saved"), 75);
    assert_eq!(listing(&data), before);

    shell.run(&format!("cat saved | {restore} --replace -y"), 0);
    let mut after = listing(&data);
    after.retain(|name| !name.starts_with("set-aside-"));
    assert_eq!(after, before);
    let mut node = node_on(&data).start();
    assert_eq!(value(node.ready(), "city").unwrap(), "Bonn");
}

#[test(slow)]
fn a_stream_is_refused_where_it_has_no_meaning() {
    let shell = Shell::new();
    for line in [
        "aspenctl backup - --keep 1",
        "aspenctl --token-file - put city - <<<0123456789abcdef",
        "aspenctl --token-file - import - <<<0123456789abcdef",
        "aspenctl --json backup - --hook true",
        "aspenctl restore --from x --node-id 1 --data-dir -",
        "aspenctl new-cluster --data-dir -",
        "aspen-migrate --source x --target -",
        "aspen-migrate --source - --target x",
    ] {
        assert_eq!(shell.run(line, 64).out, "");
    }
    let terminal = || {
        std::fs::File::options()
            .read(true)
            .write(true)
            .open("/dev/ptmx")
    };
    if let (Ok(output), Ok(input)) = (terminal(), terminal()) {
        let backup = shell.command("aspenctl backup -").stdout(output).output();
        let verify = shell.command("aspenctl verify -").stdin(input).output();
        for run in [backup, verify].map(|output| finished(&output.unwrap())) {
            assert!(run.code == 64 && run.err.contains("terminal"), "{run:?}");
        }
    }
    assert_eq!(listing(&shell.1), [""; 0]);
}

#[test(slow)]
fn a_file_comes_back_from_a_key_byte_for_byte() {
    let shell = Shell::new();
    for text in ["", "no end", "\u{feff}two\r\nlines\n"] {
        std::fs::write(shell.1.join("file"), text).unwrap();
        shell.run("aspenctl put k - < file", 0);
        assert_eq!(shell.run("aspenctl get k --raw", 0).out, text);
    }
    let binary = shell.run(r"printf 'a\xff' | aspenctl put k -", 65);
    assert!(binary.err.contains("byte 2 of standard input is not UTF-8"));
}

#[test(slow)]
fn output_that_cannot_be_written_is_an_error_that_says_what_is_done() {
    let shell = Shell::new();
    let legacy = fixture::one("legacy", "plain").unpack();
    let source = legacy.join("state-machine.redb");
    let migrate = format!("aspen-migrate --source {} --target", source.display());
    for (line, said) in [
        (&*format!("{migrate} a --json"), "the copy a is complete"),
        (&format!("{migrate} b"), "the copy b is complete"),
        (&format!("{migrate} x --dry-run"), "the dry run"),
        ("aspenctl backup c", "the command is complete"),
        ("aspenctl --json put k v", "the command is complete"),
        ("aspenctl backup -", "cannot write the backup"),
        ("aspenctl get city --raw", "cannot write"),
        ("aspenctl list", "cannot write"),
        ("aspenctl --help", "cannot write"),
    ] {
        let run = shell.run(&format!("{line} > /dev/full"), 74);
        assert!(run.err.contains(said), "{run:?}");
    }
    assert_eq!(listing(&shell.1), ["a", "b", "c"]);
}

#[test(slow)]
fn a_device_as_a_target_and_an_export_as_a_backup_get_the_right_advice() {
    let shell = Shell::new();
    for (line, code, advice) in [
        ("aspenctl export /dev/null", 73, "give -"),
        ("aspenctl backup >(cat)", 73, "give -"),
        (
            "aspenctl export - | aspenctl verify -",
            65,
            "aspenctl import",
        ),
    ] {
        let run = shell.run(line, code);
        assert!(run.err.contains(advice), "{run:?}");
    }
}

#[test]
fn json_has_no_character_that_controls_a_terminal() {
    let cluster = common::cluster::Cluster::all(&["sqlite"]);
    let ctl = |arguments: &[&str]| super::printed(&super::ctl(&cluster, &[1], arguments, ""), 0);
    let key = "a\u{9b}\u{202e}\u{7f}ä";
    ctl(&["put", key, key]);
    for command in [
        &["--json", "get", key][..],
        &["--json", "list"],
        &["export", "-"],
    ] {
        let printed = ctl(command);
        assert!(printed.contains(r"a\u009b\u202e\u007fä"), "{printed}");
        let pair: serde_json::Value = serde_json::from_str(&printed).unwrap();
        assert!(pair["key"] == key && pair["value"] == key, "{pair}");
    }
}
