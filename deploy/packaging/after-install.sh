# Runs after a .deb or .rpm is installed or upgraded. It does not enable or start services. The
# generated header sets $package and $units.

make_users() {
    if command -v systemd-sysusers >/dev/null; then
        systemd-sysusers "$package.conf"
        return
    fi
    while read -r kind name group _; do
        case $kind in
            g | u) groupadd --system --force "$name" ;;
            m) usermod --append --groups "$group" "$name" ;;
        esac
        if [ "$kind" = u ] && ! getent passwd "$name" >/dev/null; then
            useradd --system --gid "$name" --home-dir / --shell /usr/sbin/nologin "$name"
        fi
    done <"/usr/lib/sysusers.d/$package.conf"
}

make_directories() {
    # systemd-tmpfiles refuses to work in a chroot without /proc.
    if command -v systemd-tmpfiles >/dev/null && [ -d /proc/self ]; then
        systemd-tmpfiles --create "$package.conf"
        return
    fi
    while read -r _ path mode user group; do
        [ -d "$path" ] || install -d -m "$mode" -o "$user" -g "$group" "$path"
    done <"/usr/lib/tmpfiles.d/$package.conf"
}

children_of() {
    grep -ls "^PPid:.$1$" /proc/[0-9]*/status | cut -d / -f 3
}

# Succeeds if a serving process of service $1 runs a binary that the package has replaced.
is_outdated() {
    processes=$(systemctl show --property=MainPID --value "$1.service")
    if [ "$1" = hsm-engine ]; then
        processes=$(children_of "$processes")
    fi
    for process in $processes; do
        case $(readlink "/proc/$process/exe") in
            "/usr/bin/${1%@*}"*" (deleted)") return 0 ;;
        esac
    done
    return 1
}

# Upgrades service $1 to the new binary without downtime. On failure, the old one keeps running.
hand_over() {
    main=$(systemctl show --property=MainPID --value "$1.service")
    systemctl kill --signal=USR2 --kill-who=main "$1.service" || return 1
    for poll in $(seq 200); do
        # A proxy waits up to 5 s for its workers before it starts the new process. If it has no
        # child after that, the upgrade has either succeeded or failed.
        if [ "$1" = hsm-proxy ] && [ "$poll" -gt 30 ] && [ -z "$(children_of "$main")" ]; then
            ! is_outdated "$1"
            return
        fi
        # Check twice: the last engine may fail to start, and be restarted from the old binary.
        is_outdated "$1" || { sleep 1 && is_outdated "$1"; } || return 0
        sleep 0.2
    done
    return 1
}

renew() {
    case $1 in
        hsm-engine | hsm-proxy) hand_over "$1" ;;
        *) systemctl try-restart "$1.service" ;;
    esac
}

# Prints the package's units, with the loaded instances in place of each template.
list_units() {
    for unit in $units; do
        case $unit in
            *@.service)
                systemctl list-units --full --plain --no-legend "${unit%.service}*.service" |
                    cut -d ' ' -f 1
                ;;
            *) echo "$unit" ;;
        esac
    done
}

make_users
make_directories
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || true
    for unit in $(list_units); do
        service=${unit%.service}
        if [ "$service" != "$unit" ] && is_outdated "$service" && ! renew "$service"; then
            echo "$service does not run the new version yet; \`journalctl -u $service\` says why." \
                "When that is settled: systemctl restart $service" >&2
        fi
        # Removing the package has disabled the service, but has kept its configuration.
        if [ "$service" = "$package" ] && ls "/etc/$package/"*.toml >/dev/null 2>&1 &&
            ! systemctl --quiet is-enabled "$unit" && ! systemctl --quiet is-active "$unit"; then
            echo "$service is configured, but disabled and stopped." \
                "To start it: systemctl enable --now $service" >&2
        fi
    done
fi
