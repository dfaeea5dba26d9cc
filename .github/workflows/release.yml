# Makes the files of a release when a tag v0.MINOR.PATCH is pushed, and attaches them to a draft.
# No hosted service has run this workflow yet. It has only been checked with actionlint.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - name: Install the tools
        run: |
          rustup toolchain install 1.100 --profile minimal
          rustup default 1.100
          sudo apt-get update
          sudo apt-get install -y buildah libclang-dev python3-venv
          cargo install --locked cargo-deb cargo-sbom
      - name: Check that the tag names the version
        run: test "$GITHUB_REF_NAME" = "v$(cargo pkgid -p quorate-node | sed 's/.*[#@]//')"
      - run: node/packaging/release
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See node/docs/reference/releases.md." target/packages/*
