//! The configuration file belongs to the operator: the node writes it once, for a migration of the
//! data that it names.

use std::fs::{read_to_string, write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use common::listing;
use common::node::{Launch, bare_node, get};
use common::operator::Operator;

const ON_REDB: &str = "[cluster]\nstorage_backend = \"redb\"\n";
const ON_SQLITE: &str = "[cluster]\nstorage_backend = \"sqlite\"\n";

/// An operator whose `config.toml` is `text`.
fn operator_with(text: &str) -> Operator {
    let operator = Operator::new();
    write(operator.path("config.toml"), text).unwrap();
    operator
}

fn config(operator: &Operator) -> String {
    read_to_string(operator.path("config.toml")).unwrap()
}

fn on_sqlite(launch: Launch) -> Launch {
    launch.arguments(["--http-addr", "127.0.0.1:0", "--storage-backend", "sqlite"])
}

/// Starts and stops the node on SQLite. Returns its log.
fn run(launch: Launch) -> String {
    on_sqlite(launch).start().ready_then_stop().log
}

fn set_mode(path: &Path, mode: u32) {
    std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).unwrap();
}

#[test(slow)]
fn a_token_that_is_appended_after_the_migration_closes_the_api() {
    for (text, key) in [
        (format!("{ON_SQLITE}[http]\n"), "token"),
        ("node.id = 1\n".to_owned(), "http.token"),
    ] {
        let operator = operator_with(&text);
        assert!(run(operator.launch()).contains("records the migration"));
        operator.run_ok(&format!(
            "echo '{key} = \"0123456789abcdef0123456789abcdef\"' >>config.toml"
        ));
        let mut node = on_sqlite(operator.launch()).start();
        assert_eq!(get(node.ready(), "/api/kv/a").status, 401, "{text}");
        node.stop().with(0);
    }
}

#[test(slow)]
fn a_template_that_is_put_back_stays_as_it_is() {
    for template in [ON_SQLITE, ON_REDB, ""] {
        let operator = operator_with(template);
        run(operator.launch());
        assert_ne!(config(&operator), template);
        write(operator.path("config.toml"), template).unwrap();
        let log = run(operator.launch());
        assert_eq!(config(&operator), template);
        assert_eq!(log.contains("config.toml"), template == ON_REDB, "{log}");
    }
}

#[test(slow)]
fn a_read_only_file_with_the_right_backend_is_never_mentioned_or_written_later() {
    let operator = operator_with(ON_SQLITE);
    for mode in [0o444, 0o444, 0o644] {
        set_mode(&operator.path("config.toml"), mode);
        let log = run(operator.launch());
        assert!(!log.contains("config.toml"), "{log}");
        assert_eq!(config(&operator), ON_SQLITE);
    }
}

#[test(slow)]
fn the_setting_in_the_warning_is_valid_in_that_file_and_ends_the_warning() {
    for (before, setting, after) in [
        ("[cluster]\n", "storage_backend = 'redb'", "\n[http]\n"),
        ("\u{feff}", "cluster.storage_backend='redb'", "\r\n"),
        (
            "cluster = { join = false, ",
            "storage_backend = 'redb'",
            " }\n",
        ),
    ] {
        let operator = operator_with(&format!("{before}{setting}{after}"));
        let path = operator.path("config.toml");
        set_mode(&path, 0o444);
        let log = run(operator.launch());
        let (_, rest) = log.split_once("manages it, with: ").expect(&log);
        let pasted = format!("{before}{}{after}", rest.lines().next().unwrap());
        set_mode(&path, 0o644);
        write(&path, &pasted).unwrap();
        let log = run(operator.launch());
        assert!(!log.contains(" WARN "), "{log}");
        assert_eq!(config(&operator), pasted);
        assert!(!listing(&operator.data()).concat().contains("pending"));
    }
}

/// Regression: the node advised to remove them.
#[test(slow)]
fn a_device_or_a_pipe_as_configuration_records_no_migration() {
    for name in ["/dev/null", "pipe"] {
        let operator = Operator::new();
        let file = operator.path(name);
        if name == "pipe" {
            operator.run_ok("mkfifo pipe");
            let pipe = file.clone();
            std::thread::spawn(move || write(pipe, ON_SQLITE).unwrap());
        }
        let log = run(bare_node().config(&file).cwd(&operator.path(".")));
        assert!(log.contains("Migrated "), "{log}");
        assert!(!log.contains("does not record the migration"), "{log}");
        assert!(!log.contains("names other data"), "{log}");
        assert!(!listing(&operator.data()).concat().contains("pending"));
    }
}

#[test(slow)]
fn a_trial_run_on_a_copy_leaves_the_file_of_the_real_data_alone() {
    for node in ["", "[node]\ndata_dir = \"data/node-1\"\n"] {
        let text = format!("{node}{ON_REDB}");
        let operator = operator_with(&text);
        operator.run_ok("cp -a data/node-1 copy && mkdir stage && cp -a data stage");
        let by_option = operator.launch().arguments(["--data-dir", "copy"]);
        let by_directory = bare_node().config(&operator.path("config.toml"));
        for trial_run in [by_option, by_directory.cwd(&operator.path("stage"))] {
            assert!(run(trial_run).contains("names other data"));
            assert_eq!(config(&operator), text);
        }
        // Another path to the real data is no trial run.
        operator.run_ok("ln -s data/node-1 link");
        run(operator.launch().arguments(["--data-dir", "link"]));
        assert!(config(&operator).contains(ON_SQLITE));
    }
}

#[test(slow)]
fn a_trial_run_leaves_the_file_alone_if_a_variable_names_the_real_data() {
    let operator = operator_with(ON_REDB);
    operator.run_ok("cp -a data/node-1 copy && mv data/node-1 real");
    let usual = || operator.launch().env("ASPEN_DATA_DIR", "real");
    run(usual().arguments(["--data-dir", "copy"]));
    assert_eq!(config(&operator), ON_REDB);
    run(usual());
    assert!(config(&operator).contains(ON_SQLITE));
}
