name: Rust
description: Installs the Rust version of Cargo.toml, and restores the builds of third-party crates.

inputs:
  cache:
    description: Names the cache. Jobs that build with the same settings share one.
    required: true

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        version="$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)"
        rustup toolchain install --profile minimal --component clippy,rustfmt "$version"
        rustup default "$version"
    # A checkout gives every source file a new time, so cargo rebuilds the workspace's own crates.
    - uses: actions/cache@v4
      with:
        key: ${{ inputs.cache }}-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}
        restore-keys: ${{ inputs.cache }}-
        path: |
          /usr/local/cargo/bin/cargo-nextest
          /usr/local/cargo/registry
          target/*/.fingerprint/*
          target/*/build/*
          target/*/deps/*.d
          target/*/deps/lib*
          !target/*/*/yard*
          !target/*/*/libyard*
