name: Weekly
on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:
permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/tools
      - run: cargo deny check advisories

  pinned:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
      - name: Fail if a pinned crate has a release that nobody has reviewed
        run: |
          # Cargo.toml says why this crate is held back. Compare with its newest reviewed release.
          sed -i '/^rustls-pki-types = /s/"1.15"/"=1.16.0"/' Cargo.toml
          cargo update --dry-run --verbose --color never 2>updates || { cat updates; exit 1; }
          pinned=$(sed -nE 's/^([a-z0-9_-]+) = .*"=[0-9].*/\1/p' Cargo.toml | paste -sd'|')
          ! grep -E " ($pinned) v.*available: " updates

  etcd:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v7
      - name: Fail if the chart's etcd has a newer patch release
        run: |
          used=$(sed -n 's|.*image: .*/etcd:||p' deploy/chart/values.yaml)
          git ls-remote --refs https://github.com/etcd-io/etcd "refs/tags/${used%.*}.*" >tags
          newest=$(grep -oE 'v[0-9.]+$' tags | sort -V | tail -n 1)
          echo "deploy/chart/values.yaml has $used, and the newest is $newest"
          test "$used" = "$newest"

  fips:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: apt-get update && apt-get install --yes cmake golang-go
      - run: .ci/fips

  fuzz:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v7
      - run: .ci/fuzz 300
      - uses: actions/upload-artifact@v7
        if: failure()
        with:
          name: findings
          path: fuzz/artifacts

  soak:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      # An init process reaps orphaned engines. Reading their entries in /proc needs SYS_PTRACE.
      options: --init --cap-add SYS_PTRACE --shm-size 2g
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/tools
      - run: cargo xtask soak --for 1h

  peers:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      # The test creates namespaces and TUN devices.
      options: --init --privileged --shm-size 2g
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/tools
      - name: Install Python 3.12, without which the test would be skipped
        run: |
          micromamba create -qy -p /opt/python --override-channels -c conda-forge python=3.12
          ln -s /opt/python/bin/python3.12 /usr/local/bin
      - run: cargo build --release --locked --bin hsm --bin hsm-engine --bin hsm-proxy
      - run: |
          export HSM_TEST_BIN_DIR="$PWD/target/release"
          cargo xtask test --manual --no-capture no_cell_fails

  load-generators:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      # The test creates cgroups with CPU quotas, which it can do only below the real root cgroup.
      options: --init --privileged --cgroupns host
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/tools
      - run: cargo build --release --locked --bin hsm --bin hsm-engine --bin hsm-proxy
      - run: |
          export HSM_TEST_BIN_DIR="$PWD/target/release"
          cargo xtask test --manual --no-capture no_cell_has_more_failures
          cargo xtask test --manual --no-capture a_thousand_waiting_uploads

  one-machine:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      # The tests create namespaces and loop devices.
      options: --init --privileged --shm-size 2g
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/tools
      - run: "cargo xtask test --manual --no-capture one_machine::"

  calibration:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/tools
      - run: .ci/calibrate

  mutants:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        shard: [0, 1, 2, 3]
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/tools
      - run: cargo install cargo-mutants --locked --version 27.1.0
      - run: cargo mutants --in-place -p keycore-engine --shard ${{ matrix.shard }}/4
