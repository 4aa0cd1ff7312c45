# Runs before a .deb or .rpm is removed, but not on upgrade. The generated header sets $units.

for unit in $units; do
    if [ -d /run/systemd/system ]; then
        case $unit in
            *@.*) systemctl stop "${unit%.*}*.${unit##*.}" || true ;;
            *) systemctl stop "$unit" || true ;;
        esac
    fi
    if command -v systemctl >/dev/null; then
        systemctl --quiet --no-reload disable "$unit" || true
    fi
done
