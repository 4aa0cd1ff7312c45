#!/bin/sh
# Provides the unseal secret in the volume `secrets`: a link to the repository's file `unseal` if
# there is one, or else a new secret. It never replaces a secret.
set -eu
umask 077
cd /var/lib/hsm-engine

if [ -e unseal ]; then
    # Otherwise the operator would keep a copy of the wrong secret.
    if [ -r /repository/unseal ] && [ "$(cat unseal)" != "$(cat /repository/unseal)" ]; then
        echo "The engines use the unseal secret in the volume 'secrets', and the file 'unseal' in"
        echo "the repository's root has a different one. Move that file elsewhere."
        exit 65
    fi
elif [ -e /files/has-unseal ]; then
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
    echo "The engines can't read the file 'unseal' in the repository's root. Make 991 its owner,"
    echo "and let other users enter that directory (chmod o+x). It must not be a symbolic link."
    exit 77
fi
