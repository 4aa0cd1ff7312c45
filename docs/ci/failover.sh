#!/bin/sh
# Puts hsm-proxy in front of an application, and kills an engine while requests arrive. Fails if
# the application is dead, a request is lost, or there is no failover.
set -eu
url=${1:?usage: failover.sh http://127.0.0.1:3000/health [options of hsm-proxy dev]}
shift
application=$(printf '%s\n' "$url" | cut -d / -f 1-3)
path=${url#"$application"}

# Give the application $WAIT seconds to start.
curl --fail --silent --show-error --noproxy '*' --max-time 10 --retry "${WAIT:-60}" \
    --retry-max-time "${WAIT:-60}" --retry-delay 1 --retry-all-errors --globoff "$url" >/dev/null

state=$(mktemp -d)
hsm-proxy dev --state-dir "$state" --listen 127.0.0.1:0 --to "$application" "$@" >/dev/null &
proxy=$!
trap 'kill "$proxy" 2>/dev/null && wait "$proxy" || :; rm -rf "$state"' EXIT
trap 'exit 1' HUP INT TERM
for _ in $(seq 60); do
    hsm-proxy ready --state-dir "$state" 2>/dev/null && break
    kill -0 "$proxy"
    sleep 1
done

hsm-proxy drill --state-dir "$state" --kill 0 --request "${path:-/}" \
    --rate 20 --around 2s --for 5s --yes
