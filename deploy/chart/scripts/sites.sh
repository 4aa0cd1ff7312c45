#!/bin/sh
# Creates site keys, and issues their certificates from a CA whose key is in the engines. A site's
# key and certificate belong to the proxy's user, $SITE_USER (default: web), so they reach every
# proxy without a shared disk. The CA's key and certificate, both labeled site-ca, belong to the
# user ca.
#
# A compromised proxy can create keys and objects under any label, so everything that the proxy's
# user owns is verified before use.
#
#   sites.sh issue KEY OBJECT HOST...   creates what is missing; don't run it concurrently
#   sites.sh fetch OBJECT FILE          waits for a certificate; site-ca needs the password of ca
set -eu
# shellcheck source-path=SCRIPTDIR
. "$(dirname "$0")/steps.sh"

owner=${SITE_USER:-web}

# succeeds COMMAND... Fails if hsm refuses (1) or finds invalid data (65). Any other error, such as
# an engine that does not answer, ends the attempt.
succeeds() {
    reason=$("$@" 2>&1) && return
    code=$?
    case $code in 1 | 65) return 1 ;; esac
    echo "$reason"
    exit $code
}

# find_objects USER LABEL. Sets $ids, since several objects may share a label.
find_objects() {
    hsm_as "$1" --output json object list >"$scratch/list" || {
        code=$?
        cat "$scratch/list"
        exit $code
    }
    ids=$(sed 's/{/\n/g' "$scratch/list" | grep -F "\"given_label\":\"$2\"" |
        sed 's/.*"id":"\([0-9a-f]*\)".*/\1/')
}

# is_valid USER OBJECT FILE CHECKER OPTION... Writes USER's object to FILE, and has the user CHECKER
# run `hsm cert check` on it.
is_valid() {
    from=$1 name=$2 file=$3 checker=$4
    shift 4
    succeeds hsm_as "$from" object show "$name" --out "$file" --force &&
        succeeds hsm_as "$checker" cert check --file "$file" "$@"
}

# reject USER OBJECT
reject() {
    echo "$reason"
    echo "The object $2 of the user $1 failed its check. If you did not create it, treat this as a"
    echo "break-in (docs/threat-model.md). Then delete the object and run this again:"
    echo "  hsm --user $1 object delete $2"
    exit 65
}

# ensure_key USER LABEL OPTION... `hsm key list` would also show keys that others have shared.
ensure_key() {
    whose=$1 label=$2
    shift 2
    succeeds hsm_as "$whose" key info "$label" ||
        hsm_as "$whose" key generate-asymmetric-pair ec --label "$label" "$@"
}

# Earlier versions stored the CA's certificate under the user web. It is moved only if the CA's key
# has signed it, and deleted last, so that an interrupted run can be repeated.
migrate_authority() {
    find_objects web site-ca
    for id in $ids; do
        if is_valid web "$id" "$scratch/old" ca --key site-ca --issuer "$scratch/old"; then
            if lacks ca object given_label site-ca; then
                hsm_as ca object create --label site-ca --file "$scratch/old"
            fi
            hsm_as web object delete "$id" --yes
        elif lacks ca object given_label site-ca; then
            reject web "$id"
        else
            echo "warning: ignoring the object site-ca ($id) of the user web, which is not the"
            echo "CA's certificate. If you did not create it, treat this as a break-in."
        fi
    done
}

# Writes the CA's certificate to $scratch/ca.
ensure_authority() {
    if [ -e "$SECRETS/web" ]; then migrate_authority; fi
    if lacks ca object given_label site-ca; then
        ensure_key ca site-ca --curve p384
        hsm_as ca cert ca-init --key site-ca --cn "hsm-proxy sites" --days 7300 >"$scratch/ca"
        hsm_as ca object create --label site-ca --file "$scratch/ca"
    fi
    hsm_as ca object show site-ca >"$scratch/ca"
}

issue() {
    key=$1 object=$2
    shift 2
    for host; do
        shift
        set -- "$@" --dns "$host"
    done
    ensure_authority
    if lacks ca user name "$owner"; then
        wait_for "an admin to create the user $owner: see docs/kubernetes.md"
    fi
    find_objects "$owner" "$object"
    for id in $ids; do
        is_valid "$owner" "$id" "$scratch/crt" "$owner" --confined --issuer "$scratch/ca" "$@" ||
            reject "$owner" "$id"
    done
    [ -z "$ids" ] || return 0
    ensure_key "$owner" "$key" --curve p384 --usage tls-server
    hsm_as "$owner" cert check --key "$key" --confined
    hsm_as "$owner" cert csr --key "$key" "$@" >"$scratch/csr"
    # Apple platforms reject validity periods over 825 days, even from a private CA.
    hsm_as ca cert issue --csr "$scratch/csr" --days 820 \
        --issuer "$scratch/ca" --issuer-key site-ca >"$scratch/crt"
    # The label may have been moved to another key since the first check.
    hsm_as "$owner" cert check --file "$scratch/crt" --confined >/dev/null
    hsm_as "$owner" object create --label "$object" --file "$scratch/crt"
}

fetch() {
    if [ "$1" = site-ca ]; then
        hsm_as ca object show site-ca --out "$2" --force
        return
    fi
    hsm_as "$owner" object show "$1" --out "$scratch/crt" --force >/dev/null
    succeeds hsm_as "$owner" cert check --file "$scratch/crt" --confined || reject "$owner" "$1"
    # A running proxy may read the file at any moment.
    cat "$scratch/crt" >"$2.new"
    mv "$2.new" "$2"
}

case ${1-} in
issue | fetch) repeat "$@" ;;
*) echo "usage: sites.sh issue KEY OBJECT HOST... | fetch OBJECT FILE" >&2 && exit 64 ;;
esac
