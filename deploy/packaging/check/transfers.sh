# A download and an upload of two minutes survive two upgrades of the packages.
# shellcheck shell=bash source=/dev/null
source /check/steps.sh
architecture=$(dpkg --print-architecture)
install_from() { dpkg --install "$1"/*_"$architecture.deb" >/dev/null; }
main_process() { systemctl show --property=MainPID --value hsm-proxy; }

install_from /packages
set_up_site
# This is far more than the socket buffers hold.
head -c 120M /dev/urandom >/srv/large
mkdir /srv/cgi-bin
cat >/srv/cgi-bin/hash <<'END'
#!/bin/sh
hash=$(head -c "$CONTENT_LENGTH" | sha256sum)
printf 'Content-Type: text/plain\r\n\r\n%s\n' "$hash"
END
chmod +x /srv/cgi-bin/hash
slowly=(curl --silent --show-error --fail --limit-rate 1M --cacert /etc/hsm-proxy/ca.pem
    --resolve www.example.org:443:127.0.0.1)

start_clock
first=$(main_process)
"${slowly[@]}" --output /root/download https://www.example.org/large &
download=$!
"${slowly[@]}" --request POST --upload-file /srv/large https://www.example.org/cgi-bin/hash \
    >/root/upload &
upload=$!
await test -s /root/download
for directory in /upgrades /packages; do
    before=$(main_process)
    install_from $directory
    [ "$(main_process)" != "$before" ]
    site_serves
    kill -0 "$first"
    echo "ok: upgraded after $(elapsed), and the first process still runs"
done
wait $download
wait $upload
cmp /srv/large /root/download
[ "$(</root/upload)" = "$(sha256sum </srv/large)" ]
echo "ok: both transfers are complete after $(elapsed)"
await test ! -e "/proc/$first"
