# Runs `scripts/test --all` every night, with one job per area: GitHub stops a job after six hours.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: nightly

defaults:
  run:
    shell: bash

jobs:
  areas:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        run: |
          areas="$(scripts/test --areas)"
          names="$(jq --raw-input --null-input --compact-output '[inputs]' <<<"$areas")"
          echo "names=$names" >>"$GITHUB_OUTPUT"

  test:
    needs: areas
    strategy:
      fail-fast: false
      max-parallel: 6
      matrix:
        area: ${{ fromJSON(needs.areas.outputs.names) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    # The same container as in ci.yml.
    container:
      image: rust:bookworm
      options: --privileged --init --cgroupns host --shm-size 2g --volume /tmp --volume /var/lib
    env:
      AREA: ${{ matrix.area }}
      # A runner has little disk space, and incremental state only speeds up a second build.
      CARGO_INCREMENTAL: "0"
      CARGO_PROFILE_DEV_DEBUG: "0"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # Some areas clone the repository.
          fetch-depth: 0
      - run: git config --global --add safe.directory '*'
      - uses: mamba-org/setup-micromamba@v2
      - uses: ./.github/actions/rust
        with:
          cache: nightly
      - run: scripts/test --all "$AREA"
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: junit-${{ matrix.area }}
          path: target/nextest/*/junit.xml
          if-no-files-found: ignore
          retention-days: 14
