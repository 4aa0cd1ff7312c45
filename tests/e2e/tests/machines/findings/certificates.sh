#!/bin/sh
# Creates good and bad chains for *.hsm.test. All but no-key and key-* have the key www.
set -eu
new="openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"

# intermediate FILE NAME
intermediate() {
    $new -x509 -subj "/CN=$2" -days 900 -CA root.crt -CAkey root.key -keyout "$1.key" -out "$1.crt"
}

# leaf FILE [DAYS_FROM_NOW [REQUEST [USAGE [ISSUER [EXTENSION]]]]]
leaf() {
    printf 'subjectAltName=DNS:*.hsm.test\nextendedKeyUsage=%s\n' "${4:-serverAuth}" >extensions
    echo "${6:-}" >>extensions
    : >index
    openssl ca -batch -notext -config ca.conf -rand_serial -md sha256 -outdir . -subj /CN=leaf \
        -in "${3:-../www.csr}" -extfile extensions -out "$1.crt" \
        -cert "${5:-issuer}.crt" -keyfile "${5:-issuer}.key" \
        -startdate "$(date -ud "${2:-+0} days" +%Y%m%d%H%M%SZ)" \
        -enddate "$(date -ud "${2:-+0} days +90 days" +%Y%m%d%H%M%SZ)"
    cat "$1.crt" issuer.crt >"$1.pem"
}

printf '[ca]\ndefault_ca=ca\ndatabase=index\nserial=serial\npolicy=p\n[p]\nCN=supplied\n' >ca.conf
$new -x509 -subj /CN=Root -days 999 -keyout root.key -out root.crt
intermediate issuer Issuer
intermediate former Former
intermediate rekeyed Issuer
$new -subj /CN=other -keyout other.key -out other.csr
leaf good
leaf expired -100
leaf expires-soon -85
leaf not-yet-valid +5
leaf no-key +0 other.csr
leaf key-ends +0 rotated.csr
leaf key-type +0 p521.csr
leaf client +0 ../www.csr clientAuth
leaf direct +0 ../www.csr serverAuth root
cp ../www.crt other-name.pem
cp good.crt alone.pem
cat good.crt former.crt >broken-chain.pem
cat good.crt rekeyed.crt >rekeyed.pem
cat issuer.crt good.crt >reversed.pem
cat good.crt former.crt root.crt issuer.crt >superfluous.pem
cat direct.crt ../ca.crt >unrelated.pem
echo garbage >unusable-file.pem
leaf any-usage +0 ../www.csr anyExtendedKeyUsage
$new -x509 -subj /CN=Lower -days 900 -CA issuer.crt -CAkey issuer.key -keyout low.key -out low.crt
leaf long +0 ../www.csr serverAuth low
cat long.crt low.crt issuer.crt >long.pem
cat long.crt low.crt former.crt >wrong-second.pem
$new -x509 -subj /CN=Private -days 999 -keyout private.key -out private.crt
leaf other-ca +0 ../www.csr serverAuth private
cat other-ca.crt ../ca.crt >other-ca.pem
leaf old-bundle +0 ../www.csr serverAuth former
cat long.crt low.crt >no-second.pem
# A list of signed certificate timestamps marks the leaf of a public CA.
leaf public +0 ../www.csr serverAuth low 1.3.6.1.4.1.11129.2.4.2=DER:04020000
cp public.crt public-alone.pem
cat public.crt low.crt >public-no-second.pem
cat public.crt low.crt issuer.crt >public.pem
for number in $(seq 50); do openssl req -x509 -key other.key -subj "/CN=$number"; done >store.crt
cat root.crt >>store.crt
echo 'subjectAltName=DNS:*.hsm.test' >extensions
openssl x509 -req -in ../www.csr -extfile extensions -CA root.crt -CAkey root.key -days 90 -sha1 \
    -out sha1.pem
