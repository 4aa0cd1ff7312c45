module=$(echo /usr/lib/*-linux-gnu/pkcs11/libopencryptoki.so)

tool() { pkcs11-tool --module "$module" --slot 3 "$@"; }

prepare() {
    # The token's shared memory is the only part that the machine shares with its host.
    mount -t tmpfs tmpfs /dev/shm
    printf 'version opencryptoki-3.1\nslot 3\n{\nstdll = libpkcs11_sw.so\n}\n' \
        >/etc/opencryptoki/opencryptoki.conf
    mkdir -p /run/lock
    systemd-tmpfiles --create opencryptoki.conf
    pkcsslotd </dev/null >/dev/null 2>&1
    tool --init-token --label prod --so-pin 87654321
    tool --init-pin --login --so-pin 87654321 --pin 271828
    usermod -aG pkcs11 hsm-device-link
    mkdir /etc/systemd/system/hsm-device-link@.service.d
    printf '[Service]\nReadWritePaths=/var/lib/opencryptoki /run/lock/opencryptoki\n' \
        >/etc/systemd/system/hsm-device-link@.service.d/token.conf
}

set_up() { "$@" --device 'pkcs11:token=prod?module-name=opencryptoki' --pin-file /root/pin; }

# Keys from pkcs11-tool and p11tool would be extractable here, and ACME refuses those.
generate() {
    /usr/bin/python3 - "$module" <<'END'
import sys
from PyKCS11 import *

library = PyKCS11Lib()
library.load(sys.argv[1])
session = library.openSession(3, CKF_RW_SESSION)
session.login("271828")
both = [(CKA_TOKEN, True), (CKA_ID, [1]), (CKA_LABEL, "shop")]
public = [(CKA_MODULUS_BITS, 2048), (CKA_PUBLIC_EXPONENT, [1, 0, 1])]
private = [(CKA_PRIVATE, True), (CKA_SENSITIVE, True), (CKA_EXTRACTABLE, False), (CKA_SIGN, True)]
session.generateKeyPair(both + public, both + private)
END
    echo 'pkcs11:object=shop'
}

count() { tool --login --pin 271828 --list-objects | grep -cE '^(Private|Secret) Key'; }
