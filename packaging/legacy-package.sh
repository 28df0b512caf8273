# shellcheck shell=sh
# Functions with which both packages replace the files of a legacy installation, and give them back.
# The caller sets $manager to dpkg or rpm. Scripts that run without the package's files include this
# text, and so it must have no percent sign, which rpm would expand.
#
# A legacy package of another name stays installed. Its version of each of our files lies beside that
# file as FILE.distrib, and goes when that package does. FILE.legacy is the program for a rollback.
: "${manager:?}"
root=${DPKG_ROOT:-}
units=$root/etc/systemd/system
state=$root/var/lib/misc/aspen-package
dpkg_dir=${DPKG_ADMINDIR:-$root/var/lib/dpkg}
programs='/usr/bin/aspen-node /usr/bin/aspen-migrate'

has_systemd() { [ -z "$root" ] && [ -d /run/systemd/system ] && ! systemd-detect-virt -q --chroot; }

# is_ours FILE: no file of the legacy release names aspenctl or the node's manual page.
is_ours() { grep -qsE 'aspenctl|man:aspen-node\(8\)' "$root$1"; }
is_foreign() { [ -f "$root$1" ] && ! is_ours "$1"; }

# to_undo COMMAND...: notes what undoes the change that follows.
to_undo() { echo "$*" >>"$state/undo"; }

undo() {
  [ ! -e "$state/undo" ] || tac "$state/undo" | sh
  rm -f "$state/undo"
  rmdir "$state" 2>/dev/null || :
}

# copy FROM TO: atomically and durably.
copy() {
  [ -e "$2" ] || to_undo "rm -f '$2'" || return
  to_undo "rm -f '$2.new'" || return
  cp -L --preserve=mode,ownership,timestamps,xattr "$1" "$2.new" && sync "$2.new" && mv -T "$2.new" "$2"
}

# has_packaged_layout: whether the data is where our unit finds it, without the file that marks a node with
# legacy settings.
has_packaged_layout() {
  data=$root/var/lib/aspen
  [ ! -e "$data/metadata.redb" ] && { [ -e "$data/state-machine.redb" ] || [ -e "$data/state-machine.db" ]; }
}

# is_first: whether no release of these packages was installed before. The script that runs first records it.
is_first() { [ -e "$state/first" ]; }

# keep_legacy_files [first]: keeps the programs and units that the package is about to replace. `first`
# means that no files of these packages are installed.
keep_legacy_files() {
  for program in $programs; do
    ! is_foreign "$program" || copy "$root$program" "$root$program.legacy" || return
  done
  # In /etc, the legacy unit stays in force. Our unit in its place would start an empty store.
  for unit in aspen-node.service aspen-node@.service; do
    if [ "${1:-}" != first ] || [ -e "$units/$unit" ] || [ -e "$units/$unit.d/10-aspenctl-upgrade.conf" ]; then
      continue
    elif [ $unit = aspen-node.service ] && has_packaged_layout; then
      continue
    elif is_foreign "/usr/lib/systemd/system/$unit"; then
      copy "$root/usr/lib/systemd/system/$unit" "$units/$unit" || return
    elif is_foreign "/run/systemd/generator.late/$unit"; then
      # systemd generates the unit of an init script, and its links, only while no other has that name.
      for file in $(cd "$root/run/systemd/generator.late" && find . -name "$unit"); do
        to_undo "rm -f '$units/$file'" || return
        (cd "$root/run/systemd/generator.late" && cp -Pp --parents "$file" "$units") || return
      done
    fi
  done
  # Until `aspenctl service-helper prepare-units` removes this file, our program starts in no legacy unit.
  if is_foreign /usr/bin/aspen-node && [ ! -e "$root/etc/aspen-upgrade-pending" ]; then
    to_undo "rm -f '$root/etc/aspen-upgrade-pending'" || return
    install -m 644 /dev/null "$root/etc/aspen-upgrade-pending" || return
  fi
  sync -f "$units"
}

# put_shared_files DIR FILE...: copies our version of each file from DIR into its place, for rpm.
put_shared_files() {
  dir=$1
  shift
  for file; do
    if is_foreign "$file" && rpm -qf "$file" | grep -qvE ' |^aspen-[0-9]'; then
      cp -a "$file" "$file.distrib"
    fi
    cp --preserve=mode,timestamps "$dir$file" "$file.new" && sync "$file.new" && mv -T "$file.new" "$file" || return
  done
  rm -f "$state/undo"
}

# finish_installation: all that waits until our files are in place, and those of a replaced package are gone.
finish_installation() {
  first=$(! is_first || echo first)
  "$root/usr/libexec/aspen/set-up" "$first"
  # Only the first package enables the timer. From then on, that is the operator's choice.
  [ -z "$first" ] || systemctl ${root:+"--root=$root"} -q --no-reload preset aspen-backup.timer || :
  [ "$root" ] || /usr/libexec/aspen/check-host
  ! has_systemd || /usr/libexec/aspen/restart-nodes "$first"
  rm -f "$state/first" "$state/running"
  rmdir "$state" 2>/dev/null || :
}

# may_give_back: false once this release has opened a node's data, unless that node was rolled back.
# On such data, the legacy program would lose writes or start empty.
may_give_back() {
  [ -z "$(find "$root/etc/aspen-upgrade" "$units" -name '*.service.json' -o -name zz-aspenctl-package.conf 2>/dev/null)" ] &&
    [ -z "$(find "$root/etc/aspen-legacy" -name '*.files' 2>/dev/null)" ] || return
  [ -n "$(find "$units" -name zz-aspenctl-rollback.conf)" ] ||
    [ -z "$(find "$root/etc/aspen" "$root"/var/lib/aspen* "$root"/var/log/aspen* -maxdepth 3 \
      -name aspen.lock -o -name 'cluster-id-*' 2>/dev/null)" ]
}

# give_back FILE...: puts the legacy version of each of our files in its place, after a removal.
give_back() {
  rm -rf "$state" "$root/etc/aspen-upgrade-pending"
  if ! may_give_back; then
    [ ! -e "$root/usr/bin/aspen-node.legacy" ] ||
      echo "The legacy program is not put back, since it could lose writes. It is kept as /usr/bin/aspen-node.legacy." >&2
    return 1
  fi
  rm -rf "$root/etc/aspen-legacy"
  for file; do
    [ -e "$root$file.distrib" ] || [ -L "$root$file.distrib" ] || continue
    mv -T "$root$file.distrib" "$root$file"
    unit_copy=$units/${file##*/}
    [ ! -f "$unit_copy" ] || [ "$(cksum <"$unit_copy")" != "$(cksum <"$root$file")" ] || rm "$unit_copy"
  done
  for program in $programs; do
    [ -e "$root$program.legacy" ] || continue
    [ -e "$root$program" ] || cp -a "$root$program.legacy" "$root$program"
    # The drop-in of a rollback names the kept program.
    grep -rqsF "$program.legacy" "$units" || rm "$root$program.legacy"
  done
}

# legacy_packages: those with another name that own a part of a node.
legacy_packages() {
  if [ "$manager" = dpkg ]; then
    LC_ALL=C dpkg-query -S '*/aspen-node' '*/aspen-node.service' /etc/aspen/config.toml 2>/dev/null |
      sed '/diversion /d; s/: .*//; s/, /\n/g' | grep -vx aspen | sort -u
  else
    rpm -qf /usr/bin/aspen-node /usr/sbin/aspen-node /usr/local/bin/aspen-node /etc/aspen/config.toml \
      /usr/lib/systemd/system/aspen-node.service 2>/dev/null | grep -vE ' |^aspen-[0-9]' | sort -u
  fi
}

files_of() {
  if [ "$manager" = dpkg ]; then dpkg-query -L "$@"; else rpm -ql "$@"; fi 2>/dev/null | grep '^/'
}

status_of() {
  if [ "$manager" = dpkg ]; then dpkg-query -W -f '${Status} ${Version} ${db-fsys:Last-Modified}\n' "$@"; else rpm -qi "$@"; fi 2>/dev/null
}

# node_units: the names of the units that may run a node, with patterns for instances.
node_units() {
  {
    echo /aspen-node.service
    echo /aspen-node@.service
    find "$root/etc/aspen-legacy" -name '*.service.json' | sed 's/\.json$//'
    grep -lE '^ExecStart=.*(aspen-node|--node-id)' "$units"/*.service "$root"/usr/lib/systemd/system/*.service
  } 2>/dev/null | sed 's|.*/||; s/@\.service$/@*.service/' | sort -u
}

# save PACKAGE...: records what a change of these legacy packages could take from the nodes: files, the links
# that enable the units, their users, and which units run.
save() {
  install -d -m 700 "$state/files" || return
  files_of "$@" | grep -vE '^/(usr/share|usr/libexec/aspen|usr/lib/.build-id|var)/|^/etc/cron|/bin/aspen(-node|-migrate|ctl)$' >"$state/owned" || :
  {
    grep -E 'aspen|^/etc/|/systemd/system/' "$state/owned"
    grep '\.service$' "$state/owned" | while read -r unit; do grep -so '/[^ "]*' "$root$unit"; done | grep -Fxf - "$state/owned"
    { node_units; sed -n 's|.*/\([^/]*\.service\)$|\1|p' "$state/owned"; } | while read -r unit; do
      find "$units" -name "$unit" -o -path "$units/$unit.d/*"
    done
    find "$root/etc/aspen" "$root/etc/default/aspen-node" -maxdepth 1
  } 2>/dev/null | sed "s|^$root/||" | (
    cd "$root/" && while read -r file; do
      [ ! -L "$file" ] && [ ! -f "$file" ] || cp -Pp --parents --remove-destination "$file" "$state/files" || exit
    done
  ) || return
  # passwd- and group- still have what a script has just removed.
  { echo aspen; grep -rhE '^(User|Group)=' "$state/files" | cut -d= -f2; } | sort -u | while read -r name; do
    grep -hs "^$name:" "$root/etc/group" "$root/etc/group-" | sed -nE '1s/^([^:]*):[^:]*:([^:]*):.*/g \1 \2/p'
    grep -hs "^$name:" "$root/etc/passwd" "$root/etc/passwd-" | sed -nE '1s/^([^:]*):[^:]*:([^:]*:[^:]*):[^:]*:([^:]*):/u \1 \2 - \3 /p'
  done >"$state/users"
  ! has_systemd || systemctl list-units --plain --no-legend --type=service --state=active,activating,reloading |
    cut -d' ' -f1 >>"$state/running"
  sync -f "$state"
}

# restore: puts back the files and users that have gone since `save`, and removes the masks that have come.
restore() {
  [ -d "$state/files" ] || return 0
  { grep '\.service$' "$state/owned"; node_units; } | while read -r unit; do
    unit=$units/${unit##*/}
    [ "$(readlink "$unit")" != /dev/null ] || [ "$(readlink "$state/files${unit#"$root"}")" = /dev/null ] || rm "$unit"
  done
  (cd "$state/files" && find . -mindepth 1) | cut -c 2- | sort | while read -r file; do
    [ ! -e "$root$file" ] && [ ! -L "$root$file" ] || continue
    mv -nTZ "$state/files$file" "$root$file" || exit
    rm -f "$root$file.rpmsave"
    echo "$file is kept: the node, or its rollback, may need it."
  done || return
  [ ! -s "$state/users" ] || systemd-sysusers ${root:+"--root=$root"} - <"$state/users" || :
  sync -f "$units"
  rm -rf "$state/files" "$state/owned" "$state/users"
}

# hold_scripts PACKAGE...: keeps dpkg from running their removal scripts, which could delete a node's data.
hold_scripts() {
  for package; do
    for script in "$dpkg_dir/info/$package.prerm" "$dpkg_dir/info/$package.postrm"; do
      [ ! -e "$script" ] || mv "$script" "$state" || return
    done
  done
}

# before_transaction PACKAGE... and after_transaction surround each run of dpkg or rpm. These legacy packages
# may take their units, users and files along, which are our node's by now.
before_transaction() {
  after_transaction
  [ $# -gt 0 ] || return 0
  [ "$(status_of "$@")" ] || return 0
  save "$@" || return
  status_of "$@" >"$state/status"
  echo "$@" >"$state/packages"
  [ "$manager" = rpm ] || hold_scripts "$@"
}

after_transaction() {
  [ -e "$state/packages" ] || return 0
  # shellcheck disable=SC2046
  if [ "$(status_of $(cat "$state/packages"))" = "$(cat "$state/status")" ]; then
    find "$state" -maxdepth 1 -name '*.p*rm' -exec mv -n {} "$dpkg_dir/info" \;
  else
    restore || return
    find "$state" -maxdepth 1 -name '*.p*rm' | sed 's|.*/\(.*\)|\1 was not run, because it could harm the node.|'
    ! has_systemd || aspenctl service-helper prepare-units
  fi
  (cd "$state" && rm -rf packages status running files owned users ./*.p*rm)
  rmdir --ignore-fail-on-non-empty "$state"
}
