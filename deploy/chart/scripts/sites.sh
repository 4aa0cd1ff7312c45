#!/bin/sh
# Keys of sites, and their certificates from a CA whose key is in the engines. Certificates are
# stored there as objects of the user web, so they reach every proxy without a shared disk.
#
#   sites.sh issue KEY OBJECT HOST...   makes what is missing; run it in one place at a time
#   sites.sh fetch OBJECT FILE          waits for a certificate; the CA's own is site-ca
set -eu
# shellcheck source-path=SCRIPTDIR
. "$(dirname "$0")/steps.sh"

make_authority() {
    lacks web object given_label site-ca || return 0
    if lacks ca key label site-ca; then
        hsm_as ca key generate-asymmetric-pair ec --curve p384 --label site-ca
    fi
    hsm_as ca cert ca-init --key site-ca --cn "hsm-proxy sites" --days 7300 >"$scratch/ca"
    hsm_as web object create --label site-ca --file "$scratch/ca"
}

issue() {
    key=$1 object=$2
    shift 2
    lacks web object given_label "$object" || return 0
    make_authority
    if lacks web key label "$key"; then
        hsm_as web key generate-asymmetric-pair ec --curve p256 --label "$key" --usage tls-server
    fi
    for host; do
        shift
        set -- "$@" --dns "$host"
    done
    hsm_as web cert csr --key "$key" "$@" >"$scratch/csr"
    hsm_as web object show site-ca >"$scratch/ca"
    # Apple's systems refuse more than 825 days, also from a private CA.
    hsm_as ca cert issue --csr "$scratch/csr" --days 820 \
        --issuer "$scratch/ca" --issuer-key site-ca >"$scratch/crt"
    hsm_as web object create --label "$object" --file "$scratch/crt"
}

fetch() {
    hsm_as web object show "$1" --out "$2" --force
}

case ${1-} in
issue | fetch) repeat "$@" ;;
*) echo "usage: sites.sh issue KEY OBJECT HOST... | fetch OBJECT FILE" >&2 && exit 64 ;;
esac
