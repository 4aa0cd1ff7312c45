database=/var/lib/hsm-device-link/nss

tool() {
    runuser -u hsm-device-link -- certutil -d sql:$database -f /var/lib/hsm-device-link/pin "$@"
}

prepare() {
    install -d -o hsm-device-link -m 700 /var/lib/hsm-device-link $database
    install -o hsm-device-link -m 600 /root/pin /var/lib/hsm-device-link/pin
    tool -N
}

set_up() {
    token='pkcs11:token=NSS%20Certificate%20DB'
    "$@" --device "$token?module-name=softokn3&init-args=configdir=sql:$database" \
        --pin-file /root/pin
}

# certutil gives a key no label.
generate() {
    tool -G -k ec -q nistp256 -z /etc/acme.pem --keyAttrFlags token,private,sensitive,unextractable >&2
    echo "pkcs11:id=$(tool -K | awk '/\(orphan\)/ { print $(NF - 1) }' | sed 's/../%&/g')"
}

# certutil does not list the unseal key, which is AES.
count() { echo $(($(tool -K | grep -c '^<') + 1)); }
