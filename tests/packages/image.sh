#!/bin/bash
# image.sh SCENARIO: builds the image, and runs that function of image-scenarios.sh in the current directory,
# with a Podman that nobody else uses. Its storage, mounts, network and processes end with this script. The network reaches
# no registry, so the base image is target/image-tools/base.tar.
set -euo pipefail
top=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
target=${CARGO_TARGET_DIR:-$top/target}

if [ $$ != 1 ]; then
  exec unshare --mount --net --pid --fork --kill-child --mount-proc "$BASH" "${BASH_SOURCE[0]}" "$@"
fi
ip link set lo up
# Podman keeps its locks and some of its state at fixed paths. Overlays need a file system that is no overlay.
for dir in /run /dev/shm /var/lib; do mount -t tmpfs engine "$dir"; done
export CONTAINERS_CONF=/run/containers.conf CONTAINERS_STORAGE_CONF=/run/storage.conf BUILDAH_ISOLATION=chroot
export DOCKER_HOST=unix:///run/engine.sock DOCKER_CONFIG=/run/docker-config
mkdir $DOCKER_CONFIG
echo "{}" >$DOCKER_CONFIG/config.json
cat >$CONTAINERS_STORAGE_CONF <<END
[storage]
driver = "overlay"
runroot = "/run/containers/storage"
graphroot = "/var/lib/containers/storage"
END
# These settings need no systemd on the host, and no higher limits than a container's root may set.
cat >$CONTAINERS_CONF <<END
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "runc"
[network]
network_backend = "netavark"
network_config_dir = "/run/containers/networks"
END

# This also removes the containers' cgroups.
trap 'podman rm --all --force --time 0 >/dev/null' EXIT
podman import --quiet "$target/image-tools/base.tar" localhost/base
CARGO_TARGET_DIR=/run/build CONTAINER_ENGINE=podman \
  "$top/packaging/build" --profile dev --compiled "$target/debug" --base localhost/base image
podman system service --time 0 $DOCKER_HOST &
until [ -S /run/engine.sock ]; do sleep 0.1; done
# shellcheck source=tests/packages/image-scenarios.sh
. "$top/tests/packages/image-scenarios.sh"
"$1" </dev/null
