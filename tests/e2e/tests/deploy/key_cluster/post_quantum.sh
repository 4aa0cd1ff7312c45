#!/bin/sh
# The operator's commands in post_quantum.rs. Usage: post_quantum.sh STEP, on the step's machine.
set -eux
admin() { hsm --user admin --password-file /root/admin.password "$@"; }

register_approver() {
    (umask 077; openssl genpkey -algorithm EC -pkeyopt "ec_paramgen_curve:$1" -out "$1.pem")
    admin user change-quorum token-sign register --key "$1.pem"
}

verify_new_backup() {
    admin backup create
    admin backup verify "$(printf '%s\n' /var/lib/hsm-engine/backups/hsm-*.age | tail -1)" \
        --identity identity.txt
}

case $1 in
old-approver) register_approver P-256 ;;
new-approver) register_approver P-384 ;;
backup) verify_new_backup ;;
recipients)
    recipient=$(hsm backup keygen --out new-identity.txt | grep -o 'age1pq1[a-z0-9]*' | head -1)
    sed -i "s/^recipients = .*/recipients = ['$recipient']/" /etc/hsm-engine/engine.toml
    engines=$(cat /run/hsm-engine/engine-*.pid)
    systemctl reload hsm-engine
    for pid in $engines; do timeout 100 tail -s 0.1 --pid "$pid" -f /dev/null; done
    mv new-identity.txt identity.txt
    verify_new_backup
    ;;
account)
    url() { hsm-proxy acme account | grep -o 'https://localhost[^ "]*' | head -1; }
    before=$(url)
    hsm-proxy acme restrict
    test -n "$before" -a "$before" = "$(url)"
    ;;
renewal) hsm-proxy renew www.example.org ;;
audit-key) admin audit public-key --out audit.pem && test "$(grep -c BEGIN audit.pem)" = 2 ;;
*) exit 2 ;;
esac
