//! The paths that several steps use. Other paths are in the module that owns them.

pub(crate) const ENGINE_CONFIGURATION: &str = "/etc/hsm-engine/engine.toml";

pub(crate) const PROXY_CONFIGURATION: &str = "/etc/hsm-proxy/hsm-proxy.toml";

pub(crate) const PROXY_STATE_DIRECTORY: &str = "/var/lib/hsm-proxy";

/// The file in which a key machine's answers are saved, because each join file needs the address.
pub(crate) const SAVED_KEY_ANSWERS: &str = "/etc/hsm-engine/setup.toml";

/// The password of the proxy's crypto user. Another web server's workers inherit it from root.
pub(crate) const WEB_SERVER_PASSWORD: &str = "/etc/hsm/web.password";
