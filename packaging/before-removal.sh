# Runs before a .deb or .rpm is removed, and not at an upgrade. The lines above set $units.

for unit in $units; do
    if [ -d /run/systemd/system ]; then
        systemctl stop "$unit" || true
    fi
    if command -v systemctl >/dev/null; then
        systemctl --quiet --no-reload disable "$unit" || true
    fi
done
