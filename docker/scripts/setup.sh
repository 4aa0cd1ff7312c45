#!/bin/sh
# Creates the cluster, its users and the site's certificate, and writes the proxy's configuration
# to the volume `site` if it is valid. It resumes after an interruption, and repeats no step that
# has succeeded.
set -eu
export SECRETS=/run/secrets
# shellcheck source=deploy/chart/scripts/steps.sh
. /files/steps.sh
cd /etc/hsm/site

# The script logs in as the admin only while this file exists, since operators change the password.
unfinished=$SECRETS/founding
# The images of `cargo xtask images` have chown only within BusyBox.
busybox=$(command -v busybox || :)

refuse() {
    echo "$*"
    exit 64
}

an_engine_is() {
    info=$(hsm --output json cluster info 2>/dev/null) || wait_for "the engines to start"
    contains "$info" "\"state\":\"$1\""
}

create_cluster() {
    if an_engine_is uninitialized; then
        if echo "$info" | grep -o '"state":"[a-z]*"' | grep -qv uninitialized; then
            wait_for "all engines to open the store"
        fi
        if [ ! -e $unfinished ] && { [ -e proxy.toml ] || [ -L proxy.toml ]; }; then
            echo "The engines have no keys, but the volume 'site' belongs to an existing cluster."
            echo "Restore a backup (docs/docker.md). No new cluster was created."
            exit 66
        fi
        umask 077
        for name in admin ca web; do
            [ -s $SECRETS/$name ] || head -c 18 /dev/urandom | base64 >$SECRETS/$name
            $busybox chown 991 $SECRETS/$name
        done
        # Certificates of an earlier cluster, whose volume was deleted.
        rm -f ./*.pem
        touch $unfinished
        sync $SECRETS/* $SECRETS .
        hsm cluster init
    fi
    [ -e $unfinished ] || return 0
    if an_engine_is initialized; then
        hsm cluster activate --admin admin --new-password-file $SECRETS/admin
    fi
    create_user ca
    create_user web --peer-uid 990
    rm $unfinished
}

# create_user NAME OPTION...
create_user() {
    if lacks admin user name "$1"; then
        hsm_as admin user create "$@" --role crypto-user --new-password-file "$SECRETS/$1"
    fi
}

# Prints proxy.toml with the variables in place of the example site's values.
configuration() {
    sed -e 's|^# restart-wait =|restart-wait =|' \
        -e "s|^host = \"www.example.org\"|host = \"$HSM_SITE\"|" \
        -e "s|^cert = \"/etc/hsm/certs/www.example.org.pem\"|cert = \"$certificate\"|" \
        -e "s|^to = \"http://backend:80\"|to = \"$HSM_UPSTREAM\"|" /files/proxy.toml
    if [ "$HSM_ACME" = true ] && ! grep -q '^\[acme\]' /files/proxy.toml; then
        printf '\n[acme]\nterms-agreed = true\n'
    fi
}

# passes FILE OPTION... Sets $report.
passes() {
    report=$(hsm-proxy check --as hsm-proxy --config "$@" 2>&1)
}

# errors FILE. Prints the kind and the subject of each error.
errors() {
    hsm-proxy check --as hsm-proxy --config "$1" --allow-failed-orders --json 2>/dev/null |
        grep -o '"error":true,"kind":"[^"]*","subject":"[^"]*"'
}

# is_valid FILE
is_valid() {
    passes "$1" --for-reload || return
    # Only the full check finds a wrong user or key. It must not block edits for a problem that
    # exists already, or for a failed order, which the proxy retries.
    [ -e proxy.toml ] && [ "$(cat "$1")" != "$(cat proxy.toml)" ] || return 0
    ! passes "$1" --allow-failed-orders || return 0
    known=$(errors "$PWD/proxy.toml") && found=$(errors "$1") &&
        ! echo "$found" | grep -qvxF "$known"
}

# install_configuration COMMAND... The running proxy reloads the file by itself.
install_configuration() {
    "$@" >proxy.toml.new
    if ! is_valid "$PWD/proxy.toml.new"; then
        echo "$report" | sed "s|$PWD/proxy.toml.new|proxy.toml|g"
        echo "This check has no network, so ignore any warning about an unreachable server."
        refuse "The proxy's configuration is unchanged. Fix proxy.toml or .env, and run this again."
    fi
    sync proxy.toml.new
    mv proxy.toml.new proxy.toml
    sync .
}

case $HSM_SITE in *[!A-Za-z0-9.-]*) refuse "HSM_SITE must be one DNS name" ;; esac
case $HSM_UPSTREAM in *[\"\\\|\&]*) refuse 'HSM_UPSTREAM must not contain " \ | or &' ;; esac
case $HSM_ACME in true | false) ;; *) refuse "HSM_ACME must be true or false" ;; esac
case $HSM_SERIAL in *[!0-9]*) refuse "HSM_SERIAL must be a number" ;; esac

sh /files/engine.sh check
repeat create_cluster
if [ ! -e $SECRETS/web ]; then
    install_configuration cat /files/proxy.toml
    echo "This cluster was created by hand, so the proxy uses proxy.toml without the variables."
    exit
fi

certificate=acme
if [ "$HSM_ACME" = false ]; then
    label=$HSM_SITE-$HSM_SERIAL
    certificate=$PWD/$label.pem
    if [ ! -e "$certificate" ]; then
        sh /files/sites.sh issue www "$label" "$HSM_SITE"
        sh /files/sites.sh fetch site-ca ca.pem
        sh /files/sites.sh fetch "$label" "$certificate"
    fi
fi
install_configuration configuration

echo
echo "Address:           https://$HSM_SITE/"
if [ "$HSM_ACME" = false ]; then
    echo "CA certificate:    docker compose cp proxy:$PWD/ca.pem ."
fi
echo "Admin's password:  docker compose exec engine cat $SECRETS/admin"
echo "Unseal secret:     docker compose exec engine cat $SECRETS/unseal"
echo "Keep a copy of the unseal secret elsewhere: without it, all keys are lost."
