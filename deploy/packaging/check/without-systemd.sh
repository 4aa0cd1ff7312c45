# Installs the packages and sets up a site on a system without systemd, such as a container.
source /check/steps.sh
dpkg --purge --force-depends systemd >/dev/null 2>&1
not command -v systemd-sysusers
start_clock
dpkg --install /packages/*_"$(dpkg --print-architecture)".deb >/dev/null
[ "$(stat -c '%U %a' /var/lib/hsm-engine)" = 'hsm-engine 700' ]
[[ $(id -nG hsm-proxy) == *hsm-engine* ]]
set_up_site
echo "ok: installed, set up and fetched the site in $(elapsed)"
