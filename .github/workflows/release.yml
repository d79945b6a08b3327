# Builds the release files for x86-64 and Arm. For a tag, it attaches them to a draft release.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  build:
    strategy:
      matrix:
        include:
          - { architecture: x86_64, runner: ubuntu-24.04 }
          - { architecture: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    env:
      YARD_MAINTAINER: ${{ vars.YARD_MAINTAINER }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag names the version
        if: github.ref_type == 'tag'
        run: grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: mamba-org/setup-micromamba@v2
      - name: Install Rust
        run: |
          version="$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)"
          rustup toolchain install --profile minimal "$version"
          rustup default "$version"
      - name: Build
        run: scripts/release --output dist
      - name: Check the files
        run: scripts/test-release dist
      - name: Install the package, and run a job
        run: |
          sudo apt-get install --yes ./dist/*.deb
          yard dev --detach
          yard run -- uname -m
          yard dev stop
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.architecture }}
          path: |
            dist/*
            !dist/SHA256SUMS
          if-no-files-found: error

  # Upgrades clusters of earlier releases to the built program, and rolls them back.
  upgrade:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The same container as in ci.yml.
    container:
      image: rust:bookworm
      options: --privileged --init --cgroupns host --shm-size 2g --volume /tmp --volume /var/lib
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The earlier releases are built from their commits.
          fetch-depth: 0
      - run: git config --global --add safe.directory '*'
      - uses: ./.github/actions/rust
        with:
          cache: upgrade
      - uses: actions/download-artifact@v5
        with:
          name: x86_64
          path: dist
      - run: tar --extract --file dist/*.tar.gz --directory dist --strip-components 1
      - run: scripts/test-deploy dist/yard --upgrade

  publish:
    if: github.ref_type == 'tag'
    needs: [build, upgrade]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          merge-multiple: true
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum -- *.tar.gz *.whl *.deb *.rpm >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag \
            --title "Trainyard ${GITHUB_REF_NAME#v}" --notes "See CHANGELOG.md." ./*
