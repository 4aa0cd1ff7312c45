#!/bin/sh
# Runs a Docker engine in a sandbox, and gives its client the Compose plugin.
set -eu
mkdir -p .docker/cli-plugins
ln -s "$TOOLS/docker-compose/bin/docker-compose" .docker/cli-plugins
echo '{}' >daemon.json
case $(dockerd --version) in 'Docker version 20.'*)
    # This version would create a key in /etc, and protect itself from the OOM killer.
    echo '{"deprecated-key-path": "/run/docker-key.json"}' >daemon.json
    set -- --oom-score-adjust 0
    ;;
esac
# Less garbage collection and fewer spinning threads save CPU time.
export GOGC=400 GOMAXPROCS=1
exec dockerd --config-file daemon.json --data-root "$PWD/data" "$@"
