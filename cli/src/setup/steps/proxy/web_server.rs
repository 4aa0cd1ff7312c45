//! `docs/keep-web-server.md`: gives another web server the proxy's ACME certificate,
//! and access to its key. The server's own configuration is left to the operator.

use std::path::{Path, PathBuf};

use hsm_certs::DnsName;
use keycore_wire::UserName;
use toml::{Table, Value};

use crate::account::Account;
use crate::error::CliError;
use crate::output::Output;
use crate::setup::context::Context;
use crate::setup::host::paths::{PROXY_STATE_DIRECTORY, WEB_SERVER_PASSWORD};
use crate::setup::host::program::{command, has_systemd, query, run};
use crate::setup::host::trust::Kind;
use crate::setup::host::{files, units};
use crate::setup::steps::answers::site::ServerKind;

const LIBRARY_SETTINGS: &str = "/etc/hsm/pkcs11.toml";

/// The token that `hsm-certificate@.service` names.
const TOKEN: &str = "web";

const OPENSSL_SETTINGS: &str = include_str!("hsm.cnf");
const ENGINES_DROP_IN: &str = include_str!("../../../../../docs/systemd/drop-ins/hsm-engines.conf");
const OPENSSL_DROP_IN: &str = include_str!("../../../../../docs/systemd/drop-ins/hsm-openssl.conf");
const HAPROXY_DROP_IN: &str = include_str!("../../../../../docs/systemd/drop-ins/hsm-haproxy.conf");
const SERVICE_UNIT: &str = include_str!("../../../../../docs/systemd/hsm-certificate@.service");
const PATH_UNIT: &str = include_str!("../../../../../docs/systemd/hsm-certificate@.path");

/// An installed web server, in Debian's layout.
pub(crate) struct WebServer {
    kind: ServerKind,
    unit: &'static str,
    /// The user of its workers.
    pub(crate) account: Account,
    library: PathBuf,
    /// The slot for [`LIBRARY_SETTINGS`].
    slot: String,
}

impl WebServer {
    /// Checks that the server can be given the keys of `user`. Changes nothing.
    pub(crate) fn plan(kind: ServerKind, user: &UserName) -> Result<Self, CliError> {
        let (unit, account) = match kind {
            ServerKind::Nginx => ("nginx", "www-data"),
            ServerKind::Apache2 => ("apache2", "www-data"),
            ServerKind::Haproxy => ("haproxy", "haproxy"),
        };
        let missing = |what: &str| {
            let problem = format!("`web-server` needs {what}, which was not found");
            CliError::setup(CliError::READ, problem, "see docs/keep-web-server.md")
        };
        if !has_systemd() || query("systemctl", &["cat", unit]).is_none() {
            return Err(missing(&format!("the systemd unit {unit}")));
        }
        let account =
            Account::find(account).ok_or_else(|| missing(&format!("the user {account}")))?;
        for program in ["hsm", "hsm-proxy", "jq"] {
            query(program, &["--version"])
                .ok_or_else(|| missing(&format!("{program} in /usr/bin or /usr/local/bin")))?;
        }
        query("openssl", &["list", "-providers", "-provider", "pkcs11"])
            .ok_or_else(|| missing("OpenSSL's pkcs11-provider"))?;
        let library = crate::pkcs11::find_library().ok_or_else(|| missing("libhsm_pkcs11.so"))?;
        files::trusted(&library, Kind::File)?;

        let slot = format!(
            "[[slot]]\nlabel = \"{TOKEN}\"\nuser = \"{user}\"\nlogin = \"file\"\n\
             password-file = \"{WEB_SERVER_PASSWORD}\"\n"
        );
        let path = Path::new(LIBRARY_SETTINGS);
        if files::exists(path) {
            let settings: Table = files::read_toml(path)?;
            let mut slots = settings.get("slot").and_then(Value::as_array).into_iter().flatten();
            if !slots.any(|slot| slot.get("label").and_then(Value::as_str) == Some(TOKEN)) {
                return Err(files::missing_settings(path, &format!("has no token {TOKEN}"), &slot));
            }
        }
        Ok(Self { kind, unit, account, library, slot })
    }

    /// Installs the certificate that the proxy has for `host`, and the units that keep it current.
    pub(crate) fn ensure(
        &self,
        host: &DnsName,
        user: &UserName,
        engine: &Account,
        context: &Context,
    ) -> Result<Output, CliError> {
        // An existing configuration may serve the host from another file.
        let source = format!("{PROXY_STATE_DIRECTORY}/acme/{host}.pem");
        if !files::exists(source.as_ref()) {
            return Err(CliError::setup(
                CliError::READ,
                format!("`web-server` needs {source}, which the proxy has not written"),
                "in the answers, name the first host of a site with cert = \"acme\" and the \
                 default `state-dir`; see hsm-proxy certificates",
            ));
        }
        let unit = self.unit;
        let ensure = |path: &str, text: &str| {
            files::ensure(path.as_ref(), files::PUBLIC, context, || Ok(text))
        };
        let drop_in = |unit: &str, name: &str, text: &str| {
            ensure(&format!("/etc/systemd/system/{unit}.service.d/hsm-{name}.conf"), text)
        };
        self.account.join_group(engine.gid, context)?;
        files::ensure(WEB_SERVER_PASSWORD.as_ref(), files::PRIVATE, context, files::random_secret)?;
        ensure(LIBRARY_SETTINGS, &self.slot)?;
        let advice = format!(
            "if {user} has a password, write it to {WEB_SERVER_PASSWORD}. Otherwise run hsm --user \
             ADMIN user change-password {user} --new-password-file {WEB_SERVER_PASSWORD}. Then run \
             this command again"
        );
        let check = ["pkcs11", "check", "--token", TOKEN, "--library"];
        run(command("hsm").args(check).arg(&self.library), &advice)?;

        let library = self.library.to_string_lossy();
        ensure("/etc/ssl/hsm.cnf", &OPENSSL_SETTINGS.replace("LIBRARY", &library))?;
        drop_in(unit, "engines", ENGINES_DROP_IN)?;
        drop_in(unit, "openssl", OPENSSL_DROP_IN)?;
        match self.kind {
            // In a binary upgrade, nginx passes on only the variables that `env` lists.
            ServerKind::Nginx => {
                ensure("/etc/nginx/modules-enabled/hsm.conf", "env OPENSSL_CONF;\n")?;
            }
            ServerKind::Apache2 => {}
            ServerKind::Haproxy => drop_in(unit, "haproxy", HAPROXY_DROP_IN)?,
        }

        let instance = format!("hsm-certificate@{host}");
        let reload = format!("[Service]\nExecStart=systemctl try-reload-or-restart {unit}\n");
        drop_in(&instance, unit, &reload)?;
        for (suffix, text) in [("service", SERVICE_UNIT), ("path", PATH_UNIT)] {
            units::install(&format!("hsm-certificate@.{suffix}"), text, context)?;
        }
        let advice = format!("see journalctl -u {instance} -u {unit}, and run this command again");
        run(command("systemctl").arg("daemon-reload"), &advice)?;
        let names = ["path", "service"].map(|suffix| format!("{instance}.{suffix}"));
        for verb in ["enable", "start"] {
            run(command("systemctl").arg(verb).args(&names), &advice)?;
        }
        let text = format!(
            "installed /etc/hsm/certificates/{host}.pem: give it to {unit} as certificate and as \
             key, and restart {unit}; see docs/keep-web-server.md"
        );
        Ok(context.finish_with(text, None))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_for_openssl_are_those_of_the_manual() {
        let text = OPENSSL_SETTINGS.replace("LIBRARY", "/usr/local/lib/libhsm_pkcs11.so");
        assert!(
            include_str!("../../../../../docs/pkcs11.md").contains(&format!("hsm.cnf\n{text}```"))
        );
    }
}
