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
      image: rust:1.100-bookworm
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
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: .ci/run
      - name: Train the node, and test the package that is built with its profile
        if: github.ref_type == 'tag'
        run: .ci/run --release release-package
      - name: Build all packages and the image with that profile
        if: github.ref_type == 'tag'
        env:
          BUILDAH_ISOLATION: chroot
        run: |
          apt-get -qq install --no-install-recommends podman
          packaging/build --pgo="$(echo target/packages/*.profdata)" deb rpm image
          podman save --output target/packages/aspen-image.tar localhost/aspen
      - uses: actions/upload-artifact@v6
        if: github.ref_type == 'tag'
        with:
          name: packages
          # With the profile, which others need to reproduce the packages.
          path: target/packages/aspen*
          if-no-files-found: error
