# Only wraps .ci/run and `just soak`. New checks belong in those.
name: Weekly

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    strategy:
      fail-fast: false
      matrix:
        stage: [advisories, public-api, fuzz]
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.100-bookworm
      # The fuzz targets keep their files in /dev/shm.
      options: --shm-size=4g
    steps:
      - uses: actions/checkout@v5
        with:
          # public-api takes the previous release from its commit.
          fetch-depth: 0
          persist-credentials: false
      - run: .ci/run --release ${{ matrix.stage }}
      - uses: actions/upload-artifact@v6
        if: failure() && matrix.stage == 'fuzz'
        with:
          name: fuzz-findings
          path: |
            target/fuzz/*/findings
            target/fuzz/*/*.log

  release-only:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # ci.yml gives the reasons for these settings.
    container: &debian
      image: rust:1.100-bookworm
      options: --privileged --cgroupns=host --init
      volumes:
        - /dev:/dev
        - /tmp
    steps:
      - &checkout
        uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - &node
        uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: .ci/run --release release-only

  soak:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container: *debian
    steps:
      - *checkout
      - *node
      - run: .ci/run --install
      - run: tests/previous-release build
      - run: cargo install --locked --debug just@1.48.1
      - run: just soak
