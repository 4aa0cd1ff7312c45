#!/bin/sh
# Provides the unseal secret in the volume `secrets`: a link to the repository's file `unseal` if
# there is one, or else a new secret. It never replaces a secret.
set -eu
umask 077
cd /var/lib/hsm-engine

if [ -e unseal ]; then
    :
elif [ -e /repository/unseal ]; then
    # The images of `cargo xtask images` have ln only within BusyBox.
    $(command -v busybox) ln -sf /repository/unseal unseal
elif [ -e /state/store.db ]; then
    echo "The volume 'state' has a store, but its unseal secret is missing. Put the secret into the"
    echo "file 'unseal' in the repository's root, with mode 0600 and owner 991."
    exit 66
else
    head -c 32 /dev/urandom | base64 >unseal.new
    sync unseal.new
    mv unseal.new unseal
    sync .
fi
if [ ! -r unseal ]; then
    echo "The engines can't read the file 'unseal' in the repository's root. Make 991 its owner."
    exit 77
fi
