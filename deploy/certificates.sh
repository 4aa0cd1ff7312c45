#!/bin/sh
# Creates the mutual TLS certificates, valid for ten years: FOLDER/tls for the engines and their
# clients, FOLDER/etcd for etcd and hsm-store-link. Each set has its own CA, so that etcd rejects a
# proxy's certificate. FOLDER/gateway is for hsm-gateway, from the first CA. Requires OpenSSL 3.
set -eu
if [ $# -ne 2 ]; then
    echo "usage: certificates.sh NEW-FOLDER NAMES-OF-ETCD, as in IP:10.0.0.1,DNS:etcd-2" >&2
    exit 64
fi
umask 077
mkdir "$1" "$1/tls" "$1/etcd" "$1/gateway"

certificate() {
    file=$1 name=$2
    shift 2
    said=$(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-384 -sha384 -nodes \
        -subj "/CN=$name" -keyout "$file.key" -out "$file.crt" "$@" 2>&1) ||
        { echo "$said" >&2 && exit 1; }
}

# The name is unique, because a CA can't replace another one of the same name.
authority() {
    certificate ca "$1 $(openssl rand -hex 4)" -days 7300 \
        -addext keyUsage=critical,keyCertSign,cRLSign
}

issue() {
    certificate "$@" -CA ca.crt -CAkey ca.key -days 3650 -addext basicConstraints=critical,CA:FALSE
}

cd "$1/tls"
authority hsm-engines
issue client hsm-client -addext extendedKeyUsage=clientAuth
issue ../gateway/gateway hsm-gateway -addext subjectAltName=DNS:gateway.hsm.internal \
    -addext extendedKeyUsage=serverAuth

cd ../etcd
authority hsm-store
issue member etcd -addext "subjectAltName=$2" -addext extendedKeyUsage=serverAuth,clientAuth
issue link hsm -addext extendedKeyUsage=clientAuth
rm ca.key
