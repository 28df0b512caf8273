#!/bin/bash
# A real systemd to test against: boots one in a systemd-nspawn container, on a
# host that needs no systemd of its own. `tests/common/rig/mod.rs` drives it; by hand:
#
#   rig.sh boot m --bind-ro=/bin/true:/usr/bin/aspen-node
#   rig.sh exec m bash
#   rig.sh clean m
#
# or several that reach each other, and are reached from the shell that boots them:
#
#   unshare --net bash
#   rig.sh bridge
#   rig.sh boot a --address=10.0.0.1
#   rig.sh boot b --address=10.0.0.2
#   curl http://10.0.0.1:8080/health
#
# To reboot a machine, use `off` (or `cut`, for a power cut), and then `boot` with the same
# arguments. ASPEN_TEST_SUITE chooses the Debian release, and ASPEN_TEST_SITE a separate set of machines.
#
# A machine is one sparse disk image: ext4, in a loop device. It holds what the
# machine changes of the shared root (an overlay) and, without an overlay in
# between, /var/lib/aspen. So a power cut loses exactly what was not synced.
# Sync it with `sync -f /`: a plain `sync` would also save what other machines are to lose.
#
# A machine's mounts live in a mount namespace of its own and its processes in
# a cgroup of its own. Killing that cgroup therefore undoes everything but
# files, whoever died before; and two machines cannot mix up their processes.
#
# Its network is a loopback interface and, with an address, a cable to the bridge
# in the caller's network namespace. That namespace has no name and ends with its
# last process, together with the bridge and the cables. Host-wide names (cgroups,
# nspawn's machines) are derived from the machine's directory, so that those of
# other target directories differ.
set -euo pipefail

target=${CARGO_TARGET_DIR:-$(cd "$(dirname "${BASH_SOURCE[0]}")/../../.." && pwd)/target}
base=$target/systemd-root${ASPEN_TEST_SUITE:+-$ASPEN_TEST_SUITE}
# Each test has machines of its own.
rig=$target/systemd-rig/${ASPEN_TEST_SITE:-by-hand}

die() { echo "rig: $*" >&2; exit 1; }

# Waits until a command succeeds. Nothing is measured: the bound only turns a
# hang into a failure.
await() {
  local n
  for ((n = 0; n < 1200; n++)); do "$@" && return; sleep 0.05; done
  return 1
}

# need: names what this host lacks to run machines, one thing a line.
need() {
  local c why=()
  unshare --mount true 2>/dev/null || why+=(root)
  for c in debootstrap systemd-nspawn nsenter unshare ip findmnt flock losetup mkfs.ext4 pgrep perl; do
    command -v $c >/dev/null || why+=("$c")
  done
  [ -e /dev/loop-control ] || why+=("loop devices")
  [ -n "$(cgroups)" ] || why+=("a cgroup2 hierarchy")
  [ ${#why[@]} = 0 ] || { printf '%s\n' "${why[@]}"; return 1; }
}

# root: makes the root that all machines share, once. It has the suite of the
# host, because it runs programs that were built here, or the later one that
# ASPEN_TEST_SUITE names. `made` comes last and
# names what it was made from, so that half a root, or another one, is not used.
root() (
  local suite=bookworm packages=systemd,systemd-sysv,dbus,curl,sqlite3,procps,logrotate,needrestart,rpm,dnf,openssl,openssh-server,python3-apt made new
  # shellcheck disable=SC1091
  [ "$(. /etc/os-release; echo "$ID")" != debian ] || suite=$(. /etc/os-release; echo "$VERSION_CODENAME")
  suite=${ASPEN_TEST_SUITE:-$suite}
  made="$suite $packages, one generator, few units, curve25519, timers at rest"
  mkdir -p "$target"
  exec 9>"$base.lock"
  flock 9
  [ "$(cat "$base/made" 2>/dev/null)" != "$made" ] || return 0
  new=$base.new
  rm -rf "$base" "$new"
  debootstrap --variant=minbase --include=$packages "$suite" "$new" >"$base.log" 2>&1 ||
    die "debootstrap failed; see $base.log"
  # Makes each machine choose its own identity when it boots.
  : >"$new/etc/machine-id"
  lighten "$new"
  # Otherwise the time of day would decide whether a nightly backup or a renewal runs in the middle of a
  # test. A test starts the timer's service itself.
  mkdir "$new/lib/systemd/system/timer.d"
  printf '[Timer]\nOnCalendar=\nOnCalendar=2199-01-01\n' >"$new/lib/systemd/system/timer.d/at-rest.conf"
  echo "$made" >"$new/made"
  mv "$new" "$base"
)

# lighten ROOT: removes work that each command in a machine pays for, and that no test is about.
lighten() {
  local unit
  # Each generator runs at every daemon-reload, and the others have no work in a container.
  find "$1/lib/systemd/system-generators/" -type f ! -name systemd-fstab-generator -delete
  # A daemon-reload also reads the units again. These are for hardware, consoles and housekeeping.
  # aspenctl still meets other services: running, stopped and masked ones, aliases and scripts.
  for unit in '*initrd*' '*cryptsetup*' '*veritysetup*' 'integritysetup*' 'cryptdisks*' 'kmod*' 'modprobe@*' \
    '*binfmt*' 'sys-*.mount' 'dev-hugepages.*' 'e2scrub*' 'fstrim.*' '*quota*' '*getty*' 'autovt@*' \
    'debug-shell.*' 'system-update*' 'apt-daily-upgrade.*' apt-daily.timer 'dpkg-db-backup.*' \
    dbus-org.freedesktop.{hostname1,locale1,timedate1}.service \
    systemd-{ask-password,firstboot,fsck,initctl,modules-load,networkd,pcrphase,pstore,repart,sysext,update-utmp}'*'; do
    find "$1"/{lib,etc}/systemd/system/ -name "$unit" -prune -exec rm -r {} +
  done
  # The default, post-quantum key exchange is most of the work of a short connection.
  echo 'KexAlgorithms curve25519-sha256' >"$1/etc/ssh/ssh_config.d/quick.conf"
}

# A number that is unique to the machine on this host.
unique() { printf %s "$rig/$1" | cksum | cut -d' ' -f1; }

# The machine's cgroups: cgroup2 first, then, on a hybrid host, systemd's own v1
# hierarchy, by which nspawn would otherwise take two machines for one.
cgroups() {
  findmnt -rno TARGET -t cgroup2 | head -n 1
  findmnt -rno TARGET,OPTIONS -t cgroup | awk '$2 ~ /name=systemd/ {print $1}' | head -n 1
}
cgroup_dirs() { cgroups | sed "s|\$|/aspen-rig-$(unique "$1")|"; }
cgroup2() { cgroup_dirs "$1" | head -n 1; }

# A machine is dead when its cgroup is empty and its disk is unmounted, ready to be mounted again.
alive() { grep -qs 'populated 1' "$(cgroup2 "$1")/cgroup.events"; }
dead()  { ! alive "$1" && [ -z "$(losetup -j "$rig/$1/disk.img")" ]; }

# bridge: makes the network that machines with an address are connected to. It lives in the
# caller's network namespace, which must be one of its own: the host's is not to be changed.
bridge() {
  # A new one holds nothing but lo.
  [ "$(ip -o link | wc -l)" = 1 ] || die "this network namespace is in use; run: unshare --net"
  ip link set lo up
  ip link add machines type bridge
  ip address add 10.0.0.254/24 dev machines
  ip link set machines up
}

# boot NAME [--address=10.0.0.N] [NSPAWN-ARGUMENT...]: returns when systemd has finished booting.
boot() {
  local name=$1 d=$rig/$1 address=; shift
  case ${1:-} in --address=*) address=${1#*=}; shift ;; esac
  root
  mkdir -p "$d/disk" "$d/root"
  dead "$name" || die "$name is still running"
  if [ ! -f "$d/disk.img" ]; then
    truncate -s 2G "$d/disk.new"
    mkfs.ext4 -qF "$d/disk.new"
    mv "$d/disk.new" "$d/disk.img"
  fi
  cgroup_dirs "$name" | xargs mkdir -p
  rm -f "$d/leader"
  unshare --mount --propagation private --net "$BASH" "${BASH_SOURCE[0]}" inside "$name" $$ "$address" "$@" \
    </dev/null >"$d/console.log" 2>&1 &
  echo $! >"$d/nspawn"
  await booted "$name" || { cat "$d/console.log" >&2; die "$name did not boot"; }
  # A unit that failed makes this fail; whether that matters is for the test to say.
  run "$name" systemctl is-system-running --wait >/dev/null || true
}
booted() {
  local leader
  leader=$(pgrep -P "$(cat "$rig/$1/nspawn")") || return 1
  [ -S "/proc/$leader/root/run/systemd/private" ] || return 1
  echo "$leader" >"$rig/$1/leader"
}

# clone NAME PACKAGE: gives a new machine a disk on which this Debian package is installed. The first
# caller installs it, and the others copy that disk.
clone() {
  local name=$1 package=$2 image=$base.installed.img
  root
  exec 8>"$image.lock"
  flock 8
  if [ ! "$image" -nt "$package" ] || [ ! "$image" -nt "$base/made" ]; then
    boot "$name" "--bind-ro=$package:/run/package.deb" 8>&-
    run "$name" sh -ec 'dpkg -i /run/package.deb; journalctl --relinquish-var; rm -rf /var/log/journal/*
      mountpoint -q /etc/machine-id || : >/etc/machine-id' >&2
    off "$name"
    mv "$rig/$name/disk.img" "$image"
  fi
  flock -u 8
  mkdir -p "$rig/$name"
  cp --sparse=always "$image" "$rig/$name/disk.img"
}

# inside NAME PID ADDRESS ...: the part of boot that runs in the machine's own namespaces; PID is boot.
inside() {
  local name=$1 d=$rig/$1 boot=$2 address=$3 c; shift 3
  for c in $(cgroup_dirs "$name"); do echo $$ >"$c/cgroup.procs"; done
  # The machine cannot do this itself: nspawn does not let it configure a network made outside.
  ip link set lo up
  [ -z "$address" ] || plug "$name" "$boot" "$address"
  mount -o loop "$d/disk.img" "$d/disk"
  mkdir -p "$d"/disk/{upper,work,aspen}
  mount -t overlay overlay -o "lowerdir=$base,upperdir=$d/disk/upper,workdir=$d/disk/work" "$d/root"
  # The network is the machine's own. Debian 13's systemd refuses NetworkNamespacePath= without CAP_NET_ADMIN.
  SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 exec systemd-nspawn -q -b -D "$d/root" \
    -M "aspen-$(unique "$name")" \
    --register=no --keep-unit --network-namespace-path=/proc/self/ns/net --console=read-only \
    --link-journal=no --resolv-conf=off --timezone=off --capability=CAP_NET_ADMIN \
    --bind="$d/disk/aspen:/var/lib/aspen" "$@"
}

# plug NAME PID ADDRESS: a cable from this network namespace to the bridge in that of process PID.
plug() {
  local there=(nsenter -t "$2" -n --)
  # The interface of the previous boot may still exist: the kernel removes it with a delay.
  "${there[@]}" ip link delete dev "$1" 2>/dev/null || true
  # A fixed MAC address, so that the peers' ARP caches stay valid after a reboot.
  # shellcheck disable=SC2086
  ip link add host0 address "$(printf '02:00:%02x:%02x:%02x:%02x' ${3//./ })" type veth peer name "$1" netns "$2"
  "${there[@]}" ip link set dev "$1" master machines up
  ip address add "$3/24" dev host0
  ip link set host0 up
}

# address NAME ADDRESS/PREFIX [delete]: gives the machine an address, which it can use at once, or takes it away.
address() {
  local options=()
  case $2 in *:*) options=(nodad) ;; esac
  nsenter -t "$(cat "$rig/$1/leader")" -n ip address "${3:-add}" "$2" dev host0 "${options[@]}"
}

# close NAME [PORT]: a firewall drops what other machines send to this TCP port, and to no other.
close() {
  local rules='flush ruleset'
  [ $# = 1 ] || rules+="; table inet firewall { chain input { type filter hook input priority 0; iif host0 tcp dport $2 drop; }; }"
  nsenter -t "$(cat "$rig/$1/leader")" -n nft "$rules"
}

# exec NAME COMMAND...: runs it in the machine, with nothing of our environment.
run() {
  local leader
  read -r leader <"$rig/$1/leader" || die "$1 is not running"
  shift
  nsenter -t "$leader" -m -u -i -n -p -r -w -- env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root \
    LANG=C.UTF-8 TERM=dumb SYSTEMD_PAGER=cat "$@"
}

# off NAME: an orderly shutdown, as for a reboot.
off() {
  run "$1" systemctl poweroff
  await dead "$1" || die "$1 does not power off"
}

# cut NAME: a power cut. The shutdown ioctl (EXT4_IOC_SHUTDOWN, NOLOGFLUSH) makes the disk
# stop taking writes at one instant, under running programs, without a last flush.
power_cut() {
  nsenter -t "$(cat "$rig/$1/nspawn")" -m perl -e \
    'my $how = pack("L", 2); open(DISK, "<", $ARGV[0]) && ioctl(DISK, 0x8004587D, $how) or die "cut: $!\n"' "$rig/$1/disk"
  stop "$1"
}

stop() {
  ! alive "$1" || echo 1 >"$(cgroup2 "$1")/cgroup.kill"
  await dead "$1" || die "$1 does not die"
  # In a cgroup that was killed once, the kernel also kills what systemd 257 starts there later.
  local c
  for c in $(cgroup_dirs "$1"); do [ ! -d "$c" ] || find "$c" -depth -type d -exec rmdir {} +; done
}

# clean [NAME...]: removes these machines, or all, whatever state they are in.
clean() {
  local name
  [ $# -gt 0 ] || set -- $(ls "$rig" 2>/dev/null)
  for name in "$@"; do
    [ -d "$rig/$name" ] || continue
    stop "$name"
    rm -rf --one-file-system "${rig:?}/$name"
  done
}

# guard: removes all machines when its input ends.
guard() {
  cat >/dev/null
  clean
  [ ! -d "$rig" ] || rmdir "$rig"
}

verb=${1:-}
case $verb in
  need | root | bridge | address | close | clone | boot | inside | off | clean | guard) shift; "$verb" "$@" ;;
  exec) shift; run "$@" ;;
  cut) shift; power_cut "$@" ;;
  *) die "usage: rig.sh need | root | bridge | clone NAME PACKAGE | boot NAME [--address=IP] [ARG...] | address NAME IP/PREFIX | close NAME [PORT] | exec NAME COMMAND... | off NAME | cut NAME | clean [NAME...]" ;;
esac
