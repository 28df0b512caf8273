# Only wraps .ci/run and packaging/build. New checks belong in those scripts.
name: CI

on:
  push:
    branches: [main]
    tags: ["**"]
  pull_request:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      # The scripts need Debian, and the packages must be built on the oldest one that they support.
      image: rust:1.95-bookworm
      # The tests boot systemd on loop devices, and their orphans must be reaped.
      options: --privileged --cgroupns=host --init
      volumes:
        - /dev:/dev
        # The tests and Podman need a file system that is not an overlay.
        - /tmp
        - /var/lib/containers
    steps:
      - uses: actions/checkout@v5
        with:
          # The tests build the previous release from its commit.
          fetch-depth: 0
          persist-credentials: false
      - run: .ci/run
      - name: Build the packages and the image
        if: github.ref_type == 'tag'
        env:
          BUILDAH_ISOLATION: chroot
        run: |
          apt-get -qq install --no-install-recommends podman
          packaging/build deb rpm image
          podman save --output target/packages/aspen-image.tar localhost/aspen
      - uses: actions/upload-artifact@v6
        if: github.ref_type == 'tag'
        with:
          name: packages
          path: target/packages/aspen*
          if-no-files-found: error
