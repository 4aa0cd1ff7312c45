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
      image: rust:1.95-bookworm
      # An init process reaps the engines whose supervisor a test has killed.
      options: --init
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/tools
      - run: cargo xtask test
