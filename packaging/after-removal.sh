# Runs after a .deb or .rpm was removed. The store, the unseal secret, the configuration and their
# users stay, even at a purge: keys that are deleted can't be made again.

if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || true
fi
