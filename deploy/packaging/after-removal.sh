# Runs after a .deb or .rpm is removed. Even a purge keeps the store, the unseal secret, the
# configuration and the system users, because deleted keys can't be recovered.

if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || true
fi
