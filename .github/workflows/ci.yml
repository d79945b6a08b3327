# Checks each pull request. Pushes to main fill the caches that pull requests restore.
name: CI

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

jobs:
  ci:
    name: .ci/run
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The scripts install Debian 12's packages. Tests create namespaces, cgroups and overlay mounts,
    # whose directories cannot be on the container's own overlay.
    container:
      image: rust:bookworm
      options: --privileged --init --cgroupns host --shm-size 2g --volume /tmp --volume /var/lib
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
      - uses: ./.github/actions/rust
        with:
          cache: ci
      - run: .ci/run
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: junit
          path: target/nextest/*/junit.xml
          retention-days: 14

  cargo-test:
    name: cargo test as an ordinary user
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # This image has only Rust and a C compiler, so a test with an undeclared prerequisite fails.
    container:
      image: rust:slim-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/rust
        with:
          cache: cargo-test
      - run: |
          useradd --create-home tester
          chown -R tester: . "$CARGO_HOME"
          runuser -u tester -- cargo test --locked --no-fail-fast
