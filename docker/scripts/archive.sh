#!/bin/sh
# Prints a tar archive with the engines' backups, the users' passwords and the certificates. It
# leaves out the store and its unseal secret.
set -eu
cd /

set -- var/lib/hsm-engine/backups/*.age
if [ ! -e "$1" ]; then
    echo "/var/lib/hsm-engine/backups has no backup. Configure backups: see docs/docker.md." >&2
    exit 66
fi
set -- var/lib/hsm-engine/backups etc/hsm/site var/lib/hsm-proxy
for name in admin ca web; do
    # A cluster that was created by hand has no such files.
    if [ -e run/secrets/$name ]; then set -- "$@" run/secrets/$name; fi
done
exec tar -c "$@"
