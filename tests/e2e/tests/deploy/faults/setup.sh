#!/bin/sh
# Creates the files from which every cell starts. Each input has its own directory, so that a fault
# of the file system hits only that one. `expired/` has the expired versions.
set -eu
umask 077
mkdir ca expired logs client
put() { mkdir -p "$(dirname "$1")" && cat >"$1"; }
copy() { from=$1; shift; for to; do put "$to" <"$from"; done; }
user() { name=$1; shift; hsm --user "$name" "$@"; }
web() { hsm --user web --peer "$@"; }

# Everything is issued a month ago, so that a lifetime of one day is over.
ssl() { LD_PRELOAD='/usr/$LIB/faketime/libfaketimeMT.so.1' FAKETIME=-30d openssl "$@"; }
new_key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
ssl req -x509 $new_key -keyout ca/key -out ca/root.pem -subj /CN=root -days 800
ssl req -x509 -key ca/key -out ca/root.expired -subj /CN=root -days 1
sign() { # NAME USAGE
    echo "extendedKeyUsage=$2" >ca/extensions
    for version in pem:700 expired:1; do
        ssl x509 -req -in "ca/$1.csr" -CA ca/root.pem -CAkey ca/key -copy_extensions copy \
            -extfile ca/extensions -days "${version#*:}" -out "ca/$1.${version%:*}"
    done
}
dated() { name=$1; shift; for to; do
    copy "ca/$name.pem" "$to"; copy "ca/$name.expired" "expired/$to"
done; }
for name in client server; do
    ssl req -new $new_key -keyout "ca/$name.key" -out "ca/$name.csr" -subj /CN=hsm \
        -addext subjectAltName=DNS:localhost,DNS:a.test,IP:127.0.0.1
    sign $name serverAuth,clientAuth
done
printf '[ca]\ndefault_ca=own\n[own]\ndatabase=ca/index\ndefault_md=sha256\ncrlnumber=ca/n\n' >ca/cnf
: >ca/index; echo 01 >ca/n
for version in pem:700 expired:1; do
    ssl ca -gencrl -config ca/cnf -cert ca/root.pem -keyfile ca/key -crldays "${version#*:}" \
        -out "ca/crl.${version%:*}"
done
dated root trust/ca.pem
dated client certificate/client.pem
dated crl crl/crl.pem
copy ca/client.key key/client.key
dated server control-certificate/server.pem
copy ca/server.key control-key/server.key

echo 'correct horse battery staple' | put password/password
copy password/password client/password
echo 5f0c1e7a9b3d48c2a6e4f8091b7d3c5e2a4f6b8d0c1e3a5f7b9d2c4e6a8f0b1d | tr -d '\n' |
    put unseal/secret
echo "user:$(openssl passwd -apr1 secret)" | put htpasswd/users
echo 127.0.0.0/31 | put networks/allowed
echo 127.0.0.2/31 | put networks/denied
echo page | put static/root/index.html
echo unavailable | put errors/pages/502.html
put clients/allowed/client.pem <certificate/client.pem
echo 'Authorization: Bearer token' | put headers/headers
echo zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9wG44nMEtx3MUAsUDkMTQ12W | put eab/key
printf '#!/bin/sh\nexit 0\n' | put hook/dns
printf '#!/bin/sh\necho 0123456789abcdef0123456789abcdef\n' | put unwrap/print-key
put kube/config <<EOF
{"current-context": "a", "contexts": [{"name": "a", "context": {"cluster": "a"}}],
 "clusters": [{"name": "a", "cluster": {"server": "http://127.0.0.1:6443"}}]}
EOF
sed s/6443/4000/ kube/config >kube/relayed
put templates/templates.json <<EOF
{"service": {"spec": {}},
 "deployment": {"spec": {"template": {"spec": {"containers": [{"name": "proxy", "args": []}]}}}}}
EOF
chmod +x hook/dns unwrap/print-key
mkdir -p access/log pid/run members/state buffer/spool acme/state backup/backups device/state \
    control/state token/tokens state run stream notify wrapped

echo pin-271828 | put pin/pin
copy /usr/lib/softhsm/libsofthsm2.so module/token.so
echo "directories.tokendir = $PWD/token/tokens" >token/softhsm2.conf
export SOFTHSM2_CONF=$PWD/token/softhsm2.conf
softhsm2-util --init-token --free --label dev --pin pin-271828 --so-pin 12345678

# The servers exit with this script's PID namespace.
serve() { "$1" run --config "$2" 2>"logs/setup-$1" & echo $! >>logs/pids; }
retry() { until "$@"; do sleep 0.2; done; }
cat >ca/engine.toml <<EOF
state-dir = "$PWD/state/engine"
socket-dir = "$PWD/run/engine"
unseal-file = "$PWD/unseal/secret"
replicas = 1
device = [{ name = "token" }, { name = "cloud" }]
EOF
serve hsm-engine ca/engine.toml
retry test -e run/engine/engine-0.pid
hsm cluster init
hsm cluster csr --dns localhost --ip 127.0.0.1 --key-type p384 --out ca/cluster.csr
sign cluster serverAuth
hsm cluster set-certificate --signed-certificate ca/cluster.pem --trust-anchor ca/root.pem
hsm cluster activate --admin admin --new-password-file client/password
hsm login --user admin --password-file client/password
for name in web kms; do
    user admin user create $name --role crypto-user --new-password-file client/password
done
user admin user set-peer-uid web --peer-uid "$(id -u)"
hsm --output json backup keygen --out ca/identity | grep -o 'age1[a-z0-9]*' | head -1 \
    >client/recipient

site() { # NAME SUBJECT USAGE
    retry web key generate-asymmetric-pair ec --curve p256 --label "$1" --usage "tls-$3"
    web cert csr --key "$1" "$2" --out "ca/$1.csr"
    sign "$1" "${3}Auth"
}
site a --dns=a.test server
site b --dns=b.test server
site upstream --cn=proxy client
dated a cert/a.pem certs/sites/a.test.pem
dated upstream upstream/client.pem
serial=$(openssl x509 -noout -serial -in ca/a.pem | cut -d= -f2)
printf 'V\t491231235959Z\t\t%s\tunknown\t/CN=a.test\n' "$serial" >ca/index
for version in pem:700 expired:1; do
    ssl ocsp -no_nonce -index ca/index -CA ca/root.pem -rsigner ca/root.pem -rkey ca/key \
        -issuer ca/root.pem -cert ca/a.pem -ndays "${version#*:}" -respout "ca/ocsp.${version%:*}"
done
dated ocsp ocsp/a.der

printf %s ffffffffffffffffffffffff >ca/tsig
printf 'key "tsig" { algorithm hmac-sha256; secret "%s"; };\n' "$(base64 <ca/tsig)" |
    web key import --form generic-secret --usage sign --label tsig --file -
put dns/knot.conf <<EOF
server:
  rundir: $PWD/dns
  listen: 127.0.0.1@5353
database:
  storage: $PWD/dns
key:
- id: tsig.
  algorithm: hmac-sha256
  secret: $(base64 <ca/tsig)
acl:
- id: update
  key: tsig.
  action: update
zone:
- domain: test
  storage: $PWD/dns
  acl: update
EOF
printf '$TTL 1\n@ SOA ns admin 1 1 1 600 1\n@ NS ns\nns A 127.0.0.1\napp A 127.0.0.1\n' \
    >dns/test.zone
put pebble/pebble.json <<EOF
{"pebble": {"listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000",
 "certificate": "ca/server.pem", "privateKey": "ca/server.key",
 "externalAccountBindingRequired": true, "externalAccountMACKeys": {"kid": "$(cat eab/key)"}}}
EOF

access_key() {
    user kms --password-file client/password --output json \
        kms access-key create --name "$1" --for "$1" --actions '*' --keys '*'
}
field() { sed -n "s/.*\"$1\": *\"\([^\"]*\)\".*/\1/p"; }
access_key transit | field secret >client/token
access_key kms >ca/kms.json
put aws/credentials <<EOF
[default]
aws_access_key_id = $(field id <ca/kms.json)
aws_secret_access_key = $(field secret <ca/kms.json)
EOF
cat >ca/kms.toml <<EOF
listen = ["127.0.0.1:4599"]
hsm = { user = "kms", engines = ["$PWD/run/engine"], password-file = "$PWD/client/password" }
EOF
serve hsm-kms ca/kms.toml

link() {
    printf 'socket-dir = "%s"\nstate-dir = "%s"\n' "$PWD/run/engine" "$PWD/device/state"
    cat
}
link >ca/token.toml <<EOF
uri = "pkcs11:token=dev?module-path=$PWD/module/token.so"
pin-file = "$PWD/pin/pin"
env.SOFTHSM2_CONF = "$SOFTHSM2_CONF"
EOF
link >ca/cloud.toml <<EOF
uri = "aws-kms:us-east-1"
env.AWS_ENDPOINT_URL = "http://127.0.0.1:4599"
env.AWS_SHARED_CREDENTIALS_FILE = "$PWD/aws/credentials"
env.AWS_EC2_METADATA_DISABLED = "true"
EOF
printf 'uri = "none"\nunwrap-program = ["%s"]\n' "$PWD/unwrap/print-key" | link >ca/program.toml
cluster=$(hsm --output json cluster info | field cluster | head -1)
od -An -v -tx1 unseal/secret | tr -d ' \n' |
    hsm-device-link wrap-unseal --config ca/program.toml --cluster "$cluster" >wrapped/unseal
for device in token cloud; do
    serve hsm-device-link ca/$device.toml
    retry user admin device bind $device --owner web
    site $device --dns=a.test server
    site $device-b --dns=b.test server
done
user admin device unbind --owner web
kill $(cat logs/pids)
wait
rm logs/*
