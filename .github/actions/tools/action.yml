name: Tools
description: Adds the tools that the Rust image lacks. xtask installs its own packages.
runs:
  using: composite
  steps:
    # The checkout belongs to the runner's user, and the container runs as root.
    - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      shell: bash
    - run: rustup component add clippy rustfmt
      shell: bash
    - uses: taiki-e/install-action@v2
      with:
        tool: cargo-nextest,cargo-deny@0.19.0
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
        generate-run-shell: false
    - uses: actions/setup-node@v7
      with:
        node-version: 26
