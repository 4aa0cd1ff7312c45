# Breaks each file that a unit or its configuration names, and checks the rules of docs/failures.md:
# a check or an alert reports it before the reboot, and afterwards the repair alone restores service.
# usage: reboots.sh [links]
# With `links`, the keys are in a device, the store is shared, and the files are those of the links.
source /check/steps.sh
services=(hsm-engine hsm-proxy hsm-kms)
admin=(hsm --user admin --password-file /root/admin.password)
config=/etc/hsm-proxy/hsm-proxy.toml

dpkg --install /packages/*_"$(dpkg --print-architecture).deb" >/dev/null
links=()
if [ "${1:-}" = links ]; then source /check/links.sh; else set_up_site; fi
services+=("${links[@]}")
cp /usr/share/doc/hsm-kms/examples/hsm-kms.sample.toml /etc/hsm-kms/hsm-kms.toml
"${admin[@]}" user create kmsuser --role crypto-user --peer-uid "$(id -u hsm-kms)" >/dev/null
sed -i "s/^allow-uids = \[/&$(id -u hsm-kms), /" /etc/hsm-engine/engine.toml
systemctl --quiet enable hsm-kms
mkdir -m 755 /srv/static
echo static >/srv/static/file
# The password is "password".
echo 'user:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=' >/etc/hsm-proxy/users
chmod 644 /srv/static/file /etc/hsm-proxy/users
cat >>$config <<'END'
[[route]]
site = "www.example.org"
path = "/file"
to = "files:/srv/static"
basic-auth = "/etc/hsm-proxy/users"

[log]
access = "/var/log/hsm-proxy/access.log"
END

all_serve() {
    site_serves && [ "$(curl --silent --cacert /etc/hsm-proxy/ca.pem --user user:password \
        --resolve www.example.org:443:127.0.0.1 https://www.example.org/file)" = static ] &&
        curl --silent --unix-socket /run/hsm-kms/kms.sock --output /dev/null http://localhost/ &&
        { ((${#links[@]} == 0)) || links_serve; }
} 2>/dev/null

# These are the gauges of the shipped alerts about files.
alerts() {
    local gauges='failing_sites|config_behind|stale_certificates|engine_warning'
    curl --silent http://127.0.0.1:9443/metrics |
        grep -E "^hsm_proxy_($gauges|findings.kind=.unusable-file)\b.* [1-9]"
} >/dev/null

checks_pass() {
    hsm-engine check && runuser -u hsm-kms -- hsm-kms check --config /etc/hsm-kms/hsm-kms.toml &&
        { [ -n "${has_password:-}" ] || hsm-proxy check; } &&
        { ((${#links[@]} == 0)) || links_pass_checks; }
} &>/dev/null

within() {
    local end=$((SECONDS + $1))
    until "${@:2}"; do
        ((SECONDS < end)) || return 1
        sleep 0.5
    done
}

# Leaves the services as a reboot does: without processes, runtime directories or start counters.
reboot_services() {
    systemctl stop "${services[@]}"
    systemctl reset-failed
    systemctl start --no-block "${services[@]}"
}

cells=0
failed=0
# usage: cell missing|unreadable PATH
cell() {
    local owner mode verdict=() is_reported=
    await checks_pass
    read -r owner mode < <(stat --format '%u:%g %a' "$2")
    if [ "$1" = missing ]; then mv "$2" "$2.away"; else chown root: "$2" && chmod 0 "$2"; fi
    if ! checks_pass || within 8 alerts; then is_reported=1; fi
    reboot_services
    # This is longer than systemd's default start limit.
    if within 9 all_serve; then
        verdict+=('no outage')
    elif [ -n "$is_reported" ]; then
        verdict+=(reported)
    else
        verdict+=('NOT REPORTED')
    fi
    if [ "$1" = unreadable ]; then
        chown "$owner" "$2" && chmod "$mode" "$2"
    elif [ ! -d "$2" ]; then
        mv -T "$2.away" "$2"
    elif ! all_serve; then
        # A server has created the directory again.
        cp -aT "$2.away" "$2"
    fi
    if ! within 15 all_serve; then
        verdict+=('NOT RESTORED')
        reboot_services
        await all_serve
    fi
    await not alerts 2>/dev/null
    cells=$((cells + 1))
    if [[ ${verdict[*]} == *NOT* ]]; then failed=$((failed + 1)); fi
    echo "$2 $1: ${verdict[*]}"
}

break_each() {
    reboot_services
    await all_serve
    for file; do
        # The other files are optional, or those of setup.
        if [ -e "$file" ]; then
            cell missing "$file"
            cell unreadable "$file"
        fi
    done
}

named_files() {
    grep -v '^ *#' | grep -oE '/(usr/bin|usr/lib|etc|srv|var/lib|var/log)/[^ ",?&]+' | sort -u
}

if ((${#links[@]} > 0)); then
    break_each $({ systemctl cat "${links[@]}"; cat /etc/hsm-*-link/*.toml; } |
        sed s/%i/main/ | named_files)
else
    # StateDirectory= names the last two.
    break_each $({ systemctl cat "${services[@]}"; cat /etc/hsm-*/*.toml; } | named_files) \
        /var/lib/hsm-engine/{store.db,audit}

    # An ACME site whose CA is down depends on its stored certificate.
    state=/var/lib/hsm-proxy/acme
    install -d -o hsm-proxy $state
    install -o hsm-proxy "$(grep '^cert' $config | named_files)" $state/www.example.org.pem
    sed -i 's/^cert *=.*/cert = "acme"/' $config
    printf '[acme]\nterms-agreed = true\ndirectory = "https://127.0.0.1:3000/"\n' >>$config
    break_each $state $state/www.example.org.pem

    # A proxy with a password gets it from systemd, which `hsm-proxy check` can't.
    has_password=1
    (umask 077 && head -c 24 /dev/urandom | base64 >/etc/hsm-proxy/password)
    "${admin[@]}" user change-password web --new-password-file /etc/hsm-proxy/password >/dev/null
    "${admin[@]}" user set-peer-uid web --none >/dev/null
    break_each /etc/hsm-proxy/password
fi

echo "$cells cells, $failed failed"
((failed == 0))
