# Shell functions for the operator in these tests. $HOME is the test's directory. Each shell has its
# own mount namespace.

mount --bind hosts /etc/hosts
mount --bind /dev/null /etc/resolv.conf

set_up_workstation() {
    mkdir pages
    echo 'a page' >pages/index.html
    use_current_release
    ip route add 10.0.0.0/8 dev eth0
    # An external CA, which also certifies this host's servers.
    sh deploy/certificates.sh other IP:10.77.0.1,IP:127.0.0.1
}

use_current_release() {
    rm -rf deploy target
    cp -r "$TESTS/../../../../deploy" .
    mkdir target
    [ -z "$PACKAGES" ] || ln -s "$PACKAGES" target/dist
}

# use_old_release CHECKOUT/target/PROFILE: its scripts, and packages with its programs and units.
use_old_release() {
    rm -r deploy target/dist
    cp -r "$1/../../deploy" .
    mkdir target/dist
    for name in hsm-engine hsm-proxy hsm-tools; do
        package=$(basename "$PACKAGES/$name"_*.deb)
        dpkg-deb --raw-extract "$PACKAGES/$package" unpacked
        for file in unpacked/usr/bin/*; do
            [ ! -e "$1/${file##*/}" ] || strip -o "$file" "$1/${file##*/}"
        done
        find unpacked -path '*/systemd/system/*.service' | while read -r file; do
            old=$1/../../docs/systemd/${file##*/}
            if [ -e "$old" ]; then sed 's|/usr/local|/usr|g' "$old" >"$file"; else rm "$file"; fi
        done
        sed -i 's/^Version: .*/Version: 0/' unpacked/DEBIAN/control
        dpkg-deb -Znone --build unpacked "target/dist/$package"
        rm -r unpacked
    done
}

# A new client, with a full handshake.
visit() {
    curl --silent --show-error --max-time 30 --cacert ca.pem "$@" https://www.example.org/
}

# Twenty such clients in a second, each on its own connection.
visit_repeatedly() {
    curl --silent --show-error --max-time 30 --cacert ca.pem --rate 20/s --no-sessionid --http1.1 \
        --header 'Connection: close' 'https://www.example.org/?[1-20]'
}

# connects ADDRESS PORT
connects() {
    timeout 3 bash -c ": </dev/tcp/$1/$2"
}

# Signs www.csr into www.pem. From then on, clients trust only that CA.
certify() {
    openssl x509 -req -in www.csr -CA other/tls/ca.crt -CAkey other/tls/ca.key -days 90 \
        -copy_extensions copy -out www.pem
    cp other/tls/ca.crt ca.pem
}

serve_acme() {
    echo '{"pebble": {"listenAddress": "10.77.0.1:14000", "httpPort": 80, "tlsPort": 443,
        "managementListenAddress": "127.0.0.1:15000",
        "certificate": "other/etcd/member.crt", "privateKey": "other/etcd/member.key"}}' >acme.json
    PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 exec pebble -config acme.json
}

trust_acme() {
    curl --silent --fail --cacert other/etcd/ca.crt https://127.0.0.1:15000/roots/0 >ca.pem
}

# kms ACTION REQUEST, signed with the access key that `hsm` has printed.
kms() {
    eval "$(grep ^export access-key)"
    key=$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY
    curl --silent --show-error --fail-with-body --cacert ca.pem --user "$key" \
        --aws-sigv4 aws:amz:us-east-1:kms --header "X-Amz-Target: TrentService.$1" \
        --header 'Content-Type: application/x-amz-json-1.1' --data "$2" https://hsm-kms.default.svc/
}

# Records the operator's AWS calls for the test.
aws() {
    case "$1 $2" in
    's3 cp') install -D "$3" "s3/${4#s3://}" ;;
    'cloudformation deploy') printf '%s\n' "$@" | grep = >>parameters ;;
    *) return 1 ;;
    esac
}
