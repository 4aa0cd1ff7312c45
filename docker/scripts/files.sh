#!/bin/sh
# Copies the repository's files that the other services need to the volume `files`. This runs as
# root, because a clone may be readable only by its owner.
set -eu
umask 027
cd /repository

for file in docker/engine.toml docker/proxy.toml docker/scripts/secret.sh docker/scripts/setup.sh \
    deploy/chart/scripts/sites.sh deploy/chart/scripts/steps.sh; do
    cat $file >/files/new
    mv /files/new "/files/${file##*/}"
done
# Only the fact is recorded: a secret in this file must stay outside the volumes.
# A link to a file outside the clone dangles here, and must not count as no secret.
if [ -e unseal ] || [ -L unseal ]; then touch /files/has-unseal; else rm -f /files/has-unseal; fi
