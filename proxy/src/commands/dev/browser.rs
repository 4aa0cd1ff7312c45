//! The browser command that `hsm-proxy dev --config` suggests.

use std::net::Ipv4Addr;

use keycore_files::shell_quote;

use crate::commands::admin_client::reachable;
use crate::config::ProxySettings;

/// Returns a command that opens `url` in a Chromium that connects only to this machine.
pub(super) fn command(proxy: &ProxySettings, url: &str) -> String {
    // A running Chromium with the same profile would ignore the rules, and so would an HTTP proxy.
    format!(
        "chromium --user-data-dir=\"$(mktemp -d)\" --no-proxy-server --host-resolver-rules={} {}",
        shell_quote(resolver_rules(proxy)),
        shell_quote(url)
    )
}

/// Maps all names and not only the configured ones, because a reload can add hosts while the
/// browser runs. The first matching rule applies.
fn resolver_rules(proxy: &ProxySettings) -> String {
    let mut rules = Vec::new();
    let https = proxy.listen.iter().find(|address| address.port() == proxy.redirect_port);
    for (port, listener) in
        [(443, https.or(proxy.listen.first())), (80, proxy.redirect_listen.first())]
    {
        if let Some(&listener) = listener {
            rules.push(format!("MAP *:{port} {}", reachable(listener)));
        }
    }
    // Only the listener of `--listen` can have another address.
    for (listener, _) in proxy.listeners() {
        let address = reachable(listener);
        if address.ip() != Ipv4Addr::LOCALHOST {
            rules.push(format!("MAP *:{} {address}", address.port()));
        }
    }
    rules.push(format!("MAP * {}", Ipv4Addr::LOCALHOST));
    rules.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn the_default_ports_lead_to_the_listeners_and_all_others_to_loopback() {
        for (keys, expected) in [
            (
                "listen = ['0.0.0.0:1', '127.0.0.1:2']\nredirect-port = 2\n\
                 plain-listen = ['127.0.0.1:3']",
                "MAP *:443 127.0.0.1:2, MAP *:80 127.0.0.1:3, MAP * 127.0.0.1",
            ),
            ("listen = ['[::]:1']", "MAP *:443 [::1]:1, MAP *:1 [::1]:1, MAP * 127.0.0.1"),
        ] {
            let config = Config::parse(&format!("[proxy]\n{keys}")).unwrap();
            assert_eq!(resolver_rules(&config.proxy), expected);
        }
    }
}
