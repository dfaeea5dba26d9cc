# No hosted service has run this workflow yet. It has only been checked with actionlint.
name: Explore

on:
  schedule:
    - cron: "43 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.100-bookworm # .ci/run installs Debian's packages
      # The step `network` creates network namespaces. Stopped nodes need an init process to reap them.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the step `scripts` compares its exemptions with their earlier versions
      - uses: actions/setup-node@v4 # Keyv's tests need a newer Node.js than Debian's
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
      - run: .ci/run full

  seeds:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    permissions:
      contents: write # to record failing seeds
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/explore seeds 2000
      - name: Commit the failing seeds
        if: failure()
        run: |
          if git diff --quiet tests/failing-seeds.txt; then exit; fi
          git config user.name 'github-actions[bot]'
          git config user.email 'github-actions[bot]@users.noreply.github.com'
          git commit -m 'Record failing seeds' tests/failing-seeds.txt
          git pull --rebase
          git push

  properties:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/explore properties

  mutants:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      options: --init # reaps stopped nodes
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2 # .ci/run installs a prebuilt RocksDB from conda-forge
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run tools # some mutants are in the Python and JavaScript clients
      - run: .ci/explore mutants
