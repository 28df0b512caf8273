# The commands of every day: `just` lists them. Each works without just as well.

_list:
    @just --list --unsorted

# Compile everything
build:
    cargo build --all-targets

# The quick tier of tests; `just test -- --include-ignored` adds the slow one
test *arguments:
    cargo test {{arguments}}

# Format, lints and unit tests: a few minutes, before each commit
quick:
    .ci/run --quick

# Format and lints, corrected where that is possible
lint:
    cargo fmt
    cargo clippy --fix --allow-dirty --all-targets -- -D warnings

# The files that repeat the tables of keys, events and metrics
generate:
    ASPEN_TEST_GENERATE=1 cargo test --test integration project::generated
    ASPEN_TEST_GENERATE=1 cargo test --lib the_manual_lists_every_metric

# The documentation of all modules, not only of the library's interface
internals:
    cargo doc --no-deps --lib --document-private-items --open

# Advisories, licences and sources of all dependencies; needs the network
deny:
    .ci/advisories

# The figures of docs/reference/benchmarks.md: the migration
bench *arguments:
    cargo bench --bench migration -- {{arguments}}

# The same of a serving node, beside its peers
bench-serving *arguments:
    cargo build --release --bin aspen-node
    cargo run --release --manifest-path benches/serving/Cargo.toml -- {{arguments}}

# One of fuzz/fuzz_targets, or all of them, for so many seconds each
fuzz target="" seconds="60":
    FUZZ_SECONDS={{seconds}} .ci/fuzz {{target}}

# Changes of the code that copies, verifies and decides which no test notices; needs cargo-mutants, and hours
mutants *arguments:
    cargo mutants --workspace --test-workspace true --file 'crates/base/src/fs/**' --file 'crates/migration/src/**' {{arguments}}

# The long form of the seeded tests, with a new seed: real and simulated clusters, so many minutes each
soak minutes="10":
    #!/bin/bash
    set -euo pipefail
    export ASPEN_TEST_SEED=${ASPEN_TEST_SEED:-$(date +%s)} ASPEN_TEST_EXHAUSTIVE=1
    mkdir -p target
    # Fails if no test has run, as after a rename, or if the machine lacks what they need.
    some_tests() {
      echo "== ASPEN_TEST_SEED=$ASPEN_TEST_SEED cargo test $*"
      cargo test "$@" | tee target/soak.log
      grep -aq '^test result: ok\. [1-9]' target/soak.log || { echo 'No test has run.' >&2; exit 1; }
    }
    ASPEN_TEST_SOAK_MINUTES={{minutes}} some_tests --profile soak --test integration linearizability:: -- --nocapture
    ASPEN_TEST_SOAK_MINUTES={{minutes}} some_tests --test integration linearizability::nodes_of_two_releases -- --nocapture
    ASPEN_TEST_SOAK_MINUTES={{minutes}} some_tests --profile soak --test simulation -- --include-ignored --nocapture
    some_tests --profile soak --test integration migration::recorded::dry_run
    some_tests --lib store::tests::faults
    some_tests --lib store::tests::salvage
    some_tests --profile soak --test integration corruption::seeded
    some_tests --profile soak --test integration corruption::wrong_responses
    some_tests --profile soak --test integration lost_wal::no_batch
    some_tests --profile soak --test integration node::api::event_source
    packaging/build --profile dev
    some_tests --test integration packages::procedures::interruptions

# A Debian package and an RPM, into target/packages
package:
    packaging/build
