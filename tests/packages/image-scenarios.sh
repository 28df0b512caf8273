# shellcheck shell=bash
# The scenarios of image.rs. image.sh sources this file, with an engine that runs and has the image.
: "${top:?}" "${target:?}"

compose() { "$target/image-tools/bin/docker-compose" "$@"; }
engine() { if [ "$1" = compose ]; then compose "${@:2}"; else podman "$@"; fi; }
fail() { echo "FAILED: $*" >&2; exit 1; }
expect() { [ "$1" = "$2" ] || fail "expected '$1', found '$2'"; }

# await COMMAND...: the limit only turns a hang into a failure.
await() {
  local deadline=$((SECONDS + 180))
  until "$@"; do
    [ $SECONDS -lt $deadline ] || fail "never: $*"
    sleep 0.5
  done
}

# printed HEADING [N]: the code blocks of that section of the manual, or its Nth. Only one section may have the heading.
printed() {
  awk -v heading="$1" -v wanted="${2:-}" '
    /^ *```/ { is_code = !is_code; count += is_code; next }
    /^#/ && !is_code { sub(/^#+ /, ""); is_section = $0 == heading; sections += is_section; count = 0 }
    is_section && is_code && (wanted == "" || wanted == count) { print; is_found = 1 }
    END { exit !(is_found && sections == 1) }' "$top"/docs/operate/*.md "$top/docs/migrate/by-hand.md"
}

# The manual's `docker`. Its call number $broken is not carried out, and exits with $broken_code.
docker() {
  echo "+ docker $*" | tee -a /run/calls >&2
  if [ "$(wc -l </run/calls)" = "${broken:-}" ]; then return "${broken_code:?}"; fi
  engine "$@"
}

# paste_in COMMANDS: as in a terminal, a failure does not end them. The operator ends a long wait.
paste_in() {
  : >/run/calls
  (
    set +eu +o pipefail
    waits=0
    # shellcheck disable=SC2317 # the commands call it
    sleep() { [ $((waits += 1)) -le "${patience:-180}" ] || exit 1; command sleep "$@"; }
    eval "$1"
  )
}

# follow HEADING [N]
follow() {
  local commands
  commands=$(printed "$@")
  paste_in "$commands" || fail "the commands of '$*'"
}

# with_each_step_failing COMMANDS CALLS CHECK: each of the first CALLS calls of docker fails in turn, once with an
# exit code and once without, as `compose run` does on Podman. No volume may be gone, and then CHECK runs.
with_each_step_failing() {
  local call code before
  for call in $(seq "$2"); do
    for code in 1 0; do
      echo "== call $call fails with $code" >&2
      before=$(podman volume ls -q | sort)
      cp .env .env.before 2>/dev/null || : >.env.before
      broken=$call broken_code=$code patience=0 paste_in "$1" || :
      [ "$(wc -l </run/calls)" -ge "$call" ] || fail "there is no call $call"
      expect '' "$(comm -23 <(echo "$before") <(podman volume ls -q | sort))"
      "$3"
    done
  done
}

# request PORT KEY [CURL-ARGUMENT...]
request() {
  local options=(-fs --max-time 15 "${@:3}")
  if [ "$1" = 8080 ]; then
    curl "${options[@]}" "http://localhost:8080/api/raw/$2"
  else
    curl "${options[@]}" --cacert secrets/tls.crt -H "Authorization: Bearer $(cat secrets/token)" \
      "https://localhost:$1/api/raw/$2"
  fi
}

# start_writer PORT...: notes each acknowledged key in /run/written.
start_writer() {
  while [ ! -e /run/stop ]; do
    for port; do
      key=written/$(date +%s%N)
      if request "$port" "$key" -X PUT -d value; then echo "$key" >>/run/written; fi
      sleep 0.2
    done
  done &
  writer=$!
  await test -s /run/written
}

stop_writer() {
  touch /run/stop
  wait "$writer"
  rm /run/stop
}

# has_every_write COMMAND...: asks the aspenctl that COMMAND runs.
has_every_write() {
  await "$@" aspenctl health
  sort /run/written >/run/expected
  await export_keys "$@"
  expect '' "$(grep -o 'written/[0-9]*' /run/export | sort | comm -23 /run/expected -)"
}
export_keys() { "$@" aspenctl export - >/run/export; }

node_has_every_write() { has_every_write podman exec aspen; }

cluster_has_every_write() {
  local node
  await compose exec node1 aspenctl status
  for node in node1 node2 node3; do has_every_write compose exec "$node"; done
}

# The second command is that of podman-restart.service.
reboot_host() {
  podman stop --all --time 0
  podman start --all --filter restart-policy=always
}

lose_host() {
  podman rm --all --force --time 0
  podman volume rm --all
}

volume_of() { podman inspect -f '{{range .Mounts}}{{if eq .Destination "/data"}}{{.Source}}{{end}}{{end}}' "$1"; }

# empty_volume_of CONTAINER
empty_volume_of() {
  local dir
  dir=$(volume_of "$1")
  podman stop --time 0 "$1"
  find "${dir:?}" -mindepth 1 -delete
}

has_restarted() { [ "$(podman inspect -f '{{.RestartCount}}' "$1")" -ge 2 ]; }

# start_looping CONTAINER: its node cannot start, so the engine restarts it for ever.
start_looping() {
  podman start "$1"
  await has_restarted "$1"
}

# break_volume_of CONTAINER: the data is lost, and the container loops.
break_volume_of() {
  empty_volume_of "$1"
  chmod 0 "$(volume_of "$1")"
  start_looping "$1"
}

# create_again HEADING: replaces the container that this section has started with one that does not run.
create_again() {
  follow 'Upgrading the image' 1
  paste_in "$(printed "$1" 1 | sed 's/run -d/create/; s/^until .*/:/')"
}

build_new_image() {
  echo -e 'FROM localhost/aspen\nLABEL newer=yes' | BUILDAH_FORMAT=docker podman build -q -t localhost/aspen -f - /run/docker-config
}
runs_new_image() { expect yes "$(podman inspect -f '{{.Config.Labels.newer}}' "$1")"; }

take_newest_backup() {
  mv "$(printf '%s\n' backups-*/*.db | sort -t / -k 2 | tail -n 1)" backup.db
  follow 'Restoring a container' 2
}

# fetch_backup_from CONTAINER: takes the backup from its volume, in place of the copy on the host.
fetch_backup_from() {
  rm -r backup.db backups-*
  paste_in "$(printed 'Restoring a container' 1 | sed "s/ aspen)/ $1)/")"
  take_newest_backup
}

backup_of_one_node() {
  printed 'Backing up a container' | sed 's/compose exec -T node1/exec aspen/; s/compose cp node1:/cp aspen:/'
}

back_up_one_node() {
  paste_in "$(backup_of_one_node)"
  take_newest_backup
}

back_up_cluster() {
  follow 'Backing up a container'
  take_newest_backup
}

# new_directory NAME
new_directory() {
  mkdir "$1"
  cd "$1" || exit
  cp "$top/packaging/examples/compose.yaml" .
}

# new_cluster DIRECTORY: a cluster with some writes.
new_cluster() {
  new_directory "$1"
  follow 'A cluster of three'
  start_writer 8081 8082 8083
  stop_writer
}

go_back() {
  compose down
  cp .env.before .env
  compose up -d
  cluster_has_every_write
}

legacy_volume() {
  chown -R 1234:1234 data
  follow 'Migrating a legacy volume'
  podman logs aspen 2>&1 | grep Migrated
  podman exec aspen aspenctl export - >migrated.jsonl
  back_up_one_node
  podman exec aspen aspenctl put later lost
  follow 'Restoring a container' 3
  await podman exec aspen aspenctl health
  podman exec aspen aspenctl export - >restored.jsonl

  empty_volume_of aspen
  start_looping aspen
  fetch_backup_from aspen
  create_again 'Migrating a legacy volume'
  follow 'Restoring a container' 3
  await podman exec aspen aspenctl health
  podman exec aspen aspenctl export - | cmp - restored.jsonl
}

life_of_one_node() {
  local code=0 version
  podman run --rm localhost/aspen || code=$?
  expect 78 $code
  version=$(podman inspect -f '{{index .Config.Labels "org.opencontainers.image.version"}}' localhost/aspen)
  expect "aspenctl $version" "$(podman run --rm localhost/aspen aspenctl --version)"
  follow 'One node'
  expect $'aspen-node\n10001' "$(podman exec aspen sh -c 'cat /proc/1/comm; id -u')"
  podman healthcheck run aspen

  start_writer 8080
  reboot_host
  node_has_every_write
  build_new_image
  follow 'Upgrading the image' 1
  follow 'One node' 1
  runs_new_image aspen
  stop_writer
  node_has_every_write
  back_up_one_node

  # As with Docker, nothing but the volume can be written.
  podman run --rm --read-only --read-only-tmpfs=false --network container:aspen localhost/aspen aspenctl backup - |
    podman run --rm -i --read-only --read-only-tmpfs=false localhost/aspen aspenctl verify -

  podman stop aspen
  expect 0 "$(podman inspect -f '{{.State.ExitCode}}' aspen)"
  empty_volume_of aspen
  code=0
  podman run --rm --volumes-from aspen -e ASPEN_HTTP__INSECURE=true localhost/aspen || code=$?
  expect 65 $code
  start_looping aspen
  fetch_backup_from aspen
  create_again 'One node'
  follow 'Restoring a container' 3
  node_has_every_write

  lose_host
  follow 'Restoring a container' 4
  follow 'One node' 1
  node_has_every_write
  expect hello "$(request 8080 greeting)"
}

failed_steps_of_one_node() {
  local mounts
  # shellcheck disable=SC2317 # with_each_step_failing calls it
  start_again() {
    podman start aspen || follow 'One node' 1
    node_has_every_write
  }
  follow 'One node'
  start_writer 8080
  with_each_step_failing "$(printed 'Upgrading the image' 1)" 4 start_again
  with_each_step_failing "$(backup_of_one_node)" 2 start_again
  stop_writer
  back_up_one_node
  with_each_step_failing "$(printed 'Restoring a container' 3)" 6 start_again

  # A stop that reports success and does nothing, as Podman's may, leads to no restore, and hinders no removal.
  if broken=3 broken_code=0 paste_in "$(printed 'Restoring a container' 3)"; then fail 'the node was running'; fi
  if grep 'aspenctl restore' /run/calls; then fail 'a restore has begun beside the node'; fi
  broken=3 broken_code=0 follow 'Upgrading the image' 1
  follow 'One node' 1

  # Neither a backup that is cut short nor the command for a new host replaces later writes.
  start_writer 8080
  stop_writer
  podman stop aspen
  if paste_in "$(printed 'Restoring a container' 4)"; then fail 'the volume was not empty'; fi
  truncate -s 5000 backup.db
  if paste_in "$(printed 'Restoring a container' 3)"; then fail 'the backup was cut short'; fi
  expect exited "$(podman inspect -f '{{.State.Status}}' aspen)"
  start_again

  # An anonymous volume and the settings outlast their container.
  lose_host
  rm /run/written aspen-settings-*
  paste_in "$(printed 'One node' 1 | sed 's|-v aspen-data:/data||')"
  start_writer 8080
  stop_writer
  mounts=$(follow 'Upgrading the image' 1 | grep -e '^-v ')
  grep ASPEN_HTTP__INSECURE=true aspen-settings-*
  paste_in "$(printed 'One node' 1 | sed "s|-v .* localhost|$mounts localhost|")"
  node_has_every_write
}

has_logged() { compose logs | grep -F "$1"; }

life_of_a_cluster() {
  local port node old_token
  new_cluster 'Shop DB'
  if has_logged chmod; then fail 'a node warns of its key'; fi
  start_writer 8081 8082 8083
  chgrp 0 secrets/tls.key
  chmod 644 secrets/tls.key
  follow Reloading
  await has_logged 'chgrp 10001 /secrets/tls.key && chmod 640'

  old_token=$(cat secrets/token)
  mkdir renewed
  (cd renewed && follow 'A cluster of three' 1 && follow 'A cluster of three' 2)
  mv renewed/secrets/{token,tls.crt,tls.key} secrets
  for node in node1 node2 node3; do await compose exec $node aspenctl health; done
  follow Reloading
  for port in 8081 8082 8083; do
    await request $port greeting
    expect 401 "$(curl -s -o /dev/null -w '%{http_code}' --cacert secrets/tls.crt -H "Authorization: Bearer $old_token" \
      "https://localhost:$port/api/raw/greeting")"
  done

  reboot_host
  cluster_has_every_write
  build_new_image
  follow 'Upgrading the image' 2
  for node in node1 node2 node3; do runs_new_image "$(compose ps -q $node)"; done
  cluster_has_every_write
  break_volume_of "$(compose ps -q node2)"
  if paste_in "$(printed 'Upgrading the image' 2)"; then fail 'a member was down'; fi
  expect 1 "$(wc -l </run/calls)"
  follow 'Replacing a member that has lost its volume'
  stop_writer
  cluster_has_every_write

  back_up_cluster
  compose exec node2 aspenctl put greeting lost
  break_volume_of "$(compose ps -q node1)"
  fetch_backup_from "$(compose ps -aq node1)"
  follow 'Restoring a Compose cluster'
  cluster_has_every_write
  expect hello "$(request 8082 greeting)"
}

# The operator confirms.
new_quorum() { printed 'Recovering from two lost volumes' | sed '/new-cluster/s/$/ --yes/'; }

waits_to_be_added() { { compose exec "$1" aspenctl health || :; } | grep 'waits to be added'; }

lost_cluster() {
  local node
  new_cluster aspen
  for node in node1 node3; do empty_volume_of "$(compose ps -q $node)"; done
  # Two empty nodes form no cluster.
  compose stop node2
  compose up -d node1 node3
  for node in node1 node3; do await waits_to_be_added $node; done
  for node in node1 node3; do break_volume_of "$(compose ps -q $node)"; done
  paste_in "$(new_quorum)"
  cluster_has_every_write

  back_up_cluster
  lose_host
  new_directory new-host
  cp -r ../backup.db ../secrets .
  follow 'A cluster of three' 2
  follow 'Restoring a Compose cluster'
  cluster_has_every_write
}

second_directory() {
  local containers
  new_cluster aspen
  back_up_cluster
  containers=$(podman ps -q --no-trunc | sort)
  (
    new_directory ../staging
    # Without a line end, as some editors leave it.
    printf 'NODE1_PORT=9081\nNODE2_PORT=9082\nNODE3_PORT=9083' >.env
    for block in 1 2 3; do follow 'A cluster of three' $block; done
    await compose exec node1 aspenctl status
    expect '' "$(request 9081 greeting)"
    cp ../aspen/backup.db .
    follow 'Restoring a Compose cluster'
    follow 'Replacing a member that has lost its volume'
    await request 9083 greeting
    compose down -v
  )
  (
    # Compose ignores the case, so this is the first cluster's project.
    new_directory ../Aspen
    for block in 1 2; do follow 'A cluster of three' $block; done
    if paste_in "$(printed 'A cluster of three' 3)"; then fail 'it has formed a cluster'; fi
  )
  expect "$containers" "$(podman ps -q --no-trunc | sort)"
  cluster_has_every_write
  compose exec node1 sh -c 'aspenctl verify /var/backups/aspen/*.db'
}

failed_steps_of_a_restore() {
  new_cluster shop
  back_up_cluster
  start_writer 8081
  stop_writer
  with_each_step_failing "$(printed 'Restoring a Compose cluster')" 4 go_back
  truncate -s 5000 backup.db
  patience=0 paste_in "$(printed 'Restoring a Compose cluster')" || :
  go_back
  # The procedure may be repeated after any failure.
  back_up_cluster
  follow 'Restoring a Compose cluster'
  cluster_has_every_write
}

failed_steps_of_a_replacement() {
  # shellcheck disable=SC2317 # with_each_step_failing calls it
  others_have_every_write() {
    has_every_write compose exec node1
    has_every_write compose exec node3
    stop_writer
    lose_host
    rm -f .env /run/written
    follow 'A cluster of three' 3
    start_writer 8081 8083
  }
  new_cluster shop
  start_writer 8081 8083
  with_each_step_failing "$(printed 'Replacing a member that has lost its volume')" 4 others_have_every_write
  stop_writer
}

failed_steps_of_a_new_quorum() {
  # shellcheck disable=SC2317 # with_each_step_failing calls it
  repeat_the_procedure() {
    paste_in "$(new_quorum)"
    cluster_has_every_write
  }
  new_cluster shop
  with_each_step_failing "$(new_quorum)" 4 repeat_the_procedure
}

failed_steps_of_other_procedures() {
  local secrets
  new_cluster shop
  start_writer 8081 8082 8083
  secrets=$(cat secrets/*)
  if paste_in "$(printed 'A cluster of three' 1)"; then fail 'the secrets were there'; fi
  expect "$secrets" "$(cat secrets/*)"
  with_each_step_failing "$(printed 'Backing up a container')" 2 :
  with_each_step_failing "$(printed Reloading)" 3 :
  build_new_image
  with_each_step_failing "$(printed 'Upgrading the image' 2)" 3 cluster_has_every_write
  stop_writer
  cluster_has_every_write
}
