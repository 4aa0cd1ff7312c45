//! PKCS#11 libraries with the keys of the certificates: ours with engines, and SoftHSM.

use std::path::{Path, PathBuf};
use std::process::Command;

use hsm_hosts::device;
use hsm_hosts::tool::find;
use rustix::process::Pid;

use super::ours::Cluster;
use super::{BenchToken, Program, Settings, create_directory, write};
use crate::bench::scenario::PostQuantum;
use xtask::error::Error;
use xtask::process::output_of;

/// Not a secret: the tokens exist only while the benchmark runs. Ours logs in with a password
/// file, and accepts any PIN.
pub(crate) const PIN: &str = "1234";

/// Where Debian and other distributions install OpenSSL's engine for PKCS#11 libraries, and
/// SoftHSM.
const ENGINES: [&str; 3] = [
    "/usr/lib/x86_64-linux-gnu/engines-3",
    "/usr/lib/aarch64-linux-gnu/engines-3",
    "/usr/lib64/engines-3",
];
const SOFTHSM: [&str; 3] = [
    "/usr/lib/softhsm/libsofthsm2.so",
    "/usr/lib/x86_64-linux-gnu/softhsm/libsofthsm2.so",
    "/usr/lib64/pkcs11/libsofthsm2.so",
];

/// A library and its token.
pub(crate) struct Token {
    /// The library's file.
    pub(crate) library: PathBuf,
    /// Environment variables that point to its configuration.
    environment: Vec<(String, PathBuf)>,
    pub(super) label: &'static str,
    pub(super) pin: &'static str,
    /// The token's engines.
    pub(super) engines: Option<Program>,
}

impl Token {
    /// Our library, with two engines of its own.
    pub(crate) fn ours(settings: &Settings<'_>) -> Result<Self, Error> {
        let directory = create_directory(settings, "library")?;
        let cluster = Cluster::in_directory(settings, &directory);
        let engines = cluster.start(settings, "sign")?;
        let config = directory.join("pkcs11.toml");
        write(
            &config,
            &format!(
                "engines = {engines:?}\n[[slot]]\nlabel = \"bench\"\nuser = \"web\"\nlogin = \
                 \"file\"\npassword-file = {password:?}\n",
                engines = [cluster.socket(0), cluster.socket(1)],
                password = cluster.password(),
            ),
        )?;
        let library = settings.programs.join("libhsm_pkcs11.so");
        let mut token = Self {
            library,
            environment: vec![("HSM_PKCS11_CONFIG".to_owned(), config)],
            label: "bench",
            pin: PIN,
            engines: Some(engines),
        };
        token.configure_openssl(&directory)?;
        Ok(token)
    }

    /// SoftHSM; `None` if it is not installed.
    pub(crate) fn softhsm(settings: &Settings<'_>) -> Result<Option<Self>, Error> {
        let library = SOFTHSM.iter().map(PathBuf::from).find(|path| path.exists());
        let (Some(util), Some(library)) = (find("softhsm2-util"), library) else {
            return Ok(None);
        };
        let directory = create_directory(settings, "softhsm")?;
        let config = directory.join("softhsm2.conf");
        let tokens = directory.join("tokens");
        std::fs::create_dir(&tokens).map_err(Error::file(&tokens))?;
        write(
            &config,
            &format!("directories.tokendir = {}\nlog.level = ERROR\n", tokens.display()),
        )?;
        let util = |arguments: &[&str]| {
            let mut command = Command::new(&util);
            command.args(arguments).env("SOFTHSM2_CONF", &config);
            output_of(command)
        };
        util(&["--init-token", "--free", "--label", "bench", "--so-pin", PIN, "--pin", PIN])?;
        let certificates = settings.certificates.usable_with(PostQuantum::None);
        for (index, certificate) in certificates.enumerate() {
            let id = format!("{:02x}", index + 1);
            let key = certificate.key.display().to_string();
            let import = ["--import", &key, "--token", "bench", "--pin", PIN];
            util(&[&import[..], &["--label", certificate.site.label(), "--id", &id]].concat())?;
        }
        let environment = vec![("SOFTHSM2_CONF".to_owned(), config)];
        let mut token = Self { library, environment, label: "bench", pin: PIN, engines: None };
        token.configure_openssl(&directory)?;
        Ok(Some(token))
    }

    /// The test token, which can delay, hang and restart.
    pub(crate) fn test_token(token: &BenchToken) -> Result<Self, Error> {
        let variables = token.device.env().into_iter();
        let mut result = Self {
            library: token.device.module().to_owned(),
            environment: variables.map(|(name, value)| (name, value.into())).collect(),
            label: device::TOKEN,
            pin: device::PIN,
            engines: None,
        };
        result.configure_openssl(&token.device.path(""))?;
        Ok(result)
    }

    /// Sets the variables with which the library and OpenSSL's engine find the token.
    pub(crate) fn set_environment(&self, command: &mut Command) {
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
    }

    /// The names of the variables, for programs that clear their environment.
    pub(super) fn variables(&self) -> impl Iterator<Item = &str> {
        self.environment.iter().map(|(name, _)| name.as_str())
    }

    /// The process id of the engines' supervisor.
    pub(crate) fn engines(&self) -> Option<Pid> {
        self.engines.as_ref().map(|engines| engines.server.pid())
    }

    /// Whether OpenSSL has the engine that uses such libraries.
    pub(crate) fn has_openssl_engine() -> bool {
        openssl_engine().is_some()
    }

    fn configure_openssl(&mut self, directory: &Path) -> Result<(), Error> {
        let Some(engine) = openssl_engine() else { return Ok(()) };
        let config = directory.join("openssl.cnf");
        write(
            &config,
            &format!(
                "openssl_conf = init\n[init]\nengines = engines\n[engines]\npkcs11 = pkcs11\n\
                 [pkcs11]\n\
                 engine_id = pkcs11\ndynamic_path = {}\nMODULE_PATH = {}\ninit = 1\n",
                engine.display(),
                self.library.display()
            ),
        )?;
        self.environment.push(("OPENSSL_CONF".to_owned(), config));
        Ok(())
    }
}

fn openssl_engine() -> Option<PathBuf> {
    let directories = ENGINES.iter().map(Path::new);
    directories
        .flat_map(|directory| ["pkcs11.so", "libpkcs11.so"].map(|file| directory.join(file)))
        .find(|path| path.exists())
}
