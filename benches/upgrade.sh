#!/bin/bash
# How long `aspenctl upgrade` has a node down beyond that node's own start, under a real systemd. As root:
#
#   packaging/build deb && benches/upgrade.sh [PACKAGE]
#
# Each round boots a machine, in which a stand-in for the legacy program holds a recorded data directory.
# The times are systemd's own: from the stop of the legacy unit to the exec of aspen-node, and from there
# to READY=1.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
packages=("${CARGO_TARGET_DIR:-target}"/packages/aspen_*.deb)
package=$(realpath -e "${1:-${packages[-1]}}")
rounds=5
export ASPEN_TEST_SITE=bench-upgrade-$$
rig=tests/common/rig/rig.sh
work=$(mktemp -d)
trap '"$rig" guard </dev/null; rm -r "$work"' EXIT

zstd -dc tests/fixtures/recorded/installations/snapshotted.tar.zst | tar -x --strip-components=1 -C "$work"
cp tests/common/rig/legacy-node tests/fixtures/recorded/settings/legacy.service "$work"
cp "$package" "$work/aspen.deb"
cat >"$work/round" <<'ROUND'
useradd --system aspen
install -d -m 1777 /var/log/legacy
install /input/legacy-node /usr/local/bin/aspen-node
cp /input/legacy.service /etc/systemd/system/aspen-node.service
cp -r /input/data /var/lib/aspen
chown -R aspen: /var/lib/aspen
systemctl start aspen-node
dpkg -i /input/aspen.deb >/dev/null 2>&1
aspenctl upgrade --yes >/dev/null 2>&1
journalctl --sync
stopped=$(journalctl -u aspen-node -o short-monotonic | sed -n 's/^\[ *\([0-9.]*\)\].*Stopping aspen-node.*/\1/p')
echo "$stopped" $(systemctl show -P ExecMainStartTimestampMonotonic aspen-node) \
  $(systemctl show -P ActiveEnterTimestampMonotonic aspen-node)
ROUND

echo 'down (s)  own start (s)  beyond it (s)'
for _ in $(seq $rounds); do
  "$rig" boot node --bind-ro="$work:/input"
  "$rig" exec node sh -eu /input/round |
    awk '{printf "%8.2f %14.2f %14.2f\n", $3 / 1e6 - $1, ($3 - $2) / 1e6, $2 / 1e6 - $1}'
  "$rig" clean node
done
