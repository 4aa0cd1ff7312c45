name: Main
on:
  push:
    branches: [main]
  schedule:
    - cron: "47 4 * * 1"
  workflow_dispatch:
permissions:
  contents: read

jobs:
  ci:
    strategy:
      fail-fast: false
      matrix:
        part: [first-tier, second-tier 1/3, second-tier 2/3, second-tier 3/3]
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      # The second tier creates namespaces and mounts. Its container runtimes can't keep their
      # state on an overlay file system.
      options: --init --privileged --volume /tmp --volume /var/tmp --shm-size 2g
    # The scheduled run has all variants, and the long tests at their full size.
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/tools
      - name: Install Python 3.12, without which some tests would be skipped
        run: |
          micromamba create -qy -p /opt/python --override-channels -c conda-forge python=3.12
          ln -s /opt/python/bin/python3.12 /usr/local/bin
      # One test traces a process that is not its child.
      - run: echo 0 > /proc/sys/kernel/yama/ptrace_scope
      - if: github.event_name == 'schedule'
        run: echo HSM_TEST_FULL=1 >> "$GITHUB_ENV"
      - run: .ci/run ${{ matrix.part }}

  # The README's commands as a newcomer runs them: without root or nextest, with the latest Rust.
  ordinary-user:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    defaults:
      run:
        working-directory: hsm proxy
    env:
      RUSTUP_TOOLCHAIN: stable
      CARGO_BUILD_BUILD_DIR: ${{ github.workspace }}/build directory
    steps:
      - uses: actions/checkout@v7
        with:
          path: hsm proxy
      - run: rustup toolchain install stable --profile minimal --no-self-update
      - run: umask 002 && cargo xtask dev --build-only
      - run: umask 002 && cargo xtask test
      - run: umask 077 && cargo test --locked --no-fail-fast

  arm64:
    runs-on: ubuntu-24.04-arm
    container:
      image: rust:1.100-bookworm
      options: --init --cap-add SYS_PTRACE --shm-size 2g
    timeout-minutes: 75
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/tools
      - run: cargo test --workspace --locked --no-fail-fast

  windows:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
      - run: rustup component add clippy && rustup target add x86_64-pc-windows-gnu
      - run: cargo xtask windows --lint

  instructions:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      # vgdb needs ptrace to wake an idle program.
      options: --init --cap-add SYS_PTRACE
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: cargo xtask bench instructions
