# Each job runs make targets, so that it can be repeated on a developer's machine. See docs/testing.md.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  CARGO_INCREMENTAL: "0"

jobs:
  verify:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          # `make upgrade` builds an earlier commit.
          fetch-depth: 0
      # Pin the toolchain, because each Rust release adds lints.
      - run: rustup toolchain install 1.95 --profile default && rustup default 1.95
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run

  oldest-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - run: make oldest-rust

  # `cargo install --git` builds without `tokio_unstable`.
  install:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, macos-15]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          # cargo cannot fetch from a shallow clone.
          fetch-depth: 0
      - run: make try-install try-embedding

  deny:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - run: cargo install --locked cargo-deny
      - run: make deny

  # The README's quick start. The runner comes with Docker, kind, Helm and kubectl.
  kind:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - run: make
      - run: make smoke
      - if: failure()
        run: make status
