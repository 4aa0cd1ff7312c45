name: Failover
on: [push, pull_request]
permissions:
  contents: read

jobs:
  failover:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      # Set both as variables of your repository.
      SOURCE: ${{ vars.HSM_PROXY_GIT_URL }}
      COMMIT: ${{ vars.HSM_PROXY_COMMIT }}
    steps:
      - uses: actions/checkout@v5
      - id: programs
        uses: actions/cache@v4
        with:
          path: ~/hsm-programs
          key: hsm-proxy-${{ runner.arch }}-${{ env.COMMIT }}
      - name: Build hsm-proxy
        if: steps.programs.outputs.cache-hit != 'true'
        run: |
          git clone "${SOURCE:?set HSM_PROXY_GIT_URL}" "$RUNNER_TEMP/hsm-proxy"
          cd "$RUNNER_TEMP/hsm-proxy"
          git checkout "${COMMIT:?set HSM_PROXY_COMMIT}"
          rustup toolchain install stable --profile minimal
          cargo +stable build --locked --bin hsm-proxy --bin hsm-engine
          install -D -t ~/hsm-programs target/debug/hsm-proxy target/debug/hsm-engine
      - name: Kill an engine in front of the application
        run: |
          # Replace this line with the command that starts your application.
          python3 -m http.server --bind 127.0.0.1 3000 &
          PATH="$HOME/hsm-programs:$PATH" sh ci/failover.sh http://127.0.0.1:3000
