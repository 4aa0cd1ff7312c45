# Sets up a site at the first boot, and only fetches it at the second. boot.sh runs this at both.
# shellcheck shell=bash source=/dev/null
source /check/steps.sh
if [ -e /root/setup ]; then
    start_upstream
    # The proxy must be running before a client's connection can activate it.
    for service in hsm-engine hsm-proxy; do await systemctl --quiet is-active $service; done
    await site_serves
    echo "ok: on Debian $(</etc/debian_version), the site serves after a second boot"
else
    dpkg --install /packages/*_"$(dpkg --print-architecture)".deb >/dev/null
    set_up_site
fi
