name: Toolchains
description: Install the versions of Rust and Node.js that Optimus is built with
runs:
  using: composite
  steps:
    - uses: actions/setup-node@v6
      with:
        node-version: 26
    - name: Install Rust
      shell: bash
      run: |
        version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
        rustup toolchain install "$version" --profile minimal --component clippy,rustfmt --no-self-update
        rustup default "$version"
