#!/bin/sh
# Runs ./commands as nobody, in a directory that looks like a clone after its builds. Needs its own
# namespaces. The arguments are docs/ci and the programs.
set -eu
if [ $# -gt 0 ]; then
    ip link set lo up
    mount -t tmpfs none /media
    [ ! -d /etc/hsm-proxy ] || mount -t tmpfs none /etc/hsm-proxy
    mkdir -p /media/clone/docs /media/clone/target/quick
    cp -r "$1" /media/clone/docs
    shift
    cp "$@" /media/clone/target/quick
    cp "$0" commands sites.toml /media/clone
    cd /media/clone
    ln -s quick target/release
    chown -R nobody .
    exec setpriv --reuid nobody --regid nogroup --clear-groups \
        env -i PATH=/usr/bin:/bin sh quick_start.sh
fi

await() {
    for _ in $(seq 300); do
        "$@" >/dev/null 2>&1 && return
        sleep 0.2
    done
    "$@"
}

# Runs one command of the page. The reader gives each server its own terminal.
follow() {
    echo "\$ $*"
    case "$*" in
    'cargo xtask dev --build-only' | 'cargo xtask dev --build-only --release') ;;
    'hsm-proxy dev'*)
        [ -z "${dev-}" ] || { kill "$dev" && wait "$dev"; }
        "$@" &
        dev=$!
        await hsm-proxy ready
        ;;
    'python3 docs/ci/api.py')
        "$@" 2>/dev/null &
        await curl http://127.0.0.1:3000/
        # The page's commands must work for an application that has no page at /.
        [ "$(curl -so /dev/null -w '%{http_code}' http://127.0.0.1:3000/)" = 404 ]
        ;;
    'hsm audit tail'*)
        # The record may reach the file after the response.
        await sh -c "$* | grep done"
        "$@"
        ;;
    *) "$@" ;;
    esac
}

umask 002
# shellcheck source=/dev/null
. ./commands
