# Runs the arm64 binaries under qemu-user, and checks that the proxy completes handshakes.
source ./steps.sh
# The programs execute each other, so qemu must be registered with binfmt_misc. Since Linux 6.7, a
# user namespace has its own binfmt_misc table, so the host's is not changed.
[ $$ = 1 ] || exec unshare --map-root-user --net --pid --kill-child --mount-proc bash "$0"
mount -t binfmt_misc binfmt_misc /proc/sys/fs/binfmt_misc
# The ELF header has e_machine at offset 18.
echo ":arm64:M:18:\\xb7\\x00::$(command -v qemu-aarch64):" >/proc/sys/fs/binfmt_misc/register
ip link set lo up
export QEMU_LD_PREFIX=/usr/aarch64-linux-gnu QEMU_CPU=neoverse-n1

cd "$SCRATCH"
tar -xf "$PACKAGES"/hsm_*_arm64.tar.gz --strip-components=1
for program in bin/*; do "$program" --version; done
bin/hsm-proxy dev >greeting &
await grep -q '^ready on' greeting
curl --silent --show-error --fail --noproxy '*' --cacert .hsm-dev/ca.pem https://localhost:8443/ |
    grep 'signed by'
bin/hsm-loadtest handshakes --connect 127.0.0.1:8443 --ca .hsm-dev/ca.pem \
    --count 200 --concurrency 2
echo 'ok: the programs for arm64 serve'
