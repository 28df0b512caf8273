#!/bin/bash
# How long `systemctl restart` takes on a whole legacy directory, from a cold page cache, in the packaged
# unit under a real systemd. As root:
#
#   cargo build --release && benches/restart.sh [KEYS]
#   NODE=FILE benches/restart.sh [KEYS]    with another build of aspen-node
#
# The directory has a state machine with a snapshot, and a Raft log with an entry for each key. A key and
# its value have 1,021 bytes. The limit is the time to read both files in sequence, also from a cold cache.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
keys=${1:-1000000}
rounds=3
target=$(realpath "${CARGO_TARGET_DIR:-target}")
node=$(realpath -e "${NODE:-$target/release/aspen-node}")
# The scenario `live` of benches/serving uses the same files.
source=$target/bench-data/serving/legacy-node-$keys
data=$target/bench-data/restart
export ASPEN_TEST_SITE=bench-restart-$$
rig=tests/common/rig/rig.sh
trap '"$rig" guard </dev/null; rm -rf "$data"' EXIT

if [ ! -f "$source/facts.json" ]; then
  rm -rf "$source"
  cargo run --quiet --manifest-path tests/fixtures/generator/Cargo.toml --target-dir "$target/generator" -- bench \
    --rows "$keys" --key-prefix key- --key-bytes 11 --value-bytes 1010 --alone-with-log "$keys" --out "$source" >/dev/null
fi

# Prints the seconds that a command takes from a cold page cache.
cold() {
  local TIMEFORMAT=%1R
  sync
  echo 3 >/proc/sys/vm/drop_caches
  { time "$@" >/dev/null 2>&3; } 3>&2 2>&1
}

du -h --apparent-size "$source"/*.redb
echo 'restart (s)  reading the files (s)'
for _ in $(seq $rounds); do
  rm -rf "$data"
  mkdir "$data"
  # A migration never writes to its sources.
  ln "$source"/*.redb "$data"
  "$rig" boot node --bind="$data:/var/lib/aspen" --bind-ro="$node:/usr/bin/aspen-node" \
    --bind-ro="$PWD/systemd/aspen-node.service:/etc/systemd/system/aspen-node.service"
  "$rig" exec node sh -ec 'useradd --system aspen; chown -R aspen: /var/lib/aspen'
  restart=$(cold "$rig" exec node systemctl restart aspen-node)
  "$rig" exec node curl -sf -o /dev/null localhost:8080/api/kv/key-0000000
  "$rig" clean node
  printf '%11s %22s\n' "$restart" "$(cold cat "$source"/*.redb)"
done
