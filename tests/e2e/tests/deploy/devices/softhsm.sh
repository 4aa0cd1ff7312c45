tool() {
    SOFTHSM2_CONF=/etc/hsm-softhsm.conf runuser -u hsm-device-link -- pkcs11-tool \
        --module /usr/lib/softhsm/libsofthsm2.so --token-label prod --login --pin 271828 "$@"
}

# The test has followed the manual.
prepare() { :; }

set_up() {
    "$@" --device 'pkcs11:token=prod?module-name=softhsm2' --pin-file /root/pin \
        --device-env SOFTHSM2_CONF=/etc/hsm-softhsm.conf
}

generate() {
    tool --keypairgen --key-type EC:prime256v1 --usage-sign --id 01 --label shop >&2
    echo 'pkcs11:object=shop'
}

count() { tool --list-objects | grep -cE '^(Private|Secret) Key'; }
