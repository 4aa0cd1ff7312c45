#!/bin/sh
# Copies the repository's files that the other services need to the volume `files`. This runs as
# root, because a clone may be readable only by its owner.
set -eu
umask 027
cd /repository

# Up to 0.3.0, the project had the name of its directory.
if [ "$PROJECT" = hsm-proxy ] && [ -e /former-sockets/engine-0.lock ] &&
    [ ! -e /var/lib/hsm-engine/store.db ]; then
    echo "This machine has an installation under the former project name 'docker', so no new"
    echo "cluster is created. To keep using its keys, run in the directory of compose.yaml:"
    echo "  docker compose down"
    printf '%s\n' "  printf '\\nCOMPOSE_PROJECT_NAME=docker\\n' >> .env"
    echo "  docker compose up --detach"
    exit 78
fi

for file in docker/engine.toml docker/proxy.toml docker/scripts/*.sh \
    deploy/chart/scripts/sites.sh deploy/chart/scripts/steps.sh; do
    cat "$file" >/files/new
    mv /files/new "/files/${file##*/}"
done
# `hsm-engine check` drops the group that owns these files.
chmod o+r /files/engine.toml
# Only the fact is recorded: a secret in this file must stay outside the volumes.
# A link to a file outside the clone dangles here, and must not count as no secret.
if [ -e unseal ] || [ -L unseal ]; then touch /files/has-unseal; else rm -f /files/has-unseal; fi
