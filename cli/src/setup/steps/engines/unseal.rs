//! `hsm setup --unseal`: keeps the unseal secret off the disk. See `docs/auto-unseal.md`.

use std::path::Path;

use clap::ValueEnum;
use keycore_client::blocking::Client;
use keycore_client::{Endpoint, sockets_in};
use keycore_wire::{ClusterId, ClusterState, NewUnseal, Secret, UnsealMethod};

use super::link::{Link, messages};
use super::recovery::Recovery;
use crate::error::CliError;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::program::{RETRY_ADVICE, command, output_with_input, run, systemd_version};

/// The unseal secret, encrypted by `systemd-creds`.
pub(crate) const CREDENTIAL: &str = "/etc/hsm-engine/unseal.cred";
pub(crate) const DROP_IN: &str = "/etc/systemd/system/hsm-engine.service.d/unseal-tpm.conf";

/// The first version with `systemd-creds`.
const MIN_SYSTEMD_VERSION: u32 = 250;

/// systemd's own override for the TPM's path or driver.
const TPM_VARIABLE: &str = "SYSTEMD_TPM2_DEVICE";

/// Binds a credential to the TPM alone, so that it survives updates of the firmware. systemd 252
/// can't decrypt one without any PCR, and neither the firmware nor Linux measures into this one.
const UNUSED_PCR: &str = "--tpm2-pcrs=22";

const SECRET_FILE: &str = "hsm-unseal.secret";

/// The device gets the first two of five shares, which suffice, and three custodians the others.
const THRESHOLD: u8 = 2;
const SHARE_COUNT: u8 = 5;
const SHARE_FILES: [&str; 3] = ["hsm-unseal-3.share", "hsm-unseal-4.share", "hsm-unseal-5.share"];

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum AutoUnseal {
    /// systemd decrypts the secret with this machine's TPM
    Tpm,
    /// The device of --device decrypts two shares; any two of three custodians can replace it
    Device,
}

impl AutoUnseal {
    /// Checks that a new cluster can use this method, without changing anything.
    pub(crate) fn check(self, recovery_dir: Option<&Path>) -> Result<(), CliError> {
        match self {
            Self::Tpm if systemd_version().is_none_or(|version| version < MIN_SYSTEMD_VERSION) => {
                Err(CliError::setup(
                    CliError::USAGE,
                    format!("--unseal tpm requires systemd {MIN_SYSTEMD_VERSION} or later"),
                    "use --device tpm --unseal device instead",
                ))
            }
            Self::Tpm if has_tpm_credential() => Ok(()),
            Self::Tpm => Recovery::reserve(recovery_dir, &[SECRET_FILE]).map(drop),
            Self::Device => Recovery::reserve(recovery_dir, &SHARE_FILES).map(drop),
        }
    }
}

/// Returns whether this machine has a TPM 2.0.
pub(crate) fn has_tpm() -> bool {
    files::exists("/dev/tpmrm0".as_ref()) || std::env::var_os(TPM_VARIABLE).is_some()
}

/// Returns whether setup has encrypted the unseal secret with the TPM.
pub(crate) fn has_tpm_credential() -> bool {
    files::exists(Path::new(CREDENTIAL))
}

/// Warns if the answers ask for the TPM, although existing engines don't use it.
pub(crate) fn warn_without_tpm(context: &Context) {
    if !has_tpm_credential() {
        context.warn(
            "the answers have unseal = \"tpm\", but these engines were made without the TPM: to \
             convert them, see \"Encrypt the secret again\" in docs/auto-unseal.md",
        );
    }
}

/// Returns whether setup has told systemd to load that credential.
pub(crate) fn has_tpm_drop_in() -> bool {
    files::exists(Path::new(DROP_IN))
}

/// Creates an unseal secret that only this machine's TPM can decrypt, and has systemd pass it to
/// the engines.
pub(crate) fn ensure_tpm_credential(
    recovery_dir: Option<&Path>,
    context: &Context,
) -> Result<(), CliError> {
    files::ensure(Path::new(CREDENTIAL), files::PRIVATE, context, || {
        let recovery = Recovery::reserve(recovery_dir, &[SECRET_FILE])?;
        let secret = files::random_secret()?;
        let credential = encrypt_with_tpm(secret.as_bytes())?;
        let purpose = "You need this unseal secret if the TPM is replaced or cleared";
        recovery.deliver(&[secret.trim_end().as_bytes()], purpose, context)?;
        Ok(credential)
    })?;
    ensure_tpm_drop_in(context)
}

/// Like [`ensure_tpm_credential`], with the secret of an existing cluster.
pub(crate) fn install_tpm_credential(secret: &Secret, context: &Context) -> Result<(), CliError> {
    let encrypt = || encrypt_with_tpm(secret.expose());
    files::ensure(Path::new(CREDENTIAL), files::PRIVATE, context, encrypt)?;
    ensure_tpm_drop_in(context)
}

/// Has systemd pass the credential to the engines.
pub(crate) fn ensure_tpm_drop_in(context: &Context) -> Result<(), CliError> {
    files::ensure(Path::new(DROP_IN), files::PUBLIC, context, || {
        // Older versions of systemd apply `PrivateDevices=` to their own access to the TPM. The
        // engines still don't see the device.
        Ok(format!(
            "[Service]\nLoadCredential=\nLoadCredentialEncrypted=unseal:{CREDENTIAL}\n\
             DeviceAllow=/dev/tpmrm0 rw\n"
        ))
    })?;
    run(command("systemctl").arg("daemon-reload"), RETRY_ADVICE).map(drop)
}

/// Returns a credential with the secret, after checking that the TPM can decrypt it.
fn encrypt_with_tpm(secret: &[u8]) -> Result<zeroize::Zeroizing<Vec<u8>>, CliError> {
    let credential = systemd_creds(&["encrypt", "--with-key=tpm2", UNUSED_PCR], secret)?;
    systemd_creds(&["decrypt"], &credential)?;
    Ok(credential)
}

/// Pipes `input` through `systemd-creds`, and returns its output.
fn systemd_creds(
    arguments: &[&str],
    input: &[u8],
) -> Result<zeroize::Zeroizing<Vec<u8>>, CliError> {
    let mut creds = command("systemd-creds");
    creds.args(arguments).args(["--name=unseal", "-", "-"]);
    creds.envs(std::env::var_os(TPM_VARIABLE).map(|value| (TPM_VARIABLE, value)));
    let output = output_with_input(&mut creds, input)?;
    if output.status.success() {
        return Ok(output.stdout.into());
    }
    Err(CliError::setup(
        CliError::REFUSED,
        format!("systemd-creds {} failed:\n{}", arguments[0], messages(&output)),
        "it needs a TPM 2.0 and the TSS libraries (Debian: tpm2-tools); see docs/auto-unseal.md",
    ))
}

/// Has `create` make or restore the cluster, with shares for the device and for three custodians.
pub(crate) fn initialize(
    link: &Link,
    recovery_dir: Option<&Path>,
    context: &Context,
    create: impl FnOnce(UnsealMethod) -> Result<NewUnseal, CliError>,
) -> Result<(), CliError> {
    // The shares can't be requested again, so try everything that may fail beforehand.
    let recovery = Recovery::reserve(recovery_dir, &SHARE_FILES)?;
    link.wrap_unseal(ClusterId([0; 16]), None, &[Secret::new(b"trial".to_vec())])?;

    let method = UnsealMethod::Custodians { needed: THRESHOLD, of: SHARE_COUNT };
    let created = create(method)?;
    let (Some(cluster), Some((for_device, for_custodians))) =
        (created.status.cluster, created.shares.split_at_checked(THRESHOLD.into()))
    else {
        return Err(not_wrapped(link));
    };
    let shares: Vec<_> = for_custodians.iter().map(Secret::expose).collect();
    let purpose =
        "Give each share to another person: any two unseal the engines without the device";
    recovery.deliver(&shares, purpose, context)?;
    // Last, because later runs conclude from this file that the custodians have their shares.
    link.save_unseal_file(&link.wrap_unseal(cluster, None, for_device)?)?;
    context.created(link.unseal_file().display());
    Ok(())
}

/// Waits until the links have unsealed all replicas.
pub(crate) fn await_unsealed(
    links: &[Link],
    sockets: &Path,
    context: &Context,
) -> Result<(), CliError> {
    let Some(link) = links.iter().find(|link| files::exists(&link.unseal_file())) else {
        return links.first().map_or(Ok(()), |link| Err(not_wrapped(link)));
    };
    link.service().wait_until(context.timeout, || {
        for socket in sockets_in(sockets).unwrap_or_default() {
            let engine = Client::connect(&[Endpoint::Unix(socket.clone())], context.timeout);
            if engine.is_ok_and(|engine| engine.hello().state == ClusterState::Sealed) {
                return Err(format!(
                    "{} is still sealed; without the device, custodians can run hsm cluster unseal",
                    socket.display()
                ));
            }
        }
        Ok(())
    })
}

fn not_wrapped(link: &Link) -> CliError {
    CliError::setup(
        CliError::REFUSED,
        format!("the device can't unseal the engines: {} is missing", link.unseal_file().display()),
        format!(
            "run hsm device wrap-unseal {} with the custodians' shares, then this command again. \
             If nobody has them, see \"Lost shares\" in docs/auto-unseal.md",
            link.name
        ),
    )
}
