name: Pull request
on: pull_request
permissions:
  contents: read
concurrency:
  group: pull-request-${{ github.event.number }}
  cancel-in-progress: true

jobs:
  first-tier:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      # An init process reaps the engines whose supervisor a test has killed. One test reads
      # `/proc/PID/exe` of an engine.
      options: --init --cap-add SYS_PTRACE --shm-size 2g
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/tools
      - uses: Swatinem/rust-cache@v2
      - run: cargo xtask test

  # The first tier omits the Gateway controller, the importer, PKCS#11, KMS and the links.
  workspace:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    container:
      image: rust:1.100-bookworm
      options: --init --cap-add SYS_PTRACE --shm-size 2g
    timeout-minutes: 75
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/tools
      - uses: Swatinem/rust-cache@v2
      - run: cargo test --workspace --locked --no-fail-fast

  lints:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/tools
      - uses: Swatinem/rust-cache@v2
      - run: .ci/run lints
