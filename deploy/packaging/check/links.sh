# Part of reboots.sh: sets up the site with its key in SoftHSM, and shares the store through etcd.
links=(hsm-device-link@main hsm-store-link)

install -d -o hsm-device-link -m 700 /var/lib/hsm-device-link /var/lib/hsm-device-link/softhsm
softhsm=SOFTHSM2_CONF=/etc/hsm-softhsm.conf
echo 'directories.tokendir = /var/lib/hsm-device-link/softhsm' >/etc/hsm-softhsm.conf
runuser -u hsm-device-link -- env $softhsm softhsm2-util --init-token --free --label prod \
    --so-pin 12345678 --pin 271828 >/dev/null
(umask 077 && echo 271828 >/root/pin)
# Debian's path is a symbolic link, which has no mode of its own.
library=$(realpath /usr/lib/softhsm/libsofthsm2.so)
set_up_site --device "pkcs11:token=prod?module-path=$library" --device-env $softhsm \
    --pin-file /root/pin

new='openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
$new -x509 -days 365 -subj /CN=ca -keyout /root/ca.key -out /root/ca.pem 2>/dev/null
$new -subj /CN=hsm -keyout /root/link.key 2>/dev/null |
    openssl x509 -req -days 365 -CA /root/ca.pem -CAkey /root/ca.key -set_serial 1 \
        -extfile <(echo subjectAltName=IP:127.0.0.1) -out /root/link.pem 2>/dev/null
etcd=https://127.0.0.1:2379
peer=http://127.0.0.1:2380
etcd --data-dir=/root/etcd --listen-client-urls=$etcd --advertise-client-urls=$etcd \
    --listen-peer-urls=$peer --initial-advertise-peer-urls=$peer --initial-cluster=default=$peer \
    --client-cert-auth --trusted-ca-file=/root/ca.pem --cert-file=/root/link.pem \
    --key-file=/root/link.key --max-txn-ops=10000 --max-request-bytes=8388608 &>/root/etcd.log &
install -o hsm-store-link -m 600 -t /etc/hsm-store-link /root/{ca.pem,link.pem,link.key}
cat >/etc/hsm-store-link/link.toml <<END
[etcd]
endpoints = ["$etcd"]
ca = "/etc/hsm-store-link/ca.pem"
certificate = "/etc/hsm-store-link/link.pem"
key = "/etc/hsm-store-link/link.key"
END
printf '[cluster]\nlink-uid = %s\n' "$(id -u hsm-store-link)" >>/etc/hsm-engine/engine.toml

links_pass_checks() {
    runuser -u hsm-store-link -- hsm-store-link check --config /etc/hsm-store-link/link.toml &&
        runuser -u hsm-device-link -- hsm-device-link check --config /etc/hsm-device-link/main.toml
}

links_serve() {
    curl --silent http://127.0.0.1:9443/metrics | grep '^hsm_proxy_engine_store_up.* 1$' >/dev/null
}

systemctl restart hsm-engine hsm-store-link
await links_pass_checks >/dev/null
await hsm-engine store publish >/dev/null
