# Runs the checks that rarely fail and compile much, every night and before a release. See docs/testing.md.
name: Nightly

on:
  schedule:
    - cron: "41 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"
  REQUIRE_TOOLS: "1"

jobs:
  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      # Pin the toolchain, because each Rust release adds lints.
      - run: rustup toolchain install 1.95 --profile default && rustup default 1.95
      - run: make --keep-going nightly
