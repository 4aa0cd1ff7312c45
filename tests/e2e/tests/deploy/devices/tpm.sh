module=$(echo /usr/lib/*-linux-gnu/libtpm2_pkcs11.so.1)
interface=TPM2_PKCS11_TCTI=tabrmd:bus_type=session
bus=DBUS_SESSION_BUS_ADDRESS=unix:path=/media/tpm/bus

as_link() {
    runuser -u hsm-device-link -- env $interface $bus TPM2_PKCS11_BACKEND=esysdb \
        TPM2_PKCS11_STORE=/var/lib/hsm-device-link GNUTLS_PIN="$(pin)" "$@"
}

pin() { cat /etc/hsm-device-link/main.pin; }

tool() {
    as_link pkcs11-tool --module "$module" --token-label hsm-proxy --login --pin "$(pin)" "$@"
}

# Setup creates the token.
prepare() { :; }

set_up() { "$@" --device tpm --device-env $interface --device-env $bus; }

# The URI that p11tool prints has the padding of the token's model.
generate() {
    tool --keypairgen --key-type EC:prime256v1 --usage-sign --id 01 --label shop >&2
    as_link p11tool --provider "$module" --login --list-privkeys --only-urls \
        'pkcs11:token=hsm-proxy;object=shop' | grep %00
}

count() { tool --list-objects --type privkey | grep -c '^Private Key'; }
