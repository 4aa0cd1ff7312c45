#!/bin/sh
# Joins this machine's engines to the cluster, or creates the cluster if there is none. Runs as the
# engines' user. It resumes after an interruption, and changes nothing once it has succeeded.
#
#   CONFIG, STATE  engine.toml, and its state-dir
#   SECRETS        a directory with ca.crt, ca.key, and the passwords admin, ca, web, and optionally
#                  kmsuser and kmsproxy
#   TLS_NAME       the name in the cluster's certificate
#   FIRST          true on the one machine that may create the cluster
#   SHARED         true if there is a shared store
#   BEGIN          secret, custodians or restore; with the last two, operators create the cluster
set -eu
# shellcheck source-path=SCRIPTDIR
. "$(dirname "$0")/steps.sh"

# The script logs in only while this file exists, since operators change the passwords later.
unfinished=$STATE/founding

an_engine_is() {
    info=$(hsm --output json cluster info 2>/dev/null) || wait_for "the engines to start"
    contains "$info" "\"state\":\"$1\""
}

store() {
    hsm-engine store "$@" --config "$CONFIG"
}

store_is() {
    status=$(store status --json) || exit 75
    contains "$status" "\"standing\":\"$1\""
}

join_or_initialize() {
    if [ "$SHARED" = true ]; then
        if store_is shared; then return; fi
        if [ "$FIRST" != true ] || store_is joining; then
            store join
            return
        fi
    fi
    an_engine_is uninitialized || return 0
    if [ "$SHARED" = true ]; then
        # The first machine may have lost its disk, so it creates a cluster only if the shared store
        # reports that there is none.
        if answer=$(store join 2>&1); then
            echo "$answer"
            return
        fi
        status=$(store status --json) || exit 75
        contains "$status" '"no_cluster":true' || wait_for "the shared store: $answer"
    fi
    case $BEGIN in
    secret) hsm cluster init ;;
    custodians) wait_for "somebody to run: hsm cluster init --custodians M/N" ;;
    restore) wait_for "somebody to run: hsm backup restore" ;;
    esac
}

await_unsealed() {
    if an_engine_is sealed; then wait_for "the custodians to run: hsm cluster unseal"; fi
    if an_engine_is uninitialized; then wait_for "all engines to open the store"; fi
}

found() {
    if an_engine_is initialized; then
        touch "$unfinished"
        sync "$STATE"
        hsm cluster activate --admin admin --new-password-file "$SECRETS/admin"
    fi
    [ -e "$unfinished" ] || return 0
    for name in ca web kmsuser kmsproxy; do
        if [ -e "$SECRETS/$name" ] && lacks admin user name $name; then
            hsm_as admin user create $name --role crypto-user --new-password-file "$SECRETS/$name"
        fi
    done
    # Install the certificate last: it lets clients connect, and their users must exist by then.
    if lacks ca key label trust-anchor; then
        hsm_as ca key import --label trust-anchor --file - <"$SECRETS/ca.key"
    fi
    hsm_as admin cluster csr --dns "$TLS_NAME" >"$scratch/csr"
    hsm_as ca cert issue --csr "$scratch/csr" --days 3650 \
        --issuer "$SECRETS/ca.crt" --issuer-key trust-anchor >"$scratch/crt"
    hsm_as admin cluster set-certificate \
        --signed-certificate "$scratch/crt" --trust-anchor "$SECRETS/ca.crt"
    rm "$unfinished"
}

publish() {
    store_is shared || store publish
}

repeat join_or_initialize
repeat await_unsealed
if [ "$FIRST" = true ]; then
    repeat found
    if [ "$SHARED" = true ]; then repeat publish; fi
fi
echo "this machine is part of the cluster"
