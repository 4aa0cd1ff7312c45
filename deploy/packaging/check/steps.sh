# Shared functions of the checks. A check exits at the first failing command, and prints it.
set -Eeuo pipefail
trap 'echo "FAILED at ${BASH_SOURCE[0]}:$LINENO: $BASH_COMMAND" >&2' ERR

# `! command` would not trigger `set -e`.
not() { if "$@"; then echo "this should have failed: $*" >&2; return 1; fi; }

await() {
    local end=$((SECONDS + 120))
    until "$@"; do
        ((SECONDS < end)) || { echo "waited in vain for: $*" >&2; return 1; }
        sleep 0.05
    done
}

start_clock() { began=$(date +%s%3N); }
elapsed() { echo "$(($(date +%s%3N) - began)) ms"; }

site_serves() {
    local page
    page=$(curl --silent --show-error --cacert /etc/hsm-proxy/ca.pem \
        --resolve www.example.org:443:127.0.0.1 https://www.example.org/)
    [ "$page" = 'the site behind' ]
}

start_upstream() {
    echo 'the site behind' >/srv/index.html
    busybox httpd -p 127.0.0.1:3000 -h /srv
}

set_up_site() {
    start_upstream
    hsm setup --answers /check/answers.toml "$@" &>/root/setup || { cat /root/setup; false; }
    site_serves
}
