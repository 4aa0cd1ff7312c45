//! The command line: global options and the groups of commands.

use std::path::PathBuf;

use clap::error::{ContextKind, ContextValue};
use clap::{Parser, Subcommand};

use crate::audit::AuditCommand;
use crate::backup::BackupCommand;
use crate::cert::CertCommand;
use crate::cluster::ClusterCommand;
use crate::connection::Connection;
use crate::crypto::CryptoCommand;
use crate::device::DeviceCommand;
use crate::key::KeyCommand;
use crate::kms::KmsCommand;
use crate::login::LogIn;
use crate::object::ObjectCommand;
use crate::output::Format;
use crate::pkcs11::Pkcs11Command;
use crate::quorum::QuorumCommand;
use crate::sessions::SessionCommand;
use crate::setup::Setup;
use crate::site::SiteCommand;
use crate::user::UserCommand;

/// Manages an HSM cluster: users, keys, certificates and the audit log.
///
/// Passwords are asked for on the terminal, or read from a file or a file descriptor. They are
/// never taken from the command line.
#[derive(Parser)]
#[command(name = "hsm", version = keycore_version::version!(), max_term_width = 100)]
#[command(after_help = "Example:
  hsm cluster info

The manual is in docs/ of the sources, or in /usr/share/doc/hsm-tools/docs.")]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) connection: Connection,

    /// table is human-readable; json is machine-readable: {"error_code":0,"data":…} on standard
    /// output, also for errors
    #[arg(long, global = true, value_enum, default_value_t, value_name = "FORMAT")]
    #[arg(help_heading = "Output")]
    pub(crate) output: Format,

    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Set up the first site on this machine: engines, users, key, certificate and proxy; requires
    /// root
    #[command(after_help = "Examples:
  hsm setup
  hsm setup --answers /etc/first-site.toml")]
    Setup(Setup),
    /// Set up the cluster, or show the state of its engines
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Log in and keep the session for the next commands
    #[command(after_help = "Example:
  hsm login --user admin")]
    Login(LogIn),
    /// End the session that `hsm login` keeps
    Logout,
    /// List the connected sessions, or end one
    #[command(subcommand)]
    Session(SessionCommand),
    /// Manage users
    #[command(subcommand)]
    User(UserCommand),
    /// Collect approvals of other users, and set which operations need them
    #[command(subcommand)]
    Quorum(QuorumCommand),
    /// Generate, import, find and delete keys
    #[command(subcommand)]
    Key(KeyCommand),
    /// Keep keys in a hardware security module, a TPM or AWS KMS
    #[command(subcommand)]
    Device(DeviceCommand),
    /// Store certificates, public keys and data alongside the keys
    #[command(subcommand)]
    Object(ObjectCommand),
    /// Manage the sites that the cluster stores for all proxies
    #[command(subcommand)]
    Site(SiteCommand),
    /// Use keys
    #[command(subcommand)]
    Crypto(CryptoCommand),
    /// Create certificates and requests for keys in the engine
    #[command(subcommand)]
    Cert(CertCommand),
    /// Diagnose why programs can't use keys through the PKCS#11 library
    #[command(subcommand)]
    Pkcs11(Pkcs11Command),
    /// Manage the clients of hsm-kms, as its crypto user
    #[command(subcommand)]
    Kms(KmsCommand),
    /// Back up the cluster, or restore it
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Read and verify the audit log
    #[command(subcommand)]
    Audit(AuditCommand),
    /// Print a completion script for a shell
    Completions {
        /// The shell
        shell: keycore_service::manual::Shell,
    },
    /// Write the manual pages into a directory
    Man {
        /// The directory
        directory: PathBuf,
    },
}

/// Names the right command if `error` is about one that other programs have.
pub(crate) fn with_tip(mut error: clap::Error) -> clap::Error {
    let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let tip = match &*context(ContextKind::InvalidSubcommand) {
        "status" => "`hsm cluster info` shows the engines, and `hsm-proxy check` the sites",
        _ if context(ContextKind::Usage).contains("hsm cert list") => {
            "`hsm-proxy certificates` lists the sites' certificates"
        }
        _ => return error,
    };
    error.remove(ContextKind::SuggestedSubcommand);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    fn accepts(line: &str) -> bool {
        Cli::try_parse_from(line.split(' ')).is_ok()
    }

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_timeout_may_have_a_unit() {
        let is_valid = |time| Cli::try_parse_from(["hsm", "setup", "--timeout", time]).is_ok();
        assert!(["20", "20s", "2m", "3600"].into_iter().all(is_valid));
        assert!(!["0", "0s", "2h", "3601", "soon"].into_iter().any(is_valid));
    }

    #[test]
    fn commands_of_other_programs_get_a_tip() {
        let error = |line: &str| with_tip(Cli::try_parse_from(line.split(' ')).err().unwrap());
        let status = error("hsm status").to_string();
        assert!(status.contains("hsm cluster info") && !status.contains("'setup'"), "{status}");
        assert!(error("hsm cert list").to_string().contains("hsm-proxy certificates"));
        assert!(!error("hsm crypto list").to_string().contains("hsm-proxy"));
    }

    #[test]
    fn documented_command_lines_parse() {
        for line in [
            "hsm setup --device tpm --unseal tpm",
            "hsm setup --restore b --saved c --share 1 --share 2 --recovery-dir /x",
            "hsm setup --device pkcs11: --device-env A=b --pin-file p --unseal device \
             --recovery-dir /x",
            "hsm device add main aws-kms:eu-west-1 --env AWS_PROFILE=a",
            "hsm device check main --key alias/www",
            "hsm device wrap-unseal main --share-file /1 --share-file /2",
            "hsm cluster init",
            "hsm cluster init --unseal passphrase",
            "hsm cluster init --custodians 2/3 --share-out /x",
            "hsm cluster unseal",
            "hsm --user alice cluster change-unseal --custodians 3/5",
            "hsm --user alice cluster change-unseal --custodians 3/5 --share-out /x",
            "hsm --user alice cluster change-unseal --confirm",
            "hsm --user alice cluster change-unseal --confirm --share-file /a --share-file /b",
            "hsm --user alice cluster change-unseal --unseal passphrase --new-secret-file /x",
            "hsm --user alice cluster rotate-key",
            "hsm --user alice quorum token-sign generate -- cluster rotate-key",
            "hsm --engine /a cluster unseal --share-file -",
            "hsm cluster activate --admin alice --new-password-file /x",
            "hsm --engine /a --engine /b cluster info --output json",
            "hsm --engine tcp://192.0.2.7:2223 --tls-name hsm.example.org cluster info",
            "hsm cluster self-test --output json",
            "hsm login --user alice --password-fd 3",
            "hsm --user alice user create web --role crypto-user",
            "hsm user change-password web --new-password-fd 3",
            "hsm user change-password",
            "hsm --user alice user create web --role crypto-user --peer-uid 990",
            "hsm --user alice user set-peer-uid web --none",
            "hsm --user alice user logout web",
            "hsm session list",
            "hsm --user alice session list --all",
            "hsm --user alice session list --of web --output json",
            "hsm --user alice session end 00112233445566778899aabbccddeeff",
            "hsm --user web --peer key list",
            "hsm login --user alice --mfa-key /x",
            "hsm login --user alice --mfa-sign-with ./token",
            "hsm login --user alice --mfa-challenge-out challenge",
            "hsm login --user alice --mfa-challenge challenge --mfa-signature signature",
            "hsm --user alice user change-mfa register --key /x",
            "hsm --user alice user change-mfa remove bob",
            "hsm --user alice user change-quorum token-sign register --public-key p --signature s",
            "hsm --user alice user change-quorum token-sign remove bob",
            "hsm --user alice quorum token-sign generate -- user delete web",
            "hsm --user bob quorum approve 00112233445566778899aabbccddeeff --key /x",
            "hsm quorum token-sign list",
            "hsm quorum token-sign list-quorum-values",
            "hsm --user alice quorum token-sign set-quorum-value --service user --value 2",
            "hsm --user alice quorum token-sign set-timeout --time 900",
            "hsm --user alice quorum token-sign set-self-approval on",
            "hsm key generate-asymmetric-pair rsa --modulus-size-bits 3072 --label r",
            "hsm key generate-asymmetric-pair ec --curve p384 --label www --usage tls-server",
            "hsm key generate-asymmetric-pair ed25519 --label e",
            "hsm key generate-asymmetric-pair ed25519 --label e --share-with ann,ben \
             --quorum-usage 2",
            "hsm key import --label l --file /x --usage tls-server",
            "hsm key generate-symmetric aes --key-length-bytes 16 --label a --usage encrypt --with \
             extractable",
            "hsm key generate-symmetric generic-secret --key-length-bytes 20 --label g",
            "hsm key set-attribute www --off extractable",
            "hsm key set-attribute www --label old-www",
            "hsm key set-names www --id 01ab --label Server",
            "hsm key set-names www --own-id",
            "hsm object list",
            "hsm object create --label Server --file www.pem",
            "hsm object create --class data --label d --id 01 --file d",
            "hsm object show Server --out x",
            "hsm object delete 00112233445566778899aabbccddeeff --yes",
            "hsm key share www --with app",
            "hsm key unshare www --with app",
            "hsm key shares www",
            "hsm key rotate www --grace 12h",
            "hsm --user root key zeroize --owner web --yes",
            "hsm cluster zeroize --cluster 00112233445566778899aabbccddeeff",
            "hsm key delete www --yes",
            "hsm key public id:00112233445566778899aabbccddeeff --out /x",
            "hsm cert placeholder --key disk --out disk.pem",
            "hsm crypto sign --key www --scheme rsa_pss_rsae_sha256 --data-file -",
            "hsm crypto sign --key www --mechanism ecdsa-sha512-fixed --prehashed --data-file d \
             --out s",
            "hsm crypto verify --key www --data-file d --signature-file s",
            "hsm crypto verify --public-key p.pem --mechanism rsa-pss-sha256 --data-file d \
             --signature-file s",
            "hsm crypto mac --key m --mechanism hmac-sha512 --data-file -",
            "hsm crypto encrypt --key a --mechanism aes-cbc-pad --data-file d --out c",
            "hsm crypto decrypt --key a --aad-file h --data-file c --out d",
            "hsm crypto digest --hash sha384 --data-file d",
            "hsm crypto random --length 16",
            "hsm crypto derive --key e --mechanism ecdh-x963 --peer-key p.pem --label d --usage \
             encrypt",
            "hsm crypto derive --key g --mechanism hkdf --salt-file s --key-type generic-secret \
             --label h",
            "hsm key wrap s --wrapping-key w --mechanism aes-kwp --out x",
            "hsm key unwrap --wrapping-key w --mechanism rsa-aes-sha256 --form aes --label n \
             --file x",
            "hsm cert csr --key www --dns www.example.org --ip ::1 --out x",
            "hsm cert self-signed --key www --dns localhost",
            "hsm cert ca-init --key root --cn Root --days 3650 --path-length 1",
            "hsm cert ca-init --key sub --cn Sub --issuer root.pem --issuer-key root",
            "hsm cert issue --csr w.csr --issuer sub.pem --issuer-key sub --out w.pem",
            "hsm cert issue --key www --dns a.org --dns b.org --issuer sub.pem --issuer-key sub",
            "hsm pkcs11 check",
            "hsm --password-file p pkcs11 check --library /x --token web --key www",
            "hsm backup create",
            "hsm backup list --output json",
            "hsm backup verify /x --identity /y",
            "hsm backup restore /x --share /1 --share /2",
            "hsm backup restore /x --share /1 --share /2 --custodians 2/3 --share-out /s",
            "hsm backup keygen --out /x --shares 2/3",
            "hsm audit verify --dir /x",
            "hsm audit tail --count 5",
            "hsm audit tail -f -n 0 --refused --user web --output json",
            "hsm audit export --format cloudtrail --since 2026-11-01 --until 2026-11-25T10:00:00Z \
             --replica 0",
            "hsm audit export --format syslog --hostname hsm1.example.org --since 12h --operation \
             TlsSign",
            "hsm completions bash",
        ] {
            assert!(accepts(line), "{line}");
        }
    }

    #[test]
    fn invalid_command_lines_are_rejected() {
        for line in [
            "hsm login --password-file a --password-fd 3",
            "hsm --tls-name hsm.example.org:2223 cluster info",
            "hsm --password secret login",
            "hsm setup --unseal device",
            "hsm setup --restore b",
            "hsm setup --identity i",
            "hsm setup --recovery-dir /x",
            "hsm setup --device-env A=b",
            "hsm device wrap-unseal main --share-file /1 --secret-file /2",
            "hsm user create web --role root",
            "hsm user create no!name --role admin",
            "hsm key generate-asymmetric-pair rsa --label r --modulus-size-bits 1024",
            "hsm key generate-asymmetric-pair ec --label r --curve p224",
            "hsm key set-names www",
            "hsm key set-names www --id 0x1",
            "hsm key set-names www --id 01 --own-id",
            "hsm object create --file www.pem",
            "hsm cert issue --issuer sub.pem --issuer-key sub",
            "hsm cert issue --csr a --key b --issuer sub.pem --issuer-key sub",
            "hsm cert ca-init --key sub --cn Sub --issuer root.pem",
            "hsm cert csr --key www",
            "hsm cert csr --key www --dns -bad-",
            "hsm cert self-signed --key www --dns a.org --days 0",
            "hsm session end www",
            "hsm session list --all --of web",
            "hsm backup restore /x",
            "hsm backup restore /x --identity /y --share /1",
            "hsm backup keygen --out /x --shares 4/3",
            "hsm backup keygen --out /x --shares 1/1",
            "hsm crypto sign --key www --scheme sha1 --data-file x",
            "hsm audit export",
            "hsm audit export --format xml",
            "hsm audit export --format syslog --hostname hsm\u{e4}",
            "hsm audit tail --since yesterday",
        ] {
            assert!(!accepts(line), "{line}");
        }
    }
}
