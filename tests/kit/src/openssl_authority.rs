//! A certificate authority that runs the `openssl` command.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use crate::program::run;

/// Arguments for openssl that generate an unencrypted P-256 key.
pub const NEW_KEY: [&str; 5] = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"];

/// A certificate authority in a directory, with the files `ca.key` and `ca.crt`.
#[derive(Debug)]
pub struct OpensslAuthority<'a> {
    openssl: &'a Path,
    directory: &'a Path,
}

impl<'a> OpensslAuthority<'a> {
    /// Creates the authority.
    ///
    /// # Panics
    ///
    /// If openssl fails.
    pub fn create(openssl: &'a Path, directory: &'a Path) -> Self {
        let mut command = Command::new(openssl);
        command.current_dir(directory).args(["req", "-x509"]).args(NEW_KEY);
        command.args(["-keyout", "ca.key", "-out", "ca.crt", "-subj", "/CN=a CA", "-days", "30"]);
        run(&mut command).success();
        Self { openssl, directory }
    }

    /// Opens the authority that was created in this directory.
    pub fn open(openssl: &'a Path, directory: &'a Path) -> Self {
        Self { openssl, directory }
    }

    /// Creates `NAME.key` and a certificate `NAME.crt` for `names`, such as
    /// `DNS:localhost,IP:127.0.0.1`. `usage` is as for [`Self::sign`].
    ///
    /// # Panics
    ///
    /// If openssl fails.
    #[track_caller]
    pub fn issue(&self, name: &str, names: &str, usage: &str) {
        let mut command = Command::new(self.openssl);
        command.current_dir(self.directory).args(["req", "-new"]).args(NEW_KEY);
        command.args(["-subj", &format!("/CN={name}")]);
        command.args(["-addext", &format!("subjectAltName={names}")]);
        command.args(["-keyout", &format!("{name}.key"), "-out", &format!("{name}.csr")]);
        run(&mut command).success();
        let private = std::fs::Permissions::from_mode(0o600);
        std::fs::set_permissions(self.directory.join(format!("{name}.key")), private)
            .expect("a new file");
        self.sign(name, usage, &["-copy_extensions", "copy"]);
    }

    /// Signs the request `NAME.csr` for an extended key usage, in openssl's terms, and writes the
    /// certificate to `NAME.crt`. `extra_args` are passed to `openssl x509 -req`.
    ///
    /// # Panics
    ///
    /// If openssl fails.
    #[track_caller]
    pub fn sign(&self, name: &str, usage: &str, extra_args: &[&str]) {
        let extensions = self.directory.join(format!("{name}.ext"));
        std::fs::write(&extensions, format!("extendedKeyUsage={usage}\n"))
            .expect("a writable directory");
        let mut command = Command::new(self.openssl);
        command
            .current_dir(self.directory)
            .args(["x509", "-req", "-CA", "ca.crt", "-CAkey", "ca.key"]);
        command
            .args(["-CAcreateserial", "-days", "30", "-extfile"])
            .arg(extensions)
            .args(extra_args);
        command.args(["-in", &format!("{name}.csr"), "-out", &format!("{name}.crt")]);
        run(&mut command).success();
    }
}
