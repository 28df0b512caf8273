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
  check:
    strategy:
      fail-fast: false
      matrix:
        part: [lints, unit, programs, machines]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container: &debian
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
      - &checkout
        uses: actions/checkout@v5
        with:
          # The tests build the previous release from its commit.
          fetch-depth: 0
          persist-credentials: false
      - &node
        uses: actions/setup-node@v6
        with:
          node-version: 26
      # Keeps the compiled dependencies, and drops all else from the target directory.
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.part }}
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: .ci/run --part ${{ matrix.part }}

  # What is shipped is built without a cache.
  release:
    if: github.ref_type == 'tag'
    needs: check
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container: *debian
    steps:
      - *checkout
      - *node
      - name: Train the node, and test the package that is built with its profile
        run: .ci/run --release release-package
      - name: Build all packages and the image with that profile
        env:
          BUILDAH_ISOLATION: chroot
        run: |
          apt-get -qq install --no-install-recommends podman
          packaging/build --pgo="$(echo target/packages/*.profdata)" deb rpm image
          podman save --output target/packages/aspen-image.tar localhost/aspen
      - uses: actions/upload-artifact@v6
        with:
          name: packages
          # With the profile, which others need to reproduce the packages.
          path: target/packages/aspen*
          if-no-files-found: error
