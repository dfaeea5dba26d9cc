# No hosted service has run this workflow yet. It has only been checked with actionlint.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1" # new advisories appear without a new commit

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: rust:1.100-bookworm # .ci/run installs Debian's packages
      # Some tests create namespaces. Stopped nodes need an init process to reap them.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the step `scripts` compares its exemptions with their earlier versions
      - uses: actions/setup-node@v4 # the same version as in the nightly workflow
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2 # .ci/run installs a prebuilt RocksDB from conda-forge
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: micromamba create --yes --prefix /opt/python --channel conda-forge python=3.15 pip
      - run: echo /opt/python/bin >>"$GITHUB_PATH"
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - run: .ci/run

  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories
