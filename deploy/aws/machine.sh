#!/bin/sh
# Sets up or updates one machine of three-zones.yaml. hsm-update runs it as root in the unpacked
# bundle, with the variables from the Settings resource. It is idempotent.
set -eu
# Keep the scratch directory in memory, because it holds secrets.
export TMPDIR=/dev/shm
. deploy/chart/scripts/steps.sh

number=$(cat /etc/hsm-machine)
# The addresses are parameters only in an existing VPC.
if [ -n "${ADDRESS1:-}" ]; then
    one=$ADDRESS1 two=${ADDRESS2:?} three=${ADDRESS3:?}
    engine_clients="$one $two $three"
else
    one=$NETWORK.1.10 two=$NETWORK.2.10 three=$NETWORK.3.10
    engine_clients=$NETWORK.0.0/16
fi
own=$(echo "$one $two $three" | cut -d' ' -f"$number")
others=$(printf '%s\n' "$one" "$two" "$three" | grep -Fvx "$own" | paste -sd,)
# Machine 1 keeps new certificates here until the engines have the CA's key.
made=/root/hsm-certificates
units=/etc/systemd/system
engine_verb=start
export SECRETS="$scratch/users" TLS_NAME=engines.hsm.internal

install_packages() {
    # Debian's own service would start an etcd without TLS.
    systemctl --quiet mask etcd
    architecture=$(dpkg --print-architecture)
    export DEBIAN_FRONTEND=noninteractive
    # At the first boot, Debian's own updates may hold apt's locks.
    repeat apt-get -qq update
    apt-get -qq -o DPkg::Lock::Timeout=600 -o DPkg::Options::=--force-confold install \
        --no-install-recommends --allow-downgrades etcd-server etcd-client \
        ./target/dist/hsm-engine_*_"$architecture".deb \
        ./target/dist/hsm-proxy_*_"$architecture".deb \
        ./target/dist/hsm-tools_*_"$architecture".deb
}

install_units() {
    # The instance role can read the unseal secret, so services must not get its credentials.
    for service in hsm-proxy hsm-store-link hsm-etcd; do
        printf '[Service]\nIPAddressDeny=link-local\n' | write $units/$service.service.d/aws.conf
    done
    write $units/hsm-engine.service.d/aws.conf <<END
[Service]
PrivateNetwork=no
RestrictAddressFamilies=AF_INET AF_INET6
IPAddressAllow=$engine_clients
END
    systemctl daemon-reload
}

# Replaces a file atomically, since the proxy reloads changed files automatically.
write() {
    mkdir -p "$(dirname "$1")"
    cat >"$1.new"
    mv "$1.new" "$1"
}

# secret ARN FILE
secret() (
    umask 077
    aws secretsmanager get-secret-value --secret-id "$1" --query SecretString --output text >"$2"
)

fetch_certificates() {
    umask 077
    if ! answer=$(secret "$CERTIFICATES_ARN" "$scratch/packed" 2>&1); then
        contains "$answer" ResourceNotFoundException || wait_for "Secrets Manager: $answer"
        [ "$number" = 1 ] || wait_for "the certificates that machine 1 makes"
        if [ ! -d $made ]; then
            rm -rf $made.new
            sh deploy/certificates.sh $made.new "IP:$one,IP:$two,IP:$three"
            mv $made.new $made
        fi
        tar -C $made --exclude ca.key -cz tls etcd | base64 >"$scratch/packed"
        # The fixed token makes Secrets Manager refuse to replace existing certificates.
        aws secretsmanager put-secret-value --secret-id "$CERTIFICATES_ARN" \
            --client-request-token the-first-certificates-of-this-stack \
            --secret-string "file://$scratch/packed" >/dev/null
    fi
    base64 -d "$scratch/packed" | tar -C "$scratch" -xz
}

install_secrets() {
    mkdir -m 700 "$SECRETS"
    secret "$UNSEAL_ARN" "$scratch/unseal"
    secret "$WEB_ARN" "$SECRETS/web"
    if [ "$number" = 1 ]; then secret "$CA_ARN" "$SECRETS/ca"; fi
    if [ -d $made ]; then
        secret "$ADMIN_ARN" "$SECRETS/admin"
        cp $made/tls/ca.* "$SECRETS"
    fi
    # systemd reads the secret only at startup. Back up the old one, which may be the only copy.
    cmp -s "$scratch/unseal" /etc/hsm-engine/unseal || engine_verb=restart
    install -CDm 600 --backup=numbered "$scratch/unseal" /etc/hsm-engine/unseal
    install -CDm 600 -o hsm-proxy "$SECRETS/web" /etc/hsm-proxy/password
    install -CDm 600 -o hsm-proxy -t /etc/hsm-proxy "$scratch"/tls/*
}

# Limits each of the two audit logs to a fifth of the 40 GiB disk, unless more-engine.toml has its
# own [audit-retention].
limit_audit_log() {
    grep -q '^[^#]*audit-retention' "$1" || printf '\n[audit-retention]\nmib = 8192\n' >>"$1"
}

start_engines() {
    cat - deploy/aws/more-engine.toml >/etc/hsm-engine/next.toml <<END
# Written by hsm-update. Make changes in deploy/aws/more-engine.toml of the bundle.
zone = "$(echo "$ZONES" | cut -d' ' -f"$number")"
socket-access = "group"
allow-uids = [$(id -u hsm-proxy)]
listen-tcp = ["0.0.0.0:2223", "0.0.0.0:2224"]

[cluster]
advertise = ["tcp://$own:2223", "tcp://$own:2224"]
link-uid = $(id -u hsm-store-link)
END
    limit_audit_log /etc/hsm-engine/next.toml
    hsm-engine check --config /etc/hsm-engine/next.toml
    # Restart, because a reload can't apply every change. Meanwhile, the proxy uses the engines of
    # other machines.
    cmp -s /etc/hsm-engine/next.toml /etc/hsm-engine/engine.toml || engine_verb=restart
    mv /etc/hsm-engine/next.toml /etc/hsm-engine/engine.toml
    systemctl "$engine_verb" hsm-engine
    systemctl --quiet enable hsm-engine
}

# etcd reads its CAs only at startup. It stops before its files change, so that an interrupted run
# can't leave it running with the old ones.
stop_outdated_member() {
    for file in ca.crt member.crt; do
        if [ -e /etc/hsm-etcd/$file ] && ! cmp -s "$scratch/etcd/$file" /etc/hsm-etcd/$file; then
            systemctl stop hsm-etcd
        fi
    done
}

# A machine of release 0.7.0 keeps its own unit and file names for etcd, until it is replaced.
start_old_member() {
    install -Cm 600 -o etcd -t /etc/hsm-etcd "$scratch"/etcd/ca.crt "$scratch"/etcd/member.*
    install -Cm 600 -o hsm-store-link -t /etc/hsm-store-link \
        "$scratch"/etcd/ca.crt "$scratch"/etcd/link.*
    systemctl start hsm-etcd hsm-store-link
}

# Runs this machine's etcd member and link. Without --first-member, the engines join the cluster.
set_up_member() {
    hsm setup --member "$own" --member-peers "$others" --member-certificates "$scratch/etcd" "$@"
}

create_cluster() {
    # Use a copy, so that root never reads a directory that another user can modify.
    cp -a "$SECRETS" "$scratch/founder"
    chown -R hsm-engine "$scratch/founder"
    chmod 711 "$scratch"
    runuser -u hsm-engine -- env CONFIG=/etc/hsm-engine/engine.toml STATE=/var/lib/hsm-engine \
        SECRETS="$scratch/founder" FIRST=true SHARED=true BEGIN=secret \
        sh deploy/chart/scripts/cluster.sh
    rm -rf $made
}

# The proxy's check could succeed with the engines of other machines alone.
engines_are_active() {
    contains "$(hsm --output json cluster info 2>/dev/null)" '"state":"active"' ||
        wait_for "the engines to open the store"
}

start_proxy() {
    agreed=false
    # Use a separate file per certificate, so that a bad one never replaces the one in use.
    case $CERTIFICATE in
    acme) cert=acme agreed=true ;;
    chain)
        cert=/etc/hsm-proxy/chain-$BUNDLE.pem
        write "$cert" <deploy/aws/chain.pem
        ;;
    *)
        object=$CERTIFICATE-$(echo "$HOST" | sha256sum | cut -c-8)
        cert=/etc/hsm-proxy/$object.pem
        if [ "$number" = 1 ]; then
            sh deploy/chart/scripts/sites.sh issue www "$object" "$HOST"
            sh deploy/chart/scripts/sites.sh fetch site-ca /etc/hsm-proxy/site-ca.pem
        fi
        sh deploy/chart/scripts/sites.sh fetch "$object" "$cert"
        ;;
    esac
    cat - deploy/aws/more-proxy.toml >/etc/hsm-proxy/next.toml <<END
# Written by hsm-update. Make changes in deploy/aws/more-proxy.toml of the bundle.
[proxy]
listen = ["0.0.0.0:443"]
redirect-listen = ["0.0.0.0:80"]
admin-listen = "0.0.0.0:9443"

[hsm]
user = "web"
password-file = "/etc/hsm-proxy/password"
tls-name = "$TLS_NAME"
tls-ca = "/etc/hsm-proxy/ca.crt"
tls-certificate = "/etc/hsm-proxy/client.crt"
tls-key = "/etc/hsm-proxy/client.key"

[acme]
directory = "$ACME_DIRECTORY"
terms-agreed = $agreed
challenge = "http-01"

[[site]]
host = "$HOST"
cert = "$cert"
to = "$UPSTREAM"
END
    # The proxy retries a failed order, and the new configuration may be its fix.
    report=$(hsm-proxy check --allow-failed-orders --as hsm-proxy \
        --config /etc/hsm-proxy/next.toml) || { echo "$report" >&2; return 1; }
    echo "$report"
    mv /etc/hsm-proxy/next.toml /etc/hsm-proxy/hsm-proxy.toml
    systemctl --quiet enable hsm-proxy
    # A reload fails if a changed setting needs a restart.
    systemctl reload-or-restart hsm-proxy || systemctl restart hsm-proxy
}

install_packages
install_units
repeat fetch_certificates
install_secrets
start_engines
stop_outdated_member
if [ -e $units/hsm-etcd.service ]; then
    start_old_member
elif [ -d $made ]; then
    # Only the machine that made the certificates creates the cluster. Its replacement joins.
    repeat set_up_member --first-member
    create_cluster
else
    repeat set_up_member
fi
repeat engines_are_active
start_proxy
echo "machine $number is up to date"
