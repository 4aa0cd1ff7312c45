# Installs the tarball and sets up a site, following docs/install.md.
source /check/steps.sh
start_clock
tar -xf /packages/hsm_*_"$(dpkg --print-architecture)".tar.gz --strip-components=1 -C /usr/local
systemd-sysusers
systemctl daemon-reload
set_up_site
echo "ok: unpacked, set up and fetched the site in $(elapsed)"
[[ $(systemctl show --property=FragmentPath --value hsm-proxy) == /usr/local/lib/* ]]
